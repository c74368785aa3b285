// Encodes and decodes the positions at which a delta has values, its *sent* values.
//
// Each chunk stores its positions in one of three *forms*: nothing if all values are sent, a bitmap, or Golomb-Rice
// coded gaps. A *gap* is the number of parameters skipped before a sent value. Rice coding with parameter k first
// stores the low k bits of every gap (the *low parts*). It then stores each gap >> k in unary, as that many zeros and a
// one (the *high* or *unary parts*). For example, the positions 2 and 8 have the gaps 2 and 5. With k = 1, the low
// parts are 0 and 1, and the unary parts are 01 and 001.
//
// Positions within a chunk fit in 16 bits. Bit offsets in an encoding also fit, since no valid encoding is longer than
// the bitmap. The code therefore works with 16-bit integers, which keeps the data compact.
//
// Only the shortest encoding of a chunk is valid. After decoding a chunk, the decoder calls choose_encoding to find the
// shortest encoding of the positions. It rejects the chunk if the sender used a different encoding.
#include "delta.hpp"

#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

static int64_t bits_to_bytes(int64_t bits) { return (bits + 7) / 8; }

// ---- choosing an encoding -------------------------------------------------------------------------------------------

struct Encoding {
    int form;
    int64_t num_bits;
};

// Computes sums[k] = the sum of gap >> k over all gaps, for every k. The gaps of a chunk add up to less than 2**16, so
// the sums fit in 16 bits and 32 gaps can be processed at a time.
static void sum_shifted_gaps(const uint16_t* positions, int64_t count, int64_t* sums) {
    typedef uint16_t Shorts __attribute__((vector_size(64)));
    constexpr int kTile = 256;
    constexpr int kVecSize = 32;
    Shorts totals[kMaxK + 1] = {}, tile[kTile / kVecSize];
    for (int64_t start = 0; start < count; start += kTile) {
        const int64_t num = min<int64_t>(kTile, count - start);
        uint16_t gaps[kTile];
        gaps[0] = static_cast<uint16_t>(start ? positions[start] - positions[start - 1] - 1 : positions[0]);
        for (int64_t i = 1; i < num; ++i)
            gaps[i] = static_cast<uint16_t>(positions[start + i] - positions[start + i - 1] - 1);
        for (int64_t i = num; i < kTile; ++i) gaps[i] = 0;
        uint16_t any_bits = 0;
        for (const uint16_t gap : gaps) any_bits |= gap;
        std::memcpy(tile, gaps, sizeof tile);
        for (int k = 0; k <= kMaxK && any_bits >> k; ++k)
            for (const Shorts& part : tile) totals[k] += part >> k;
    }
    for (int k = 0; k <= kMaxK; ++k) {
        sums[k] = 0;
        for (int lane = 0; lane < kVecSize; ++lane) sums[k] += totals[k][lane];
    }
}

// Returns the shortest encoding of a chunk. Ties go to the lowest form number.
static Encoding choose_encoding(const uint16_t* positions, int64_t count, int64_t size) {
    if (count == size) return {kFull, 0};
    int64_t sums[kMaxK + 1];
    sum_shifted_gaps(positions, count, sums);
    Encoding best{kBitmap, size};
    for (int k = 0; k <= kMaxK; ++k) {
        const int64_t bits = count * (k + 1) + sums[k];
        if (bits_to_bytes(bits) < bits_to_bytes(best.num_bits)) best = {kRice + k, bits};
    }
    return best;
}

// ---- encode ---------------------------------------------------------------------------------------------------------

// Writes a bit stream, least significant bit first, and flushes it in 64-bit words.
struct BitWriter {
    uint8_t* out;
    uint64_t word = 0;
    int used = 0;  // bits used in `word`, always below 64

    void put(uint64_t bits, int num_bits) {
        word |= bits << used;
        used += num_bits;
        if (used < 64) return;
        next_word();
        used -= 64;
        word = used ? bits >> (num_bits - used) : 0;
    }
    void put_unary(int zeros) {
        for (zeros += used; zeros >= 64; zeros -= 64) next_word();
        word |= uint64_t{1} << zeros;
        used = zeros + 1;
        if (used < 64) return;
        next_word();
        used = 0;
    }
    void finish() { std::memcpy(out, &word, static_cast<size_t>(bits_to_bytes(used))); }

private:
    void next_word() {
        std::memcpy(out, &word, sizeof word);
        out += sizeof word;
        word = 0;
    }
};

