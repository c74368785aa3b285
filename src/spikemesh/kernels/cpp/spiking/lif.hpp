// CPU training kernels of leaky integrate-and-fire (LIF) neurons over a sequence. bind_lif.cpp calls them from several
// threads, each with its own range of lanes. At each step (token) t, a neuron with the input current x computes:
//
//     u[t] = leak * v[t-1] + x[t]
//     y[t] = unit * min(1 + floor((u[t] - threshold) / unit), max_event) if u[t] >= threshold else 0
//     v[t] = 0 if y[t] else u[t]
//
// y is the event that it sends, and u and v are its potential before and after the reset. The forward pass stores no u,
// so the backward pass takes the same inputs and recomputes u into scratch memory. An event is a step function of u, so
// the backward pass uses a smooth *surrogate* gradient, the derivative of an arctangent.
//
// A *lane* is one neuron in one batch row. A lane's steps depend on each other, so the kernels vectorize across lanes.
// There are two memory layouts, and each has its own kernels, so that no caller has to transpose. Time-major is torch's
// usual layout. Feature-major suits the block-sparse layers, in which each group of neurons is then one matrix.
// - Time-major, [L, B, N] (lif_time_major.cpp): lane = row * N + neuron, and the lanes of a step are contiguous. The
//   kernels take one *block* of lanes at a time through all steps. The block's state stays in L1 cache, and each step
//   reads one long run of memory.
// - Feature-major, [N, L, B] (lif_feature_major.cpp): lane = neuron * B + row, and the steps of a neuron are
//   contiguous. The kernels take one *tile* (a few vectors of lanes) through all steps, with its state in registers.
//
// Shapes: L tokens, B batch, N neurons.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

struct LifShape {
    int64_t num_steps, batch_size, num_neurons;
};

// An event is `unit` times an integer from 1 to `max_event`. A binary spike has 1 for both.
struct EventScale {
    int max_event;
    float unit;
};

// The shapes below are time-major. In the feature-major layout, N comes first.
struct LifForward {
    LifShape shape;
    EventScale scale;
    // Currents [L, B, N], initial potentials [B, N] or null for zeros, and two parameters [N].
    const float *x, *v0, *leak, *threshold;
    float *y, *v;  // outputs: events [L, B, N] and final potentials [B, N]
};

// A gradient has the shape of the array that it is named after.
struct LifBackward {
    LifShape shape;
    EventScale scale;
    float surrogate_slope;  // larger values make the surrogate gradient higher and narrower
    const float *x, *v0, *leak, *threshold;
    const float *grad_y, *grad_v;  // grad_v may be null for zeros
    float *grad_x, *grad_v0;       // outputs; grad_v0 may be null
};

constexpr int64_t kMaxTileLanes = 64;  // four vectors of 16 floats, with AVX-512

// Lanes per block in the time-major layout. One step of a block is 1 KiB, which is long enough for efficient memory
// reads, and eight steps fit in L1 cache.
constexpr int64_t kBlockLanes = 256;

// Returns the number of scratch floats for one call. A tile needs 3 arrays [L, lanes]: u, and copies of x and grad_y in
// case its lanes do not fill whole vectors. A block needs u [L, lanes], and 7 arrays [lanes] for its parameters, state
// and gradients (`Block` in lif_time_major.cpp).
INLINE int64_t lif_scratch_size(int64_t num_steps, bool feature_major) {
    return feature_major ? 3 * kMaxTileLanes * num_steps : (num_steps + 7) * kBlockLanes;
}

// Declares the kernels once per instruction set. The range [first, last) counts lanes in the time-major kernels and
// neurons in the feature-major kernels. The backward kernels add to `grad_leak` and `grad_threshold`, both [N].
#define SPIKEMESH_DECLARE(isa)                                                                           \
    namespace isa {                                                                                      \
    void lif_forward_time_major(const LifForward& job, int64_t first, int64_t last, float* scratch);     \
    void lif_forward_feature_major(const LifForward& job, int64_t first, int64_t last, float* scratch);  \
    void lif_backward_time_major(const LifBackward& job, int64_t first, int64_t last, float* scratch,    \
                                 double* grad_leak, double* grad_threshold);                             \
    void lif_backward_feature_major(const LifBackward& job, int64_t first, int64_t last, float* scratch, \
                                    double* grad_leak, double* grad_threshold);                          \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
