// Python bindings of the fast weights, an associative memory that is updated at every token and consists of independent
// *heads*. They check the array sizes, and split the heads over threads. kernels/spiking/fast_weights.py wraps them.
//
// The arrays are flat: inputs x [L, B, H, 97], outputs y [L, B, H, 32] and states [B, H, kHeadStateSize], for L tokens,
// B sequences and H heads. The kernels treat each of the B * H heads alike. `state` is advanced in place, and
// `grad_state` turns from the gradient of the final state into the gradient of the initial state.
#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "../threads.hpp"
#include "fast_weights.hpp"

namespace spikemesh {
namespace {

// Calls work(head, scratch) for each head of each sequence.
template <class Work>
void for_each_head(const FastWeightsShape& shape, int64_t scratch_size, int num_threads, const Work& work) {
    require(num_threads > 0, "expected at least one thread");
    const Scratch<float> scratch(scratch_size, num_threads);
    run_without_gil([&] {
        parallel_for(shape.num_heads, num_threads,
                     [&](int64_t head, int worker) { work(head, scratch.for_worker(worker)); });
    });
}

template <class X, class Y, class State>
FastWeightsShape make_shape(const X& x, const Y& y, const State& state, int64_t num_steps) {
    const FastWeightsShape shape{num_steps, static_cast<int64_t>(state.size()) / kHeadStateSize};
    const auto has_size = [&](size_t size, int64_t per_head) {
        return static_cast<int64_t>(size) == num_steps * shape.num_heads * per_head;
    };
    require(num_steps >= 0 && state.size() % kHeadStateSize == 0, "expected a whole number of head states");
    require(has_size(x.size(), kHeadInputs) && has_size(y.size(), kHeadDim),
            "expected 97 inputs and 32 outputs per head and token");
    return shape;
}

void fast_weights_forward(In<float> x, Out<float> state, Out<float> y, int64_t num_steps, int num_threads) {
    const FastWeightsShape shape = make_shape(x, y, state, num_steps);
    for_each_head(shape, 0, num_threads, [&](int64_t head, float*) {
        DISPATCH(fast_weights_forward)(shape, head, x.data(), state.data() + head * kHeadStateSize, y.data());
    });
}

void fast_weights_backward(In<float> x, In<float> initial_state, In<float> grad_y, Out<float> grad_state,
                           Out<float> grad_x, int64_t num_steps, int num_threads) {
    const FastWeightsShape shape = make_shape(x, grad_y, initial_state, num_steps);
    require(grad_x.size() == x.size() && grad_state.size() == initial_state.size(), "gradient and input sizes differ");
    for_each_head(shape, fast_weights_scratch_size(num_steps), num_threads, [&](int64_t head, float* scratch) {
        DISPATCH(fast_weights_backward)(shape, head, x.data(), initial_state.data() + head * kHeadStateSize,
                                        grad_y.data(), grad_state.data() + head * kHeadStateSize, grad_x.data(),
                                        scratch);
    });
}

}  // namespace

void bind_fast_weights(nb::module_& m) {
    m.def("fast_weights_forward", &fast_weights_forward);
    m.def("fast_weights_backward", &fast_weights_backward);
}

}  // namespace spikemesh
