// Exact top-k selection by magnitude, without sorting. A worker uses it to choose the `num_sent` largest weight changes
// for its delta. Start with `select_largest`, near the end.
//
// Non-negative floats sort in the same order as their bit patterns, so the code clears the sign bit and compares 31-bit
// integers. A sample of the values gives two bounds that probably enclose the k-th largest magnitude. One pass collects
// the few values between the bounds, and a radix select finds the k-th largest magnitude among them. If the bounds turn
// out to be wrong, the pass is repeated and collects all values.
#include "delta.hpp"

#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

constexpr uint32_t kInfinity = 0x7f800000;
constexpr int64_t kSampleSize = 1 << 12;  // approximate

static uint32_t magnitude(float x) {
    uint32_t bits;
    std::memcpy(&bits, &x, sizeof bits);
    return bits & 0x7fffffff;
}

#if !defined(__AVX512F__)
constexpr int kVecSize = kRegisterBytes / 4;
typedef int32_t Ints __attribute__((vector_size(kRegisterBytes)));

INLINE Ints magnitudes(const float* values) {
    Ints bits;
    std::memcpy(&bits, values, sizeof bits);
    return bits & 0x7fffffff;
}

// Packs a comparison's result, which is -1 in the lanes where it is true and 0 elsewhere, into one bit per lane.
INLINE unsigned to_bitmask(Ints mask) {
#if defined(__AVX2__)
    return static_cast<unsigned>(_mm256_movemask_ps((__m256)mask));
#elif defined(__SSE2__)
    return static_cast<unsigned>(_mm_movemask_ps((__m128)mask));
#else
    unsigned word = 0;
    for (int l = 0; l < kVecSize; ++l) word |= static_cast<unsigned>(mask[l] & 1 << l);
    return word;
#endif
}
#endif

// Returns the `rank`-th largest value (counting from 1), using radix digits of 11, 10 and 10 bits. That value can occur
// several times, so `rank` is overwritten with how many of its copies are among the `rank` largest values. For example,
// {9, 5, 5, 5} with rank 3 returns 5 and sets `rank` to 2.
static uint32_t radix_select(const uint32_t* candidates, int64_t size, int64_t& rank) {
    uint32_t value = 0;
    for (int shift = 20; shift >= 0; shift -= 10) {
        uint32_t histogram[2048] = {};
        const int bits = shift == 20 ? 11 : 10;
        const uint32_t mask = (1u << bits) - 1;
        for (int64_t i = 0; i < size; ++i)
            if (uint64_t{candidates[i]} >> (shift + bits) == value) ++histogram[candidates[i] >> shift & mask];
        uint32_t digit = mask;
        for (; digit && histogram[digit] < rank; --digit) rank -= histogram[digit];
        value = value << bits | digit;
    }
    return value;
}

struct Bounds {
    uint32_t low, high;  // both inclusive
};

// Estimates bounds for the `rank`-th largest magnitude from a sample. It finds the corresponding rank in the sample.
// The bounds are the sample values a margin above and below that rank. The margin is about 2% of the sample size, which
// is at least three times the sampling error of the rank.
static Bounds estimate_bounds(const float* values, int64_t size, int64_t rank) {
    const int64_t step = max<int64_t>(1, size / kSampleSize);
    uint32_t sample[2 * kSampleSize];
    int64_t num = 0;
    for (int64_t i = 0; i < size; i += step) sample[num++] = magnitude(values[i]);
    const int64_t last = num - 1;
    const int64_t margin = last / 50 + 8;
    const int64_t middle = 1 + (rank - 1) * last / size;  // the corresponding rank in the sample
    const auto value_at_rank = [&](int64_t sample_rank) { return radix_select(sample, num, sample_rank); };
    return {middle + margin <= last ? value_at_rank(middle + margin) : 0,
            middle - margin > 1 ? value_at_rank(middle - margin) : kInfinity - 1};
}

struct Counts {
    int64_t above = 0;    // values above the upper bound
    int64_t between = 0;  // values within the bounds, which are stored in `candidates`
    bool finite = true;
};

