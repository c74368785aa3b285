// Single steps of leaky integrate-and-fire (LIF) neurons, shared by lif_time_major.cpp and lif_feature_major.cpp.
// Floats is a SIMD vector with one neuron per lane, and a *job* is the struct of a kernel's arguments.
//
// At each step, the potential becomes u = leak * v + x. If u reaches the threshold, the neuron sends an event y and v
// resets to 0. Otherwise v = u. A *graded* event has a size: it is a multiple of the step `unit`, by an integer level
// from 1 to `max_event`. The level is 1 at the threshold, and rises by 1 for each further `unit` of potential:
//
//     y = unit * min(1 + floor((u - threshold) / unit), max_event)
#pragma once
#include "lif.hpp"
#include "vectors.hpp"

namespace spikemesh::ISA {

// Binary spikes are graded events with `max_event` 1. They have their own code only because it is faster.
enum class Firing { binary, graded };

template <Firing firing>
struct FiringTag {
    static constexpr Firing value = firing;
};

// Returns choose(tag), where the tag gives the job's firing mode as a compile-time constant.
template <class Job, class Choose>
INLINE auto dispatch_firing(const Job& job, const Choose& choose) {
    return job.scale.max_event == 1 ? choose(FiringTag<Firing::binary>{}) : choose(FiringTag<Firing::graded>{});
}

// Passes a compile-time bool to a generic lambda.
template <bool flag>
struct BoolTag {
    static constexpr bool value = flag;
};

// Returns the event that a neuron sends at the potential u, or 0.
template <Firing firing>
INLINE Floats compute_event(Floats u, Floats threshold, EventScale scale) {
    if (firing == Firing::binary) return u >= threshold ? splat(1.0f) : Floats{};
    const Floats units_above = max((u - threshold) * (1.0f / scale.unit), Floats{});
    const Floats capped = min(units_above, splat(static_cast<float>(scale.max_event - 1)));
    const Ints level = __builtin_convertvector(capped, Ints) + 1;
    return u >= threshold ? __builtin_convertvector(level, Floats) * scale.unit : Floats{};
}

// Returns x, with zeros in the lanes that fired.
INLINE Floats zero_if_fired(Floats x, Floats u, Floats threshold) { return u >= threshold ? Floats{} : x; }

// An event is a step function of u, so training uses a smooth *surrogate* gradient, the derivative of an arctangent.
// Events grow while u - threshold is between 0 and `span`. Let d be the distance from that interval, and let a be
// `surrogate_slope`, the user's setting for how high and narrow the gradient is. Then:
//
//     d event / du = (a / 2) / (1 + (pi / 2 * a * d / unit)**2) = 1 / (floor + (slope * d)**2)
//
// The second form needs fewer operations. Its constants are floor = 2 / a, the smallest value of the denominator (this
// is no rounding), and slope = pi * sqrt(a / 2) / unit.
struct Surrogate {
    Floats slope, floor, span;
};

INLINE Surrogate make_surrogate(float surrogate_slope, EventScale scale) {
    const float slope = 3.14159265358979323846f * __builtin_sqrtf(surrogate_slope / 2) / scale.unit;
    const float span = static_cast<float>(scale.max_event - 1) * scale.unit;
    return {splat(slope), splat(2 / surrogate_slope), splat(span)};
}

// Backpropagates through one token. No gradient flows through the decision to reset:
//
//     grad_x[t] = grad_y[t] * (d event / du) + (0 if the neuron fired else leak * grad_x[t + 1])
//
// `grad_y` is the gradient of the events. On entry, `grad` is the gradient of the next token's input current. For the
// `last` token, it is the gradient of the final potential instead. On return, `grad` is the gradient of this token's
// input current. Two sums over the tokens accumulate the parameter gradients:
//
//     sum_threshold -= grad_y[t] * (d event / du)
//     sum_leak += grad_x[t + 1] * v[t]
//
// The second follows from u[t + 1] = leak * v[t] + x[t + 1], where v[t] is 0 if the neuron fired and u[t] otherwise.
// The last token has no such term, and the caller adds the one for the initial potential.
template <Firing firing, bool last>
INLINE void backward_step(Floats u, Floats grad_y, Floats leak, Floats threshold, const Surrogate& surrogate,
                          Floats& grad, Floats& sum_leak, Floats& sum_threshold) {
    Floats distance = u - threshold;
    if (firing == Firing::graded) distance -= min(max(distance, Floats{}), surrogate.span);
    distance *= surrogate.slope;
    grad_y = fast_divide(grad_y, distance * distance + surrogate.floor);
    sum_threshold -= grad_y;
    const Floats carried = zero_if_fired(grad, u, threshold);
    if (!last) sum_leak += carried * u;
    grad = last ? grad_y + carried : grad_y + leak * carried;
}

// Returns whether to write `out` with *streaming* stores, which bypass the cache. That pays off only if the output is
// larger than the cache, and if each contiguous run of `run_length` floats covers whole cache lines. Streaming half a
// line is slower than a normal store.
INLINE bool should_stream(const LifShape& shape, int64_t run_length, const float* out) {
    constexpr int64_t line = 64;  // bytes
    constexpr int64_t min_bytes = 32 << 20;
    const int64_t size = shape.num_steps * shape.batch_size * shape.num_neurons * static_cast<int64_t>(sizeof(float));
    return reinterpret_cast<uintptr_t>(out) % line == 0 &&
           run_length % (line / static_cast<int64_t>(sizeof(float))) == 0 && size >= min_bytes;
}

}  // namespace spikemesh::ISA