// Writes one chunk's positions. A bitmap has the same bits as the Golomb-Rice code with k = 0, padded with zeros.
static void write_chunk(int form, const uint16_t* positions, int64_t count, uint8_t* out, int64_t num_bytes) {
    if (form == kFull) return;
    if (form == kBitmap) std::memset(out, 0, static_cast<size_t>(num_bytes));
    const int k = form == kBitmap ? 0 : form - kRice;
    BitWriter writer{out};
    int previous = -1;
    for (int64_t i = 0; k && i < count; ++i) {
        writer.put(static_cast<uint64_t>(positions[i] - previous - 1) & ((uint64_t{1} << k) - 1), k);
        previous = positions[i];
    }
    previous = -1;
    for (int64_t i = 0; i < count; ++i) {
        writer.put_unary((positions[i] - previous - 1) >> k);
        previous = positions[i];
    }
    writer.finish();
}

static bool is_ascending(const int64_t* indices, int64_t size, int64_t limit) {
    int64_t out_of_order = 0;
    for (int64_t i = 1; i < size; ++i) out_of_order |= indices[i] <= indices[i - 1];
    return !size || (!out_of_order && indices[0] >= 0 && indices[size - 1] < limit);
}

// Counts the indices below `limit` by binary search.
static int64_t count_below(const int64_t* indices, int64_t size, int64_t limit) {
    int64_t low = 0;
    while (low < size) {
        const int64_t middle = low + (size - low) / 2;
        if (indices[middle] < limit)
            low = middle + 1;
        else
            size = middle;
    }
    return low;
}

}  // namespace

// Encodes the ascending parameter indices `indices` [size], chunk by chunk. Returns the number of bytes written, or -1
// if the indices are invalid or do not fit the buffer. `scratch` must hold one chunk's positions.
int64_t encode_positions(const int64_t* indices, int64_t size, int64_t num_coordinates, const EncodedChunks& encoded,
                         uint16_t* scratch) {
    if (!is_ascending(indices, size, num_coordinates)) return -1;
    const ChunkTable chunks{num_coordinates, encoded.forms, encoded.num_sent, encoded.num_bytes};
    int64_t num_written = 0;
    const int64_t* const end = indices + size;
    for (int64_t chunk = 0; chunk < chunks.num_chunks(); ++chunk) {
        const int64_t count = count_below(indices, end - indices, (chunk + 1) * kChunkSize);
        for (int64_t i = 0; i < count; ++i) scratch[i] = static_cast<uint16_t>(indices[i]);  // modulo the chunk size
        const Encoding best = choose_encoding(scratch, count, chunks.size(chunk));
        const int64_t num_bytes = bits_to_bytes(best.num_bits);
        if (num_written + num_bytes > encoded.capacity) return -1;
        write_chunk(best.form, scratch, count, encoded.positions + num_written, num_bytes);
        encoded.forms[chunk] = static_cast<uint8_t>(best.form);
        encoded.num_sent[chunk] = count;
        encoded.num_bytes[chunk] = num_bytes;
        indices += count;
        num_written += num_bytes;
    }
    return num_written;
}

// ---- decode ---------------------------------------------------------------------------------------------------------

namespace {

// Reads a chunk's bytes as a bit stream. Bits past the end read as zero.
struct BitReader {
    const uint8_t* data;
    int64_t num_bytes;

