// Products of a sparse weight matrix with activations that are stored as [features, tokens]. Applying one *synapse*
// (stored weight) is one vector operation over the tokens. Activations are floats, or spikes packed into bits (see
// spikes.hpp).
//
// Tokens are processed in *passes* of up to 128. For each pass, the activations of many inputs are first copied into a
// contiguous *tile*, with packed spikes expanded to floats. Without this copy, the activation rows would often be a
// power of two apart in memory and evict each other from the cache. The tile stays in L2 cache, and the sums stay in
// registers while the synapses of one output are processed.
//
// Shapes: R rows (outputs), F features (inputs), T tokens.
#pragma once
#include <cstddef>
#include <cstdint>

#include "spikes.hpp"

namespace spikemesh {

constexpr int64_t kTileTokens = 256;     // tokens per call of `multiply`
constexpr int64_t kMaxPassTokens = 128;  // most tokens in a tile; fewer with narrower registers
constexpr int64_t kTileInputs = 576;     // most inputs in a tile: 144 KiB with AVX2, at most a third of L2 cache

// Inputs are summed in blocks of 192, and these *partial sums* are then added up. This order has less rounding error
// than one long sum, and it matches the dense product of Intel MKL on AVX2 bit for bit. The order matters, because the
// last bit of an output can decide whether a neuron fires.
constexpr int64_t kSumInputs = 192;
static_assert(kTileInputs % kSumInputs == 0);

INLINE int64_t num_sums(int64_t num_inputs) { return num_inputs == 0 ? 1 : (num_inputs + kSumInputs - 1) / kSumInputs; }

struct Range {
    int64_t first, last;
    INLINE_MEMBER int64_t size() const { return last - first; }
};

// A sparse matrix. Partial sum k of row r covers the synapses from bounds[r * num_sums + k] up to the next bound, in
// ascending input order.
struct Synapses {
    int64_t num_inputs, num_rows, num_sums;
    const int32_t* bounds;
    const void* inputs;  // input index of each synapse: uint16_t if `narrow`, else int32_t
    bool narrow;
    const float* values;
};

// The input of a product. If `bits` is not null, it holds packed spikes with `planes` bits per spike count. Otherwise
// the input is x [inputs, tokens].
struct Activations {
    int64_t num_tokens;
    const float* x;
    const uint8_t* bits;
    int planes;
};

// Scratch floats for one call of `multiply` or `correlate`: one tile, plus one pass of tokens per row if the inputs do
// not fit in a single tile.
INLINE int64_t tile_size(int64_t num_inputs) { return kMaxPassTokens * (num_inputs < kTileInputs ? num_inputs : kTileInputs); }
INLINE int64_t scratch_size(const Synapses& synapses) {
    return tile_size(synapses.num_inputs) + (synapses.num_inputs > kTileInputs ? kMaxPassTokens * synapses.num_rows : 0);
}

// pack_spikes: Packs the rows `range` of the float spikes x into `bits`, which has room for F features. The first of
// these rows becomes feature number `feature`. Returns false if x contains any value other than 0 and 1.
//
// multiply: Computes y [R, T] = synapses * activations for the range `tokens`, which must start at a multiple of
// kTileTokens.
//
// correlate: Computes the weight gradient for the range `rows`. For a synapse s from input f to row r, grad_values[s]
// is the sum over t of grad_y[r, t] * activations[f, t].
#define SPIKEMESH_DECLARE(isa)                                                                                               \
    namespace isa {                                                                                                          \
    bool pack_spikes(const float* x, int64_t num_tokens, Range range, int64_t feature, int64_t num_features,                 \
                     uint8_t* bits);                                                                                         \
    void multiply(const Synapses& synapses, const Activations& source, Range tokens, float* y, float* scratch);              \
    void correlate(const Synapses& synapses, const Activations& source, const float* grad_y, Range rows, float* grad_values, \
                   float* scratch);                                                                                          \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
