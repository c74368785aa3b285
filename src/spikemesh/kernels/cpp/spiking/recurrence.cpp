// The gated recurrence of one channel. Each token waits for the one before it, so the loops vectorize over the batch.
#include "recurrence.hpp"

namespace spikemesh::ISA {

void recurrence_forward(const Recurrence& inputs, float* __restrict y) {
    const int64_t batch_size = inputs.batch_size;
    for (int64_t t = 0; t < inputs.num_steps; ++t) {
        const float* previous = t == 0 ? inputs.state : y + (t - 1) * batch_size;
        for (int64_t b = 0; b < batch_size; ++b) {
            const int64_t i = t * batch_size + b;
            y[i] = inputs.keep[i] * previous[b] + (1.0f - inputs.keep[i]) * inputs.x[i];
        }
    }
}

void recurrence_backward(const Recurrence& inputs, const float* y, const float* grad_y, float* __restrict grad_x,
                         float* __restrict grad_keep, float* __restrict grad_state) {
    const int64_t batch_size = inputs.batch_size;
    // grad_state carries the gradient from each token to the one before it.
    for (int64_t b = 0; b < batch_size; ++b) grad_state[b] = 0.0f;
    for (int64_t t = inputs.num_steps - 1; t >= 0; --t) {
        const float* previous = t == 0 ? inputs.state : y + (t - 1) * batch_size;
        for (int64_t b = 0; b < batch_size; ++b) {
            const int64_t i = t * batch_size + b;
            const float grad = grad_y[i] + grad_state[b];
            grad_x[i] = grad * (1.0f - inputs.keep[i]);
            grad_keep[i] = grad * (previous[b] - inputs.x[i]);
            grad_state[b] = grad * inputs.keep[i];
        }
    }
}

}  // namespace spikemesh::ISA