    uint64_t word_at(int64_t byte) const {
        uint64_t word = 0;
        const int64_t left = num_bytes - byte;
        if (left >= 8)
            std::memcpy(&word, data + byte, 8);
        else if (left > 0)
            std::memcpy(&word, data + byte, static_cast<size_t>(left));
        return word;
    }
    // Returns the 64 bits that start at `byte`, with the bits before offset `from` cleared.
    uint64_t word_from(int64_t byte, int64_t from) const {
        const int64_t num_skipped = from - 8 * byte;
        return word_at(byte) & (num_skipped > 0 ? ~uint64_t{0} << num_skipped : ~uint64_t{0});
    }
};

static int64_t count_ones(const BitReader& reader, int64_t from) {
    int64_t count = 0;
    for (int64_t byte = from / 8; byte < reader.num_bytes; byte += 8)
        count += __builtin_popcountll(reader.word_from(byte, from));
    return count;
}

// Writes first_bit + i for each set bit i of `word`, and returns the number of set bits. It may write up to 64 entries;
// those past the returned number are garbage.
INLINE int64_t find_in_word(uint64_t word, int first_bit, uint16_t* out) {
    int64_t done = 0;
#if defined(__AVX512F__)
    const __m512i lanes = _mm512_set_epi32(15, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0);
#pragma GCC unroll 4
    for (int part = 0; part < 64; part += 16) {
        const unsigned mask16 = word >> part & 0xffff;
        const __m512i bits = _mm512_add_epi32(lanes, _mm512_set1_epi32(first_bit + part));
        const __m512i found = _mm512_maskz_compress_epi32(static_cast<__mmask16>(mask16), bits);
        _mm256_storeu_si256(reinterpret_cast<__m256i*>(out + done), _mm512_cvtepi32_epi16(found));
        done += __builtin_popcount(mask16);
    }
#else
    // `word &= word - 1` clears the lowest set bit. Setting bit 63 keeps ctz defined once no bit is left.
    const int64_t num = __builtin_popcountll(word);
    for (; done < num; done += 8)
#pragma GCC unroll 8
        for (int i = 0; i < 8; ++i, word &= word - 1)
            out[done + i] = static_cast<uint16_t>(first_bit + __builtin_ctzll(word | uint64_t{1} << 63));
    done = num;
#endif
    return done;
}

// Writes the offsets, relative to bit `from`, of the next `count` set bits.
static void find_ones(const BitReader& reader, int64_t from, int64_t count, uint16_t* out) {
    int64_t done = 0;
    for (int64_t byte = from / 8; done < count; byte += 8) {
        uint64_t word = reader.word_from(byte, from);
        const int first_bit = static_cast<int>(8 * byte - from);
        if (done + 64 <= count) {
            done += find_in_word(word, first_bit, out + done);
            continue;
        }
        for (; word; word &= word - 1) out[done++] = static_cast<uint16_t>(first_bit + __builtin_ctzll(word));
    }
}

// Low parts and positions are packed as four 16-bit fields per 64-bit word. Multiplying a number by kFieldOnes copies
// it into all four. The helpers below accept one word or a vector of words.
constexpr uint64_t kFieldOnes = 0x0001000100010001;

// Widens the four lowest k-bit fields of x to 16 bits each. Requires k <= 8.
template <class Word>
INLINE Word spread_fields(Word x, int k) {
    const uint64_t one = (uint64_t{1} << k) - 1;
    const uint64_t two = (uint64_t{1} << 2 * k) - 1;
    x = (x & two) | (x << (32 - 2 * k) & two << 32);
    return (x & (one | one << 32)) | (x << (16 - k) & (one << 16 | one << 48));
}

// Returns the inclusive prefix sums of the four fields.
template <class Word>
INLINE Word prefix_sums(Word x) {
    x += x << 16;
    return x + (x << 32);
}

// On entry, `ends` holds the bit offsets at which the unary parts end. Replaces these offsets with positions.
//
// Position number i is i plus the sum of the gaps 0..i. `indices` holds i, and `low` holds the sum of those gaps' low
// parts. The sum of their high parts is the number of zeros before the i-th end, which is ends[i] - i.
template <class Word>
INLINE void convert_to_positions(uint16_t* ends, Word indices, int k, Word low) {
    Word x;
    std::memcpy(&x, ends, sizeof x);
    x = ((x - indices) << k) + indices + low;
    std::memcpy(ends, &x, sizeof x);
}

// Converts the end offsets of the unary parts in `out` to positions. Returns the last position. If that is outside the
// chunk, positions may have overflowed 16 bits, so `out` is undefined.
//
// The three loops do the same for 32, 4 and 1 positions at a time. Read the last one first.
static int64_t add_low_parts(const BitReader& reader, int k, int64_t count, uint16_t* out) {
    constexpr uint64_t kFieldIndices = 0x0003000200010000;  // the fields 0, 1, 2, 3
    const int64_t high = (int64_t{out[count - 1]} - (count - 1)) << k;
    int64_t i = 0;
    uint64_t low = 0;  // running total of the low parts
#if defined(__AVX2__)
    typedef uint64_t Words __attribute__((vector_size(64)));
    const Words zero{}, lane{0, 1, 2, 3, 4, 5, 6, 7}, one_lane_up{0, 8, 9, 10, 11, 12, 13, 14};
    for (; k <= 8 && i + 32 <= count; i += 32) {  // 4 words of 8 fields; 8 fields take k bytes
        const int64_t byte = i / 8 * k;
        const uint64_t words[] = {reader.word_at(byte), reader.word_at(byte + k), reader.word_at(byte + 2 * k),
                                  reader.word_at(byte + 3 * k)};
        const Words pairs{words[0], words[0], words[1], words[1], words[2], words[2], words[3], words[3]};
        const Words parts = prefix_sums(spread_fields(pairs >> (lane & 1) * static_cast<uint64_t>(4 * k), k));
        Words running_total = parts >> 48;  // the total of each lane, then a prefix sum over the lanes
        running_total += shuffle(zero, running_total, one_lane_up);
        running_total += shuffle(zero, running_total, Words{0, 0, 8, 9, 10, 11, 12, 13});
        running_total += shuffle(zero, running_total, Words{0, 0, 0, 0, 8, 9, 10, 11});
        Words before = shuffle(zero, running_total, one_lane_up) + low;
        before += before << 16;
        before += before << 32;
        const Words indices = (lane * 4 + static_cast<uint64_t>(i)) * kFieldOnes + kFieldIndices;
        convert_to_positions<Words>(out + i, indices, k, parts + before);
        low += running_total[7];
    }
#endif
    for (; k <= 8 && i + 4 <= count; i += 4) {
        const uint64_t parts = prefix_sums(spread_fields(reader.word_at(i * k / 8) >> (i * k % 8), k));
        convert_to_positions<uint64_t>(out + i, static_cast<uint64_t>(i) * kFieldOnes + kFieldIndices, k,
                                       parts + low * kFieldOnes);
        low += parts >> 48;
    }
    for (; i < count; ++i) {
        low += reader.word_at(i * k / 8) >> (i * k % 8) & ((uint64_t{1} << k) - 1);
        out[i] = static_cast<uint16_t>(((out[i] - i) << k) + i + static_cast<int64_t>(low));
    }
    return high + static_cast<int64_t>(low) + count - 1;
}

// Decodes the `count` positions of a chunk of `size` parameters from untrusted bytes. Returns what is wrong with them,
// or kNone. *Canonical* means that they are the shortest encoding.
static Defect decode_chunk(int form, const BitReader& reader, int64_t count, int64_t size, uint16_t* out) {
    if (form == kFull && count != size) return {Defect::kPositionCount, size};
    if (count == size) return {form == kFull && !reader.num_bytes ? Defect::kNone : Defect::kNotCanonical};
    if (reader.num_bytes > bits_to_bytes(size)) return {Defect::kNotCanonical};
    const int k = form == kBitmap ? 0 : form - kRice;
    const int64_t from = count * k;
    const int64_t num_found = count_ones(reader, from);  // 0 if the low parts alone are longer than the bytes
    if (num_found != count) return {Defect::kPositionCount, num_found};
    find_ones(reader, from, count, out);
    const int64_t num_bits = form == kBitmap ? size : count ? from + out[count - 1] + 1 : 0;
    const int64_t last = count ? add_low_parts(reader, k, count, out) : -1;
    if (last >= size) return {Defect::kPositionRange, last};
    const Encoding best = choose_encoding(out, count, size);
    const bool canonical =
        best.form == form && best.num_bits == num_bits && bits_to_bytes(num_bits) == reader.num_bytes;
    return {canonical ? Defect::kNone : Defect::kNotCanonical};
}

}  // namespace

