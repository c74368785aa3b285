// A causal convolution of one channel over time. kernels/spiking/conv.py has the equation.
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

// `x` and `grad_x` are [K - 1 + L, B] and start with the K - 1 earlier tokens. `y` and `grad_y` are [L, B].
#define SPIKEMESH_DECLARE(isa)                                                                           \
    namespace isa {                                                                                      \
    void conv_forward(const ConvShape& shape, const float* x, const float* weight, float* y);            \
    void conv_backward(const ConvShape& shape, const float* x, const float* weight, const float* grad_y, \
                       float* grad_x, float* grad_weight);                                               \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
