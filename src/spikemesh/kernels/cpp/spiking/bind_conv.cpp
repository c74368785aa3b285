// Python bindings of the depthwise causal convolution, y[d, t] = sum over the taps k of weight[d, k] * x[d, t - k].
// They check the array sizes, and split the channels over threads. kernels/spiking/conv.py wraps them.
//
// The arrays are flat: x [D, K - 1 + L, B], weight [D, K] and y [D, L, B], for D channels, K taps, L tokens and B
// sequences. x starts with the K - 1 earlier tokens.
#include <algorithm>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "../threads.hpp"
#include "conv.hpp"

namespace spikemesh {
namespace {

constexpr int64_t kConvValuesPerThread = 1 << 19;  // Less work does not pay for starting a thread.

// Where one channel starts in each array.
struct Offsets {
    int64_t x, weight, y;
};

// Checks the sizes of the arrays, and calls work(offsets) for each channel.
template <class Work>
void for_each_channel(const ConvShape& shape, size_t x_size, size_t weight_size, size_t y_size, int num_threads,
                      const Work& work) {
    require(shape.num_steps > 0 && shape.batch_size > 0 && shape.num_taps > 0 && num_threads > 0,
            "sizes must be positive");
    const int64_t num_channels = static_cast<int64_t>(weight_size) / shape.num_taps;
    const int64_t x_stride = (shape.num_taps - 1 + shape.num_steps) * shape.batch_size;
    const int64_t y_stride = shape.num_steps * shape.batch_size;
    const auto has_stride = [&](size_t size, int64_t stride) {
        return static_cast<int64_t>(size) == num_channels * stride;
    };
    require(has_stride(x_size, x_stride) && has_stride(weight_size, shape.num_taps) && has_stride(y_size, y_stride),
            "array sizes do not match");
    const int64_t useful_threads = std::clamp<int64_t>(num_channels * y_stride / kConvValuesPerThread, 1, num_threads);
    run_without_gil([&] {
        parallel_for(num_channels, static_cast<int>(useful_threads), [&](int64_t channel, int) {
            work(Offsets{channel * x_stride, channel * shape.num_taps, channel * y_stride});
        });
    });
}

void conv_forward(In<float> x, In<float> weight, Out<float> y, int64_t num_steps, int64_t batch_size, int64_t num_taps,
                  int num_threads) {
    const ConvShape shape{num_steps, batch_size, num_taps};
    for_each_channel(shape, x.size(), weight.size(), y.size(), num_threads, [&](Offsets at) {
        DISPATCH(conv_forward)(shape, x.data() + at.x, weight.data() + at.weight, y.data() + at.y);
    });
}

void conv_backward(In<float> x, In<float> weight, In<float> grad_y, Out<float> grad_x, Out<float> grad_weight,
                   int64_t num_steps, int64_t batch_size, int64_t num_taps, int num_threads) {
    require(grad_x.size() == x.size() && grad_weight.size() == weight.size(), "gradient and input sizes differ");
    const ConvShape shape{num_steps, batch_size, num_taps};
    for_each_channel(shape, x.size(), weight.size(), grad_y.size(), num_threads, [&](Offsets at) {
        DISPATCH(conv_backward)(shape, x.data() + at.x, weight.data() + at.weight, grad_y.data() + at.y,
                                grad_x.data() + at.x, grad_weight.data() + at.weight);
    });
}

}  // namespace

void bind_conv(nb::module_& m) {
    m.def("conv_forward", &conv_forward);
    m.def("conv_backward", &conv_backward);
}

}  // namespace spikemesh