// Copies the magnitudes within the bounds to `candidates`, and counts those above. The last loop is the plain version
// of the two vector loops.
static Counts collect_candidates(const float* values, int64_t size, Bounds bounds, uint32_t* candidates) {
    Counts counts;
    uint32_t largest = 0;
    int64_t i = 0;
    uint32_t* out = candidates;
#if defined(__AVX512F__)
    const __m512i low = _mm512_set1_epi32(static_cast<int>(bounds.low));
    const __m512i high = _mm512_set1_epi32(static_cast<int>(bounds.high));
    __m512i lane_max = _mm512_setzero_si512();
    for (; i + 16 <= size; i += 16) {
        const __m512i bits = _mm512_and_si512(_mm512_loadu_si512(values + i), _mm512_set1_epi32(0x7fffffff));
        const __mmask16 above = _mm512_cmpgt_epi32_mask(bits, high);
        const __mmask16 between = _mm512_cmpge_epi32_mask(bits, low) & ~above;
        lane_max = _mm512_max_epi32(lane_max, bits);
        _mm512_storeu_si512(out, _mm512_maskz_compress_epi32(between, bits));
        out += __builtin_popcount(between);
        counts.above += __builtin_popcount(above);
    }
    largest = static_cast<uint32_t>(_mm512_reduce_max_epi32(lane_max));
#else
    const Ints low = Ints{} + static_cast<int32_t>(bounds.low);
    const Ints high = Ints{} + static_cast<int32_t>(bounds.high);
    Ints lane_max{}, above{};
    for (; i + kVecSize <= size; i += kVecSize) {
        const Ints bits = magnitudes(values + i);
        above -= bits > high;  // true is -1
        lane_max = bits > lane_max ? bits : lane_max;
        for (unsigned between = to_bitmask((bits >= low) & (bits <= high)); between; between &= between - 1)
            *out++ = magnitude(values[i + __builtin_ctz(between)]);
    }
    for (int l = 0; l < kVecSize; ++l) {
        counts.above += above[l];  // there are fewer than 2**32 values
        largest = max(largest, static_cast<uint32_t>(lane_max[l]));
    }
#endif
    for (; i < size; ++i) {
        const uint32_t bits = magnitude(values[i]);
        *out = bits;
        out += bits >= bounds.low && bits <= bounds.high;
        counts.above += bits > bounds.high;
        largest = max(largest, bits);
    }
    counts.between = out - candidates;
    counts.finite = largest < kInfinity;
    return counts;
}

// Writes the indices of all magnitudes above the threshold, and of the first `num_equal` magnitudes that equal the
// threshold. In the bit masks, x & -x is the lowest set bit, and x &= x - 1 clears it.
static void write_selected(const float* values, int64_t size, uint32_t threshold, int64_t num_equal, int64_t num_sent,
                           int64_t* indices) {
    int64_t done = 0;
    int64_t i = 0;
#if defined(__AVX512F__)
    const __m512i lanes = _mm512_set_epi64(7, 6, 5, 4, 3, 2, 1, 0);
    const __m512i limit = _mm512_set1_epi32(static_cast<int>(threshold));
    for (; i + 16 <= size && done + 16 <= num_sent; i += 16) {
        const __m512i bits = _mm512_and_si512(_mm512_loadu_si512(values + i), _mm512_set1_epi32(0x7fffffff));
        unsigned chosen = _mm512_cmpgt_epi32_mask(bits, limit);
        for (unsigned equal = _mm512_cmpeq_epi32_mask(bits, limit); equal && num_equal; equal &= equal - 1, --num_equal)
            chosen |= equal & -equal;
        for (int half = 0; half < 2; ++half, chosen >>= 8) {  // stores 8 indices, then advances past the chosen ones
            const __m512i positions = _mm512_add_epi64(lanes, _mm512_set1_epi64(i + 8 * half));
            _mm512_storeu_si512(indices + done, _mm512_maskz_compress_epi64(static_cast<__mmask8>(chosen), positions));
            done += __builtin_popcount(chosen & 0xff);
        }
    }
#else
    const Ints limit = Ints{} + static_cast<int32_t>(threshold);
    for (; i + kVecSize <= size && done + kVecSize <= num_sent; i += kVecSize) {
        const Ints bits = magnitudes(values + i);
        unsigned chosen = to_bitmask(bits > limit);
        for (unsigned equal = to_bitmask(bits == limit); equal && num_equal; equal &= equal - 1, --num_equal)
            chosen |= equal & -equal;
        for (; chosen; chosen &= chosen - 1) indices[done++] = i + __builtin_ctz(chosen);
    }
#endif
    for (; i < size && done < num_sent; ++i) {
        const uint32_t bits = magnitude(values[i]);
        const bool equal = bits == threshold && num_equal > 0;
        indices[done] = i;
        done += bits > threshold || equal;
        num_equal -= equal;
    }
}

}  // namespace

// Writes the ascending indices of the `num_sent` largest magnitudes. Ties go to the lower index. Returns false if a
// value is not finite. `scratch` must hold size + 16 elements, because vector stores write past the last candidate.
bool select_largest(const float* values, int64_t size, int64_t num_sent, int64_t* indices, uint32_t* scratch) {
    Counts counts = collect_candidates(values, size, estimate_bounds(values, size, num_sent), scratch);
    if (!counts.finite) return false;
    if (counts.above >= num_sent || counts.above + counts.between < num_sent)
        counts = collect_candidates(values, size, {0, kInfinity - 1}, scratch);
    int64_t rank = num_sent - counts.above;
    const uint32_t threshold = radix_select(scratch, counts.between, rank);
    write_selected(values, size, threshold, rank, num_sent, indices);
    return true;
}

void count_magnitudes(const float* values, int64_t size, int64_t* histogram) {
    for (int64_t i = 0; i < size; ++i) ++histogram[magnitude(values[i]) >> 16];
}

double sum_squares(const float* values, int64_t size) {
    constexpr int kNumParts = 32;  // The compiler may not reorder one sum, but it can compute several side by side.
    double parts[kNumParts] = {};
    int64_t i = 0;
    for (; i + kNumParts <= size; i += kNumParts)
        for (int part = 0; part < kNumParts; ++part) parts[part] += double{values[i + part]} * values[i + part];
    double total = 0;
    for (; i < size; ++i) total += double{values[i]} * values[i];
    for (const double part : parts) total += part;
    return total;
}

}  // namespace spikemesh::ISA