// Validates each chunk's *section* of a delta: its 4-bit value codes, its encoded positions and its scale bytes. Writes
// the positions of the chunks that do not send every value, and returns the first defect.
Defect decode_sections(const ChunkTable& chunks, const uint8_t* sections, uint16_t* positions) {
    for (int64_t chunk = 0; chunk < chunks.num_chunks(); ++chunk) {
        const Section section = chunks.section(chunk);
        const uint8_t* const scales = sections + section.code_bytes() + section.position_bytes;
        const int padding = section.num_sent % 2 ? sections[section.num_sent / 2] >> 4 : 0;
        if (padding) return {Defect::kCodePadding, padding, chunk};
        for (int64_t group = 0; group < section.num_groups(); ++group)
            if (scales[group] >= kNumScales) return {Defect::kScale, scales[group], chunk};
        const BitReader reader{sections + section.code_bytes(), section.position_bytes};
        const Defect defect =
            decode_chunk(chunks.forms[chunk], reader, section.num_sent, chunks.size(chunk), positions);
        if (defect.kind != Defect::kNone) return {defect.kind, defect.found, chunk};
        if (section.num_sent != chunks.size(chunk)) positions += section.num_sent;
        sections += section.num_bytes();
    }
    return {Defect::kNone};
}

}  // namespace spikemesh::ISA
