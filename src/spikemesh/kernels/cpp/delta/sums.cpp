// Compresses the int64 sums of one chunk without loss. docs/design/wire-format.md specifies the format:
//
//     width (1 byte), a bitmap of the nonzero sums, and each nonzero sum in `width` little-endian bytes
//
// Zeros come at random places, so a branch on them would often be mispredicted. Both kernels therefore move 8 bytes for
// every sum, and then advance by `width` bytes only if it is nonzero.
#include "delta.hpp"

#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

// Returns the fewest bytes that hold each sum in two's complement.
static int find_width(const int64_t* sums, int64_t size) {
    int64_t magnitudes = 0;  // A negative n needs as many bits as ~n. For example, -128 fits in a byte, as 127 does.
    for (int64_t i = 0; i < size; ++i) magnitudes |= sums[i] < 0 ? ~sums[i] : sums[i];
    int width = 1;
    while (magnitudes >> (8 * width - 1)) ++width;
    return width;
}

// Appends the nonzero ones among `count` <= 8 sums to `out`, and returns their byte of the bitmap.
INLINE uint8_t append_nonzero(const int64_t* sums, int64_t count, int64_t width, uint8_t*& out) {
    unsigned bits = 0;
    for (int64_t i = 0; i < count; ++i) {
        const int64_t sum = sums[i];
        const unsigned is_nonzero = sum != 0;
        std::memcpy(out, &sum, sizeof sum);
        out += width * is_nonzero;
        bits |= is_nonzero << i;
    }
    return static_cast<uint8_t>(bits);
}

// Returns the signed integer in the low `width` bytes of `word`.
INLINE int64_t extend_sign(uint64_t word, int width) {
    const int unused_bits = 64 - 8 * width;
    return static_cast<int64_t>(word << unused_bits) >> unused_bits;
}

}  // namespace

int64_t encode_sums(const int64_t* sums, int64_t size, uint8_t* encoded) {
    const int width = find_width(sums, size);
    encoded[0] = static_cast<uint8_t>(width);
    uint8_t* bitmap = encoded + 1;
    uint8_t* const body = bitmap + (size + 7) / 8;
    uint8_t* out = body;
    int64_t i = 0;
    for (; i + 8 <= size; i += 8) *bitmap++ = append_nonzero(sums + i, 8, width, out);
    if (i < size) *bitmap = append_nonzero(sums + i, size - i, width, out);
    return out == body ? 0 : out - encoded;
}

int64_t decode_sums(const uint8_t* encoded, int64_t num_bytes, int64_t* sums, int64_t size) {
    const int width = encoded[0];
    const uint8_t* const bitmap = encoded + 1;
    int64_t offset = 1 + (size + 7) / 8;
    int64_t i = 0;
    // Eight sums read at most 64 bytes.
    for (; i + 8 <= size && offset + 64 <= num_bytes; i += 8) {
        const int64_t bits = bitmap[i / 8];
        for (int bit = 0; bit < 8; ++bit) {
            const int64_t mask = -(bits >> bit & 1);
            uint64_t word;
            std::memcpy(&word, encoded + offset, sizeof word);
            sums[i + bit] = extend_sign(word, width) & mask;
            offset += width & mask;
        }
    }
    // This is the plain version of the loop above. It reads nothing beyond the end, whatever the bitmap claims.
    for (; i < size; ++i) {
        uint64_t word = 0;
        if (bitmap[i / 8] >> (i % 8) & 1) {
            if (offset + width <= num_bytes) std::memcpy(&word, encoded + offset, static_cast<size_t>(width));
            offset += width;
        }
        sums[i] = extend_sign(word, width);
    }
    return offset;
}

}  // namespace spikemesh::ISA
