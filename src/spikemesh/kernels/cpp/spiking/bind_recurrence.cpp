// Python bindings of the gated recurrence. They check the array sizes, and split the channels over threads.
// kernels/spiking/recurrence.py wraps them.
//
// The arrays are flat: x, keep and y [N, L, B], and state [N, B], for N channels, L tokens and B sequences.
#include <algorithm>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "../threads.hpp"
#include "recurrence.hpp"

namespace spikemesh {
namespace {

constexpr int64_t kValuesPerThread = 1 << 19;  // Less work does not pay for starting a thread.

// Checks the inputs' sizes, and calls work(inputs, start in x, start in state) for each channel.
template <class Work>
void for_each_channel(In<float> x, In<float> keep, In<float> state, int64_t num_steps, int64_t batch_size,
                      int num_threads, const Work& work) {
    require(num_steps > 0 && batch_size > 0 && num_threads > 0, "sizes must be positive");
    const auto size = static_cast<int64_t>(x.size());
    const auto state_size = static_cast<int64_t>(state.size());
    require(keep.size() == x.size() && size == state_size * num_steps && state_size % batch_size == 0,
            "array sizes do not match");
    const int64_t useful_threads = std::clamp<int64_t>(size / kValuesPerThread, 1, num_threads);
    run_without_gil([&] {
        parallel_for(state_size / batch_size, static_cast<int>(useful_threads), [&](int64_t channel, int) {
            const int64_t state_at = channel * batch_size;
            const int64_t at = state_at * num_steps;
            const Recurrence inputs{num_steps, batch_size, x.data() + at, keep.data() + at, state.data() + state_at};
            work(inputs, at, state_at);
        });
    });
}

void recurrence_forward(In<float> x, In<float> keep, In<float> state, Out<float> y, int64_t num_steps,
                        int64_t batch_size, int num_threads) {
    require(y.size() == x.size(), "array sizes do not match");
    const auto work = [&](const Recurrence& inputs, int64_t at, int64_t) {
        DISPATCH(recurrence_forward)(inputs, y.data() + at);
    };
    for_each_channel(x, keep, state, num_steps, batch_size, num_threads, work);
}

void recurrence_backward(In<float> x, In<float> keep, In<float> state, In<float> y, In<float> grad_y, Out<float> grad_x,
                         Out<float> grad_keep, Out<float> grad_state, int64_t num_steps, int64_t batch_size,
                         int num_threads) {
    require(y.size() == x.size() && grad_y.size() == x.size(), "array sizes do not match");
    require(grad_x.size() == x.size() && grad_keep.size() == x.size() && grad_state.size() == state.size(),
            "gradient and input sizes differ");
    const auto work = [&](const Recurrence& inputs, int64_t at, int64_t state_at) {
        DISPATCH(recurrence_backward)(inputs, y.data() + at, grad_y.data() + at, grad_x.data() + at,
                                      grad_keep.data() + at, grad_state.data() + state_at);
    };
    for_each_channel(x, keep, state, num_steps, batch_size, num_threads, work);
}

}  // namespace

void bind_recurrence(nb::module_& m) {
    m.def("recurrence_forward", &recurrence_forward);
    m.def("recurrence_backward", &recurrence_backward);
}

}  // namespace spikemesh
