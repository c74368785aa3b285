// CPU training kernels of the model's gated recurrence. bind_recurrence.cpp calls them once per channel:
//
//     y[t] = keep[t] * y[t - 1] + (1 - keep[t]) * x[t]
//
// Shapes: L tokens, B batch.
#pragma once
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

// The inputs of one channel.
struct Recurrence {
    int64_t num_steps, batch_size;
    const float* x;      // [L, B]
    const float* keep;   // [L, B]
    const float* state;  // [B]: the output before the first token
};

// Declares the kernels once per instruction set. `y` is [L, B], and each gradient has the shape of its value. All
// outputs are overwritten.
#define SPIKEMESH_DECLARE(isa)                                                                             \
    namespace isa {                                                                                        \
    void recurrence_forward(const Recurrence& inputs, float* y);                                           \
    void recurrence_backward(const Recurrence& inputs, const float* y, const float* grad_y, float* grad_x, \
                             float* grad_keep, float* grad_state);                                         \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
