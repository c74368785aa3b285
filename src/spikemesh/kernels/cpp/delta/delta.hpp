// Kernels for deltas (sparse 4-bit weight updates): top-k selection, quantization, position coding and exact
// accumulation. docs/design/wire-format.md specifies the format.
//
// A delta has values for only some coordinates. These are its *sent* values, and a *position* is the index of a sent
// value within its chunk.
//
// A sent value is the integer level * unit. Its 4-bit code selects the level from a codebook. The sent values of a
// chunk are split into *groups* of up to 64, and each group has one scale byte that encodes the group's unit. There are
// several ways to encode a chunk's positions. Only the shortest encoding is valid, and it is called *canonical*.
//
// The bindings check array sizes. The kernels validate array contents before using them to address memory.
//
// Shapes: K sent values, C chunks.
#pragma once
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

constexpr int64_t kChunkSize = 65536;  // coordinates per chunk; the last chunk may be shorter
constexpr int kGroupSize = 64;         // sent values of one chunk that share a scale
constexpr int kNumCodes = 16;
constexpr int kNumBins = 1 << 15;  // of count_magnitudes
constexpr int kNumScales = 136;    // 17 exponents times 8 mantissas (see scale_to_unit)

// Encoding of a chunk's positions: nothing if every value is sent, one bit per coordinate, or the gaps between the
// positions. kRice + k stores the gaps in the Golomb-Rice code with k low bits.
enum Form : int { kFull = 0, kBitmap = 1, kRice = 2 };
constexpr int kMaxK = 15;
constexpr int kNumForms = kRice + kMaxK + 1;

// The sizes within a *section*, the bytes that encode one chunk of a delta. A section holds the codes (two per byte,
// low nibble first), then the positions, then the scales.
struct Section {
    int64_t num_sent, position_bytes;

    INLINE_MEMBER int64_t code_bytes() const { return (num_sent + 1) / 2; }
    INLINE_MEMBER int64_t num_groups() const { return (num_sent + kGroupSize - 1) / kGroupSize; }
    INLINE_MEMBER int64_t num_bytes() const { return code_bytes() + position_bytes + num_groups(); }
};

// Per-chunk metadata of a delta. Each array has shape [C].
struct ChunkTable {
    int64_t num_coordinates;  // total over all chunks
    const uint8_t* forms;     // each a Form
    const int64_t* num_sent;
    const int64_t* num_bytes;  // size of the encoded positions

    INLINE_MEMBER Section section(int64_t chunk) const { return {num_sent[chunk], num_bytes[chunk]}; }
    INLINE_MEMBER int64_t num_chunks() const { return (num_coordinates + kChunkSize - 1) / kChunkSize; }
    INLINE_MEMBER int64_t size(int64_t chunk) const {
        const int64_t left = num_coordinates - chunk * kChunkSize;
        return left < kChunkSize ? left : kChunkSize;
    }
};

// The first defect that decode_sections found in a delta.
struct Defect {
    enum Kind : int {
        kNone,
        kCodePadding,    // the unused half of the last code byte is `found` instead of zero
        kScale,          // the scale byte `found` is too large
        kPositionCount,  // the section encodes `found` positions, which is not the number of sent values
        kPositionRange,  // the last position, `found`, is outside the chunk
        kNotCanonical,   // the positions do not use their shortest encoding
    };
    Kind kind;
    int64_t found;
    int64_t chunk;
};

// Output buffers of encode_positions.
struct EncodedChunks {
    uint8_t* forms;
    int64_t* num_sent;
    int64_t* num_bytes;
    uint8_t* positions;
    int64_t capacity;  // size of `positions` in bytes
};

// The level of each code, and the decision thresholds between levels. Both arrays are ascending.
struct Codebook {
    float values[kNumCodes];
    // A value gets the highest code c with thresholds[c] <= 256 + 2 * value / unit. This maps the levels -128..127 and
    // the midpoints between them to integers in 0..511. thresholds[0] is -infinity.
    float thresholds[kNumCodes];
};

