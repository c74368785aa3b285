// CPU training kernels of the model's depthwise causal convolution. bind_conv.cpp calls them once per channel:
//
//     y[t] = sum over the taps k of weight[k] * x[t - k]
//
// A channel's values are stored as [tokens, batch], so going back one token means going back `batch_size` floats.
//
// Shapes: L tokens, B batch, K taps.
#pragma once
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

struct ConvShape {
    int64_t num_steps, batch_size, num_taps;
};

// Declares the kernels once per instruction set. `x` and `grad_x` are [K - 1 + L, B] and start with the K - 1 earlier
// tokens. `y` and `grad_y` are [L, B], and `weight` and `grad_weight` are [K]. All outputs are overwritten.
#define SPIKEMESH_DECLARE(isa)                                                                           \
    namespace isa {                                                                                      \
    void conv_forward(const ConvShape& shape, const float* x, const float* weight, float* y);            \
    void conv_backward(const ConvShape& shape, const float* x, const float* weight, const float* grad_y, \
                       float* grad_x, float* grad_weight);                                               \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
