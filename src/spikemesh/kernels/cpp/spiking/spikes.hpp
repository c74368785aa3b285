// The format of spikes that are packed into bits, with one bit per neuron and token.
//
// Tokens are split into *blocks* of 256. A block takes 32 bytes per neuron, so the layout is [blocks, neurons, 32].
// Within a byte, the earliest token is the lowest bit. Bits after the last token are zero.
#pragma once
#include <cstdint>
#include <cstring>

#include "../inline.hpp"

namespace spikemesh {

constexpr int64_t kBlockTokens = 256;
constexpr int64_t kBlockBytes = kBlockTokens / 8;
constexpr int64_t kBlockWords = kBlockBytes / 8;

INLINE int64_t num_blocks(int64_t num_tokens) { return (num_tokens + kBlockTokens - 1) / kBlockTokens; }

// Returns the byte offset of a neuron's spikes for the tokens [64 * word, 64 * word + 64).
INLINE int64_t word_offset(int64_t word, int64_t neuron, int64_t num_neurons) {
    return (word / kBlockWords * num_neurons + neuron) * kBlockBytes + word % kBlockWords * 8;
}

}  // namespace spikemesh