// The input of accumulate.
struct PackedDelta {
    const uint16_t* positions;  // ascending within each chunk; omitted for chunks that send every value
    const uint8_t* sections;    // the sections of all chunks, concatenated
    int8_t levels[kNumCodes];
};

// A scale byte is a tiny float with an exponent e (high 5 bits) and a mantissa m (low 3). Its unit is (8 + m) * 2^e.
static constexpr int64_t scale_to_unit(int scale) { return int64_t{8 + (scale & 7)} << (scale >> 3); }

INLINE int64_t select_scratch_size(int64_t size) { return size + 16; }  // vector stores write 16 at a time

// A worker calls the kernels up to encode_positions to build a delta. A node calls the others to check it, to add it to
// the sum of all deltas, and to store that sum. The macro declares them once per instruction set.
//
// count_magnitudes: Adds 1 to `histogram` [kNumBins] for each value. Its bin is its exponent and first 7 mantissa bits.
//
// sum_squares: Returns the sum of the squares of the values, computed in double precision.
//
// select_largest: Writes the ascending coordinates [K] of the K largest magnitudes. Ties go to the lower coordinate.
// Returns false if any value is not finite. `scratch` must hold select_scratch_size(size) elements.
//
// quantize: Writes the codes [K] and scales [ceil(K / 64)] that best approximate `values` [K] * 2**shift. Returns false
// if a value is too large to represent even with the largest unit.
//
// encode_positions: Encodes the coordinates `indices`. Returns the number of bytes written, or -1 if the indices are
// out of range, are not strictly ascending or do not fit the buffer. `scratch` must hold kChunkSize elements.
//
// decode_sections: Decodes the positions of the sent values, skipping the chunks that send every value. Returns the
// first defect, whose kind is kNone if all sections are valid and canonical.
//
// accumulate: Adds a delta to running int64 sums: after = before + weight * level * unit at each sent value. `before`
// and `after` hold one array per chunk that has sent values, and may be the same arrays. Returns false if a position or
// scale is out of range, or if the positions are not strictly ascending. `after` is then undefined.
//
// encode_sums: Compresses the sums of a chunk, and returns the number of bytes, which is 0 if all sums are zero.
// `encoded` must hold 1 + ceil(size / 8) + 8 * size bytes.
//
// decode_sums: Reverses encode_sums. `encoded` must have a width from 1 to 8 and a whole bitmap. Returns the number of
// bytes that those two imply. Unless that is `num_bytes`, the input is malformed and `sums` is undefined.
#define SPIKEMESH_DECLARE(isa)                                                                                       \
    namespace isa {                                                                                                  \
    void count_magnitudes(const float* values, int64_t size, int64_t* histogram);                                    \
    double sum_squares(const float* values, int64_t size);                                                           \
    bool select_largest(const float* values, int64_t size, int64_t num_sent, int64_t* indices, uint32_t* scratch);   \
    bool quantize(const float* values, int64_t size, const Codebook& levels, int shift, uint8_t* codes,              \
                  uint8_t* scales);                                                                                  \
    int64_t encode_positions(const int64_t* indices, int64_t size, int64_t num_coordinates,                          \
                             const EncodedChunks& encoded, uint16_t* scratch);                                       \
    Defect decode_sections(const ChunkTable& chunks, const uint8_t* sections, uint16_t* positions);                  \
    bool accumulate(const ChunkTable& chunks, const PackedDelta& sent, int64_t weight, const int64_t* const* before, \
                    int64_t* const* after);                                                                          \
    int64_t encode_sums(const int64_t* sums, int64_t size, uint8_t* encoded);                                        \
    int64_t decode_sums(const uint8_t* encoded, int64_t num_bytes, int64_t* sums, int64_t size);                     \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
