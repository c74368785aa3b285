// Forward and backward passes of leaky integrate-and-fire (LIF) neurons over a sequence. At each step, the potential
// becomes leak * v + x. If it reaches the threshold, the neuron sends an event and resets to zero.
// lm/layers/functional.py has the equations of the event and of the gradients.
//
// A *lane* is one neuron in one batch row. A lane's steps depend on each other, so the kernels vectorize across lanes.
// There are two memory layouts:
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

// Arguments of the forward pass. If `v0` is null, the potentials start at zero.
struct LifForward {
    LifShape shape;
    EventScale scale;
    const float *x, *v0, *leak, *threshold;
    float *y, *v;
};

struct LifBackward {
    LifShape shape;
    EventScale scale;
    float surrogate_slope;
    const float *x, *v0, *leak, *threshold;
    const float *grad_y, *grad_v;  // grad_v may be null
    float *grad_x, *grad_v0;       // grad_v0 may be null
};

constexpr int64_t kMaxTileLanes = 64;

// Lanes per block in the time-major layout. One step of a block is 1 KiB, which is long enough for efficient memory
// reads, and eight steps fit in L1 cache.
constexpr int64_t kBlockLanes = 256;

// Returns the number of scratch floats for one call. Time-major kernels store a block's steps and state. Feature-major
// kernels store a tile's potentials, and copies of data that does not fill whole vectors.
INLINE int64_t lif_scratch_size(int64_t num_steps, bool feature_major) {
    return feature_major ? 3 * kMaxTileLanes * num_steps : (num_steps + 7) * kBlockLanes;
}

// The range [first, last) counts lanes in the time-major kernels and neurons in the feature-major kernels. The backward
// kernels add to `grad_leak` and `grad_threshold`, both [N].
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
