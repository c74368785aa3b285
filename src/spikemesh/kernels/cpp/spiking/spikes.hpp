// The format of spikes that are packed into bits, with one bit per neuron and token.
//
// Tokens are split into *blocks* of 256. A block takes 32 bytes per neuron, so the layout is [blocks, neurons, 32]. A
// matrix product can thus keep all neurons' spikes for one block in cache. Within a byte, the earliest token is the
// lowest bit. Bits after the last token are zero.
//
// Bursting neurons emit 0 to 3 spikes per token, so their spike count needs two bits. The low bits and the high bits
// are stored separately, as two *planes*, in the layout [blocks, neurons, 2, 32].
#pragma once
#include <cstdint>
#include <cstring>

#include "../inline.hpp"

namespace spikemesh {

constexpr int64_t kBlockTokens = 256;
constexpr int64_t kBlockBytes = kBlockTokens / 8;
constexpr int64_t kBlockWords = kBlockBytes / 8;

INLINE int64_t num_blocks(int64_t num_tokens) { return (num_tokens + kBlockTokens - 1) / kBlockTokens; }
INLINE int64_t num_words(int64_t num_tokens) { return (num_tokens + 63) / 64; }

// Returns the number of bit planes in `num_bytes` bytes, or 0 if the size does not match the numbers of neurons and
// tokens.
INLINE int num_planes(int64_t num_bytes, int64_t num_neurons, int64_t num_tokens) {
    const int64_t plane = num_blocks(num_tokens) * num_neurons * kBlockBytes;
    return num_bytes == plane ? 1 : num_bytes == 2 * plane ? 2 : 0;
}

// Returns the byte offset of a neuron's spikes for the tokens [64 * word, 64 * word + 64).
INLINE int64_t word_offset(int64_t word, int64_t neuron, int64_t num_neurons) {
    return (word / kBlockWords * num_neurons + neuron) * kBlockBytes + word % kBlockWords * 8;
}

}  // namespace spikemesh
