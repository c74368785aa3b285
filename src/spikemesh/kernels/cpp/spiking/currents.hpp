// Computes a spiking model's input currents u, stored as [channels, tokens]. Each channel mixes the embeddings of the
// last few tokens (a causal depthwise convolution with the kernel `mix`):
//
//     u[t] = sum over k of mix[k] * embedding[token[t - k]]
//
// The kernels process 16 channels at a time. They first compute a table of mix[k] * embedding[v] for every delay k and
// token id v. Each term of the sum is then a single lookup. `num_delays` is the convolution size, and `num_values` is
// the vocabulary size.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

constexpr int64_t kChannels = 16;

struct Currents {
    int64_t num_delays, num_values, num_channels;
    int64_t batch_size, num_tokens;  // num_tokens = steps * batch_size
    const int32_t* history;          // [num_delays - 1 + steps, batch_size]; the value num_values means "no token"
    const float *embedding, *mix;    // [values, channels], [delays, channels]
};

INLINE int64_t table_size(const Currents& currents) { return currents.num_delays * (currents.num_values + 1) * kChannels; }

// Both kernels process the 16 channels that start at `channel`. The forward kernel writes u [channels, tokens]. The
// backward kernel writes the gradients of `embedding` and `mix`.
#define SPIKEMESH_DECLARE(isa)                                                                                    \
    namespace isa {                                                                                               \
    void currents_forward(const Currents& currents, int64_t channel, float* u, float* tables);                    \
    void currents_backward(const Currents& currents, int64_t channel, const float* grad_u, float* grad_embedding, \
                           float* grad_mix, float* tables);                                                       \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
