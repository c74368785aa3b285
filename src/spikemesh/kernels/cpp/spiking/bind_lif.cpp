// Python bindings of the leaky integrate-and-fire (LIF) kernels, which kernels/spiking/lif.py wraps. They check the
// array sizes, and split the work over threads.
//
// x holds the input currents and y the events, for all tokens. v0 and v are the initial and final potentials, and
// `leak` and `threshold` have one value per neuron. An event is `unit` times an integer from 1 to `max_event`.
//
// Arrays are flat. They are stored either *time-major*, as [L, B, N], or *feature-major*, as [N, L, B], for L tokens, B
// sequences and N neurons. A *lane* is one neuron in one sequence. The lanes are split into *parts*, which run in
// parallel.
#include <nanobind/stl/optional.h>

#include <algorithm>
#include <optional>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "lif.hpp"
#include "../threads.hpp"

namespace spikemesh {
namespace {

constexpr int64_t kMaxParts = 16;
constexpr int64_t kPartSteps = 1 << 15;  // minimum lanes * tokens per part

using OptionalIn = std::optional<In<float>>;
using OptionalOut = std::optional<Out<float>>;

template <class Array>
void require_size(const Array& array, int64_t size) {
    require(static_cast<int64_t>(array.size()) == size, "array sizes do not match");
}

template <class Array>
void require_size(const std::optional<Array>& array, int64_t size) {
    if (array) require_size(*array, size);
}

const float* data_or_null(const OptionalIn& array) { return array ? array->data() : nullptr; }

LifShape make_shape(int64_t num_steps, int64_t batch_size, const In<float>& leak) {
    require(num_steps >= 0 && batch_size >= 0, "sizes must not be negative");
    return {num_steps, batch_size, static_cast<int64_t>(leak.size())};
}

EventScale make_scale(int max_event, float unit) {
    require(max_event >= 1 && unit > 0, "expected a positive max_event and unit");
    return {max_event, unit};
}

// Returns the number of parts. This number depends only on the shape, so the gradient sums are rounded in the same way
// for any number of threads.
int64_t num_parts(const LifShape& shape, bool feature_major) {
    const int64_t work = shape.num_steps * shape.batch_size * shape.num_neurons / kPartSteps;
    return std::max<int64_t>(std::min({work, feature_major ? shape.num_neurons : shape.batch_size, kMaxParts}), 1);
}

// Calls work(part, first, last, scratch) for each part. In the feature-major layout, [first, last) is a range of
// neurons. In the time-major layout, it is a range of lanes that covers whole sequences.
template <class Work>
void for_each_part(const LifShape& shape, bool feature_major, int num_threads, const Work& work) {
    if (shape.batch_size * shape.num_neurons == 0) return;
    const int64_t parts = num_parts(shape, feature_major);
    const int64_t size = feature_major ? shape.num_neurons : shape.batch_size;
    const int64_t unit = feature_major ? 1 : shape.num_neurons;
    num_threads = static_cast<int>(std::min<int64_t>(num_threads, parts));
    const Scratch<float> scratch(lif_scratch_size(shape.num_steps, feature_major), num_threads);
    run_without_gil([&] {
        parallel_for(parts, num_threads, [&](int64_t part, int worker) {
            work(part, size * part / parts * unit, size * (part + 1) / parts * unit, scratch.for_worker(worker));
        });
    });
}

void lif_forward(In<float> x, OptionalIn v0, In<float> leak, In<float> threshold, int max_event, float unit,
                 Out<float> y, Out<float> v, int64_t num_steps, int64_t batch_size, bool feature_major,
                 int num_threads) {
    const LifShape shape = make_shape(num_steps, batch_size, leak);
    const int64_t num_neurons = shape.num_neurons;
    const int64_t num_lanes = batch_size * num_neurons;
    require_size(x, num_steps * num_lanes);
    require_size(y, num_steps * num_lanes);
    require_size(v0, num_lanes);
    require_size(v, num_lanes);
    require_size(threshold, num_neurons);
    require(num_threads > 0, "expected at least one thread");
    const LifForward job{
        shape,   make_scale(max_event, unit), x.data(), data_or_null(v0), leak.data(), threshold.data(), y.data(),
        v.data()};
    for_each_part(shape, feature_major, num_threads, [&](int64_t, int64_t first, int64_t last, float* scratch) {
        (feature_major ? DISPATCH(lif_forward_feature_major) : DISPATCH(lif_forward_time_major))(job, first, last,
                                                                                                 scratch);
    });
}

// Adds up the per-neuron sums [parts, N] in a fixed order.
void reduce_parts(const std::vector<double>& sums, int64_t num_neurons, float* out) {
    for (int64_t n = 0; n < num_neurons; ++n) {
        double sum = 0.0;
        for (size_t i = static_cast<size_t>(n); i < sums.size(); i += static_cast<size_t>(num_neurons)) sum += sums[i];
        out[n] = static_cast<float>(sum);
    }
}

void lif_backward(In<float> x, OptionalIn v0, In<float> leak, In<float> threshold, int max_event, float unit,
                  float surrogate_slope, In<float> grad_y, OptionalIn grad_v, Out<float> grad_x, OptionalOut grad_v0,
                  Out<float> grad_leak, Out<float> grad_threshold, int64_t num_steps, int64_t batch_size,
                  bool feature_major, int num_threads) {
    const LifShape shape = make_shape(num_steps, batch_size, leak);
    const int64_t num_neurons = shape.num_neurons;
    const int64_t num_lanes = batch_size * num_neurons;
    for (const auto* array : {&x, &grad_y}) require_size(*array, num_steps * num_lanes);
    require_size(grad_x, num_steps * num_lanes);
    require_size(v0, num_lanes);
    require_size(grad_v, num_lanes);
    require_size(grad_v0, num_lanes);
    require_size(grad_leak, num_neurons);
    require_size(threshold, num_neurons);
    require_size(grad_threshold, num_neurons);
    require(num_threads > 0, "expected at least one thread");
    const LifBackward job{shape,
                          make_scale(max_event, unit),
                          surrogate_slope,
                          x.data(),
                          data_or_null(v0),
                          leak.data(),
                          threshold.data(),
                          grad_y.data(),
                          data_or_null(grad_v),
                          grad_x.data(),
                          grad_v0 ? grad_v0->data() : nullptr};
    // In the feature-major layout each neuron belongs to a single part, so one set of sums is enough.
    const int64_t sets = feature_major ? 1 : num_parts(shape, false);
    std::vector<double> leaks(static_cast<size_t>(sets * num_neurons)), thresholds(leaks.size());
    const auto backward = feature_major ? DISPATCH(lif_backward_feature_major) : DISPATCH(lif_backward_time_major);
    for_each_part(shape, feature_major, num_threads, [&](int64_t part, int64_t first, int64_t last, float* scratch) {
        const int64_t set = feature_major ? 0 : part * num_neurons;
        backward(job, first, last, scratch, leaks.data() + set, thresholds.data() + set);
    });
    reduce_parts(leaks, num_neurons, grad_leak.data());
    reduce_parts(thresholds, num_neurons, grad_threshold.data());
}

}  // namespace

void bind_lif(nb::module_& m) {
    m.def("lif_forward", &lif_forward, nb::arg("x"), nb::arg("v0").none(), nb::arg("leak"), nb::arg("threshold"),
          nb::arg("max_event"), nb::arg("unit"), nb::arg("y"), nb::arg("v"), nb::arg("num_steps"),
          nb::arg("batch_size"), nb::arg("feature_major"), nb::arg("num_threads"));
    m.def("lif_backward", &lif_backward, nb::arg("x"), nb::arg("v0").none(), nb::arg("leak"), nb::arg("threshold"),
          nb::arg("max_event"), nb::arg("unit"), nb::arg("surrogate_slope"), nb::arg("grad_y"),
          nb::arg("grad_v").none(), nb::arg("grad_x"), nb::arg("grad_v0").none(), nb::arg("grad_leak"),
          nb::arg("grad_threshold"), nb::arg("num_steps"), nb::arg("batch_size"), nb::arg("feature_major"),
          nb::arg("num_threads"));
}

}  // namespace spikemesh
