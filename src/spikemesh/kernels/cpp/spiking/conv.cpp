// The causal convolution of one channel: y[t] = sum over the K taps k of weight[k] * x[t - k]. y is [L tokens, B
// batch], and x is [K - 1 + L, B], because it starts with the K - 1 earlier tokens.
//
// Each tap is one pass over a channel that stays in L1 cache, whereas torch would take one pass over main memory per
// tap.
#include "conv.hpp"
#include "vectors.hpp"

namespace spikemesh::ISA {
namespace {

INLINE void add_scaled(const float* __restrict from, float scale, int64_t count, float* __restrict to) {
    for (int64_t i = 0; i < count; ++i) to[i] += scale * from[i];
}

INLINE float dot(const float* a, const float* b, int64_t count) {
    Floats sum{};
    int64_t i = 0;
    for (; i + kVecSize <= count; i += kVecSize) sum += load(a + i) * load(b + i);
    sum += load_partial(a + i, count - i) * load_partial(b + i, count - i);
    return reduce_sum(sum);
}

// Returns where the inputs of a tap start in `x`.
INLINE int64_t tap_offset(const ConvShape& shape, int64_t tap) { return (shape.num_taps - 1 - tap) * shape.batch_size; }

}  // namespace

void conv_forward(const ConvShape& shape, const float* x, const float* weight, float* y) {
    const int64_t count = shape.num_steps * shape.batch_size;
    std::memset(y, 0, static_cast<size_t>(count) * sizeof(float));
    for (int64_t tap = 0; tap < shape.num_taps; ++tap) add_scaled(x + tap_offset(shape, tap), weight[tap], count, y);
}

void conv_backward(const ConvShape& shape, const float* x, const float* weight, const float* grad_y, float* grad_x,
                   float* grad_weight) {
    const int64_t count = shape.num_steps * shape.batch_size;
    std::memset(grad_x, 0, static_cast<size_t>(tap_offset(shape, 0) + count) * sizeof(float));
    for (int64_t tap = 0; tap < shape.num_taps; ++tap) {
        const int64_t offset = tap_offset(shape, tap);
        add_scaled(grad_y, weight[tap], count, grad_x + offset);
        grad_weight[tap] = dot(grad_y, x + offset, count);
    }
}

}  // namespace spikemesh::ISA
