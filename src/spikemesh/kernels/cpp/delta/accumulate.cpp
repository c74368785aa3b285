// Adds a delta to an int64 accumulator.
//
// A delta has values for only some parameters of a chunk. Each of these *sent* values is the integer level * unit: a
// 4-bit code selects the level, and a scale byte, shared by a group of 64 values, selects the unit. The kernel adds
// weight * level * unit at the value's position in its chunk.
//
// Each chunk has a *section* of bytes: its codes (two per byte, low nibble first), its encoded positions and its
// scales. The caller has already decoded the positions. `before` and `after` have one array per chunk with sent values.
//
// The kernel reads the accumulator from `before` and writes it to `after`. It copies a block of entries from `before`
// to `after`, and adds to these entries while they are still in cache. Then it moves on to the next block.
#include "delta.hpp"

#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

constexpr int64_t kTile = 4 * kGroupSize;  // sent values processed at a time
constexpr int64_t kCopyBlock = 16384;      // accumulator entries copied at a time (128 KiB)

// Wraps on overflow, like NumPy. The sum is then still independent of the order of the additions.
INLINE int64_t wrapping_add(int64_t a, int64_t b) {
    return static_cast<int64_t>(static_cast<uint64_t>(a) + static_cast<uint64_t>(b));
}

static bool is_ascending(const uint16_t* positions, int64_t count, int64_t size) {
    int out_of_order = 0;
    for (int64_t i = 1; i < count; ++i) out_of_order |= positions[i] <= positions[i - 1];
    return !out_of_order && positions[count - 1] < size;
}

static bool are_valid_scales(const uint8_t* scales, int64_t num_groups) {
    for (int64_t group = 0; group < num_groups; ++group)
        if (scales[group] >= kNumScales) return false;
    return true;
}

// Looks up the level of each code in [start, end). `start` must be even. The vector loop takes 32 codes at a time: it
// splits 16 bytes into nibbles, interleaves them back into their order, and uses them as indices into the codebook.
static void decode_levels(const int8_t* codebook, const uint8_t* codes, int64_t start, int64_t end, int8_t* levels) {
    typedef int8_t Signed __attribute__((vector_size(16)));
    typedef uint8_t Bytes __attribute__((vector_size(16)));
    Signed table;
    std::memcpy(&table, codebook, sizeof table);
    codes += start / 2;
    for (; start + 32 <= end; start += 32, codes += 16, levels += 32) {
        Bytes pairs;
        std::memcpy(&pairs, codes, sizeof pairs);
        const Bytes first = pairs & 15;
        const Bytes second = pairs >> 4;
        const Bytes low = shuffle(first, second, Bytes{0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23});
        const Bytes high = shuffle(first, second, Bytes{8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31});
        const Signed both[] = {shuffle(table, (Signed)low), shuffle(table, (Signed)high)};
        std::memcpy(levels, both, sizeof both);
    }
    for (int64_t i = 0; start + i < end; ++i) levels[i] = codebook[codes[i / 2] >> (i % 2 * 4) & 15];
}

static void scatter_add(int64_t* out, const uint16_t* positions, const int8_t* levels, int64_t num, int64_t factor) {
#pragma GCC unroll 8
    for (int64_t i = 0; i < num; ++i) out[positions[i]] = wrapping_add(out[positions[i]], levels[i] * factor);
}

// Accumulates one chunk of `size` parameters with `count` sent values. `positions` is null if every value is sent.
static void accumulate_chunk(const int8_t* codebook, const uint8_t* codes, const uint8_t* scales, int64_t weight,
                             int64_t count, const uint16_t* positions, int64_t size, const int64_t* before,
                             int64_t* after) {
    int64_t num_copied = 0;
    // Makes sure that `after` holds the entries of `before` up to and including `position`.
    const auto copy_through = [&](int64_t position) {
        if (position < num_copied) return;
        const int64_t stop = min(size, max(position + 1, num_copied + kCopyBlock));
        if (before != after)
            std::memcpy(after + num_copied, before + num_copied,
                        static_cast<size_t>(stop - num_copied) * sizeof *after);
        num_copied = stop;
    };
    for (int64_t tile = 0; tile < count; tile += kTile) {
        const int64_t tile_end = min(count, tile + kTile);
        int8_t levels[kTile];
        decode_levels(codebook, codes, tile, tile_end, levels);
        if (positions) copy_through(positions[tile_end - tile - 1]);
        for (int64_t start = tile; start < tile_end; start += kGroupSize) {
            const int64_t num = min(tile_end - start, int64_t{kGroupSize});
            const int64_t factor = scale_to_unit(*scales++) * weight;
            if (positions) {
                scatter_add(after, positions, levels + (start - tile), num, factor);
                positions += num;
            } else {
                for (int64_t i = 0; i < num; ++i, ++num_copied)
                    after[num_copied] = wrapping_add(before[num_copied], levels[start - tile + i] * factor);
            }
        }
    }
    copy_through(size - 1);
}

}  // namespace

bool accumulate(const ChunkTable& chunks, const PackedDelta& sent, int64_t weight, const int64_t* const* before,
                int64_t* const* after) {
    const uint16_t* positions = sent.positions;
    const uint8_t* sections = sent.sections;
    for (int64_t chunk = 0; chunk < chunks.num_chunks(); ++chunk) {
        const Section section = chunks.section(chunk);
        const int64_t count = section.num_sent;
        const int64_t size = chunks.size(chunk);
        const uint8_t *const codes = sections, *const scales = codes + section.code_bytes() + section.position_bytes;
        sections += section.num_bytes();
        if (!count) continue;
        const bool sends_all = count == size;
        if (!are_valid_scales(scales, section.num_groups()) || !(sends_all || is_ascending(positions, count, size)))
            return false;
        accumulate_chunk(sent.levels, codes, scales, weight, count, sends_all ? nullptr : positions, size, *before++,
                         *after++);
        if (!sends_all) positions += count;
    }
    return true;
}

}  // namespace spikemesh::ISA
