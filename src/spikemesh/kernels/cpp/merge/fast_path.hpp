// Fast path of `combine`, which merges checkpoint tensors elementwise and rounds each exact result only once. It covers
// float32, bfloat16 and float16, and all merge methods except MAX_MAGNITUDE. combine.cpp calls `combine_fast`, at the
// end of this file.
//
// combine.hpp explains the weights, the base and the active inputs.
//
// The inputs usually have similar magnitudes at a coordinate, so their sum is exact in a double. The fast path tests
// this by comparing their exponents, for one SIMD vector of coordinates at a time. It stops at the first vector that
// fails the test or contains a tiny, huge or non-finite value. The general path in combine.cpp then takes over.
//
// A comparison of vectors gives a mask, which is -1 in each lane (element) where it is true and 0 elsewhere.
// Subtracting a mask therefore counts. A cast between vector types keeps the bits.
#pragma once
#include <cstring>

#include "combine.hpp"
#include "convert.hpp"
#include "methods.hpp"

namespace spikemesh::ISA {
namespace {

// A Wide vector has as many lanes as a register has floats. Doubles, Floats, Longs (int64) and Words (uint64) come from
// convert.hpp, and have half as many.
constexpr int kWideFloats = kRegisterBytes / 4;
typedef float WideFloats __attribute__((vector_size(kRegisterBytes)));
typedef int32_t WideInts __attribute__((vector_size(kRegisterBytes)));  // also used as masks
typedef uint32_t WideBits __attribute__((vector_size(kRegisterBytes)));
typedef uint16_t WideShorts __attribute__((vector_size(kRegisterBytes / 2)));
typedef double WideDoubles __attribute__((vector_size(2 * kRegisterBytes)));

INLINE WideFloats magnitude(WideFloats x) { return (WideFloats)((WideBits)x & 0x7fffffff); }

// ---- conversions ----------------------------------------------------------------------------------------------------

// Reads the elements from `index` on. A bfloat16 is the upper 16 bits of a float32.
template <int dtype>
INLINE WideFloats read_floats(const uint8_t* data, int64_t index) {
    if constexpr (dtype == F32) return load<WideFloats>(data + 4 * index);
    const WideShorts raw = load<WideShorts>(data + 2 * index);
#if defined(__AVX512F__)
    if constexpr (dtype == F16) return (WideFloats)_mm512_cvtph_ps((__m256i)raw);
    return (WideFloats)((WideBits)_mm512_cvtepu16_epi32((__m256i)raw) << 16);
#elif defined(__AVX2__)
    if constexpr (dtype == F16) return (WideFloats)_mm256_cvtph_ps((__m128i)raw);
    return (WideFloats)((WideBits)_mm256_cvtepu16_epi32((__m128i)raw) << 16);
#else
    const WideBits bits = __builtin_convertvector(raw, WideBits);
    return dtype == F16 ? decode_f16<WideFloats>(bits) : (WideFloats)(bits << 16);
#endif
}

// Rounds to a 16-bit dtype, ties to even. x must be within the dtype's range.
//
// To drop n bits in this way, add 2^(n-1) - 1 and the lowest bit that is kept, and then shift. n is 16 for bfloat16,
// and 13 for float16, which keeps 10 of the 23 mantissa bits.
template <int dtype>
INLINE WideShorts to_shorts(WideFloats x) {
    const WideBits bits = (WideBits)x;
    if constexpr (dtype == BF16) return __builtin_convertvector((bits + 0x7fff + (bits >> 16 & 1)) >> 16, WideShorts);
#if defined(__AVX512F__)
    return (WideShorts)_mm512_cvtps_ph((__m512)x, _MM_FROUND_TO_NEAREST_INT);
#elif defined(__AVX2__)
    return (WideShorts)_mm256_cvtps_ph((__m256)x, _MM_FROUND_TO_NEAREST_INT);
#else
    // Subtracting 112 from the exponent field changes its bias from 127 (float32) to 15 (float16).
    const WideBits normal = ((WideBits)magnitude(x) - (112 << 23) + 0xfff + (bits >> 13 & 1)) >> 13;
    // Below 2^-14, a float16 is a multiple of 2^-24. So are the floats just above 0.5, so adding 0.5 does the rounding
    // and leaves the multiple in the low bits.
    const WideBits subnormal = (WideBits)(magnitude(x) + 0.5f) & 0x7ff;
    return __builtin_convertvector((magnitude(x) < 0x1p-14f ? subnormal : normal) | bits >> 31 << 15, WideShorts);
#endif
}

template <int dtype>
INLINE void write_floats(WideFloats x, uint8_t* out, int64_t index) {
    if constexpr (dtype == F32) {
        std::memcpy(out + 4 * index, &x, sizeof x);
    } else {
        const WideShorts raw = to_shorts<dtype>(x);
        std::memcpy(out + 2 * index, &raw, sizeof raw);
    }
}

// Two registers of doubles. With a single double-width vector, the compiler would keep running sums on the stack.
struct DoublePair {
    Doubles low, high;
};

INLINE DoublePair widen(WideFloats x) {
    const WideDoubles wide = __builtin_convertvector(x, WideDoubles);
    DoublePair both;
    std::memcpy(&both, &wide, sizeof both);
    return both;
}

// Converts each half separately, because GCC 12 crashes on 16 integers at once in unoptimized builds.
INLINE DoublePair widen(WideInts x) {
    typedef int32_t Half __attribute__((vector_size(kRegisterBytes / 2)));
    Half halves[2];
    std::memcpy(halves, &x, sizeof x);
    return {__builtin_convertvector(halves[0], Doubles), __builtin_convertvector(halves[1], Doubles)};
}

INLINE WideFloats narrow(Doubles low, Doubles high) {
    const Floats first = __builtin_convertvector(low, Floats);
    const Floats second = __builtin_convertvector(high, Floats);
#if defined(__AVX512F__)
    return (WideFloats)_mm512_insertf32x8(_mm512_castps256_ps512((__m256)first), (__m256)second, 1);
#elif defined(__AVX2__)
    return (WideFloats)_mm256_set_m128((__m128)second, (__m128)first);
#else
    return WideFloats{first[0], first[1], second[0], second[1]};
#endif
}

// Rounds x from 53 to 24 bits, setting the last bit if any of the 29 dropped bits was set (round to odd). Rounding the
// result to a narrower dtype then gives the same value as rounding x directly.
INLINE Doubles to_odd_float(Doubles x) {
    constexpr uint64_t kDroppedBits = (uint64_t{1} << 29) - 1;
    return (Doubles)(((Words)x | (((Words)x & kDroppedBits) + kDroppedBits)) & ~kDroppedBits);
}

// ---- the two strategies ---------------------------------------------------------------------------------------------

// What a strategy, MeanOfPair or WeightedSum, returns for the vector of coordinates that starts at `index`.
struct FastResult {
    WideFloats value;  // rounds to the output dtype like the exact result, unless `needs_fallback` is set
    WideInts active, needs_fallback;  // masks: some input is active; the general path must merge this lane
};

// The mean of two equally weighted inputs that already have the output dtype, computed in float32.
//
// The result is correctly rounded for two reasons. Halving is exact unless the sum is tiny, and tiny sums are left to
// the general path. For 16-bit dtypes, float32 has more than twice the dtype's precision, so rounding the sum to
// float32 first does not change the final rounding (Figueroa 1995).
template <int dtype>
struct MeanOfPair {
    const uint8_t *first, *second;
    WideInts use_all_inputs;  // a mask, true for MEAN and false for ACTIVE_MEAN

    explicit MeanOfPair(const CombineJob& job)
        : first(job.inputs[0]), second(job.inputs[1]), use_all_inputs(WideInts{} - (job.method == MEAN)) {}

    INLINE_MEMBER FastResult operator()(int64_t index, WideFloats base) const {
        const WideFloats a = read_floats<dtype>(first, index);
        const WideFloats b = read_floats<dtype>(second, index);
        const WideInts a_active = a != base;
        const WideInts b_active = b != base;
        // Replace an inactive input with the other one.
        const WideFloats sum = ((a_active | use_all_inputs) < 0 ? a : b) + ((b_active | use_all_inputs) < 0 ? b : a);
        return {sum * 0.5f, a_active | b_active, (magnitude(sum) < 0x1p-124f) & (sum != 0.0f)};
    }
};

// A weighted sum of any inputs, computed in doubles. With values x, weights w and base b, the methods are:
//
//     MEAN           sum(w * x) / sum(w)
//     SUM            b + sum(w * (x - b)) / divisor = (sum(w * x) + (divisor - sum(w)) * b) / divisor
//     ACTIVE_MEAN    the mean of the active inputs
//     TRIMMED_MEAN   the mean of the active inputs, without the lowest and the highest quarter
//     SIGN_ELECT     the mean of the inputs where x - b has the sign of the vote, sum(w * x) - sum(w) * b
//
// The sum is exact if every partial sum fits in a double's 53 bits. Every term is a multiple of u, the unit in the last
// place of the smallest nonzero value. No partial sum exceeds M, the largest value times the total weight. The sum is
// therefore exact if M <= 2^53 * u. The quotient is rounded twice, to a double and to the output dtype. That is
// harmless for a divisor of at most 28 bits (vector_methods.hpp has the proof).
template <int dtype, int out_dtype>
struct WeightedSum {
    // The bits of the float 2^-74. Larger inputs have u >= 2^-97, and a divisor is at most 2^28. A nonzero quotient is
    // then at least 2^-125, so it is a normal float32 with all 24 bits.
    static constexpr int kTiny = (127 - 74) << 23;
    static constexpr int kFinite = 0x7f7fffff;  // the bits of the largest float

    const CombineJob job;
    double weights[kMaxInputs], divisor;
    double base_weight;  // the factor of b in the numerator of SUM or in the vote of SIGN_ELECT, and otherwise 0
    int32_t max_spread;  // the sum is exact if the bit patterns of the magnitudes differ by at most this much

    explicit WeightedSum(const CombineJob& source_job) : job(source_job) {
        int64_t total = 0;
        for (int i = 0; i < job.num_inputs; ++i) {
            total += job.weights[i];
            weights[i] = static_cast<double>(job.weights[i]);
        }
        const int64_t denominator = job.method == SUM ? job.divisor : total;
        const int64_t base_term = !job.base ? 0 : job.method == SIGN_ELECT ? -total : denominator - total;
        const int weight_bits = 64 - __builtin_clzll(static_cast<uint64_t>(total + max(base_term, -base_term)));
        base_weight = static_cast<double>(base_term);
        divisor = static_cast<double>(denominator);
        // Of the 53 bits, a value takes `precision` and the weights take `weight_bits`. The exponents may differ by the
        // rest. A float's exponent field starts at bit 23.
        max_spread = (53 - get_format(dtype).precision - weight_bits) * (1 << 23);
    }

    INLINE_MEMBER FastResult operator()(int64_t index, WideFloats base) const {
        switch (job.method) {
            case ACTIVE_MEAN: return weighted_sum<true>(index, base, [&](int, WideFloats x) { return x != base; });
            case SIGN_ELECT: return sign_elect(index, base);
            case TRIMMED_MEAN: return trimmed_mean(index, base);
            default: return weighted_sum<false>(index, base, [](int, WideFloats) { return ~WideInts{}; });
        }
    }

    INLINE_MEMBER FastResult sign_elect(int64_t index, WideFloats base) const {
        DoublePair votes{};
        add(votes, base_weight, base);
        for (int i = 0; i < job.num_inputs; ++i) add(votes, weights[i], input(i, index));
        const WideFloats side = narrow(votes.low, votes.high);
        const WideInts up = side > 0.0f;
        const WideInts down = side < 0.0f;
        return weighted_sum<true>(index, base,
                                  [&](int, WideFloats x) { return (up & (x > base)) | (down & (x < base)); });
    }

    // An input's rank is the number of active inputs below it. Equal values are ordered by weight, so the order of the
    // inputs does not matter. The ranks in [first, end) are kept.
    INLINE_MEMBER FastResult trimmed_mean(int64_t index, WideFloats base) const {
        WideInts num_active{}, ranks[kMaxInputs];
        for (int i = 0; i < job.num_inputs; ++i) {
            const WideFloats x = input(i, index);
            WideInts rank{};
            for (int j = 0; j < i; ++j) {
                const WideFloats other = input(j, index);
                const WideInts is_above = job.weights[i] < job.weights[j] ? x > other : x >= other;
                rank -= is_above & (other != base);
                ranks[j] -= ~is_above & (x != base);
            }
            ranks[i] = rank;
            num_active -= x != base;
        }
        const WideInts first = (num_active >> 2) - (num_active == 3);  // a quarter, but 1 if 3 are active
        const WideInts end = num_active - first;
        return weighted_sum<true>(
            index, base, [&](int i, WideFloats x) { return (x != base) & (ranks[i] >= first) & (ranks[i] < end); });
    }

    // Sums the chosen inputs. With `is_mean_of_chosen`, it divides the sum by their total weight. Otherwise, it adds
    // base_weight * base and divides by `divisor`.
    template <bool is_mean_of_chosen, class Choice>
    // Sums the inputs in the lanes where the mask is_chosen(i, x) is true. With `is_mean_of_chosen`, it divides the sum
    // by their total weight, and returns the base if none is chosen. Otherwise, it adds base_weight * base and divides
    // by `divisor`.
    INLINE_MEMBER FastResult weighted_sum(int64_t index, WideFloats base, Choice is_chosen) const {
        WideBits max_bits = (WideBits)magnitude(base);
        WideBits min_bits_less_1 = max_bits - 1;  // zero wraps around, so it is never the minimum
        WideInts active{}, total{};
        DoublePair sum{};
        if (!is_mean_of_chosen) add(sum, base_weight, base);
        for (int i = 0; i < job.num_inputs; ++i) {
            const WideFloats x = input(i, index);
            const WideInts chosen = is_chosen(i, x);
            max_bits = max(max_bits, (WideBits)magnitude(x));
            min_bits_less_1 = min(min_bits_less_1, (WideBits)magnitude(x) - 1);
            active |= x != base;
            total += chosen & static_cast<int32_t>(job.weights[i]);
            add(sum, weights[i], (WideFloats)((WideInts)x & chosen));
        }
        const DoublePair denominator = is_mean_of_chosen ? widen(total) : DoublePair{splat(divisor), splat(divisor)};
        const Doubles low = sum.low / denominator.low;
        const Doubles high = sum.high / denominator.high;
        const WideFloats value = out_dtype == F32 ? narrow(low, high) : narrow(to_odd_float(low), to_odd_float(high));
        const WideInts needs_fallback = ((WideInts)(max_bits - min_bits_less_1) > max_spread) |
                                        (min_bits_less_1 < kTiny) | ((WideInts)max_bits > kFinite);
        return {is_mean_of_chosen ? (total == 0 ? base : value) : value, active, needs_fallback};
    }

    INLINE_MEMBER WideFloats input(int i, int64_t index) const { return read_floats<dtype>(job.inputs[i], index); }

    INLINE void add(DoublePair& sum, double weight, WideFloats x) {
        const DoublePair wide = widen(x);
        sum.low += weight * wide.low;
        sum.high += weight * wide.high;
    }
};

// ---- main loop ------------------------------------------------------------------------------------------------------

// Runs a strategy from `index` on, writes its results and adds to `stats`. Returns the first index that it did not
// merge.
template <int dtype, int out_dtype, class Strategy>
static int64_t combine_with(const CombineJob& job, int64_t index, CombineStats& stats) {
    const Strategy strategy(job);
    const uint8_t* const base_data = job.base;
    uint8_t* const out = job.out;
    const float largest = static_cast<float>(get_format(out_dtype).largest);
    // Keeps the 32-bit lane counters from overflowing.
    const int64_t last = min(job.size, index + INT32_MAX) - kWideFloats;
    WideInts active{}, nonzero{}, underflowed{};
    for (; index <= last; index += kWideFloats) {
        const WideFloats base = base_data ? read_floats<dtype>(base_data, index) : WideFloats{};
        const FastResult result = strategy(index, base);
        const WideFloats abs_value = magnitude(result.value);
        WideInts needs_fallback = result.needs_fallback | ~(abs_value <= largest);
        if (base_data) needs_fallback |= ~(magnitude(base) <= largest);
        if (any((Longs)needs_fallback)) break;
        // float16 rounds magnitudes up to 2^-25 to zero. The strategies leave tiny results of the other dtypes to the
        // general path.
        const WideInts is_nonzero = abs_value > (out_dtype == F16 ? 0x1p-25f : 0.0f);
        write_floats<out_dtype>((WideFloats)((WideInts)result.value & is_nonzero), out, index);  // writes -0 as +0
        active -= result.active;
        nonzero -= is_nonzero;
        if (out_dtype == F16) underflowed -= ~is_nonzero & (abs_value != 0.0f);
    }
    for (int l = 0; l < kWideFloats; ++l) {
        stats.active += active[l];
        stats.nonzero += nonzero[l];
        stats.underflowed += underflowed[l];
    }
    return index;
}

// Merges coordinates from `index` onward while the fast path applies, and returns the index at which it stopped.
// Returns at once for an unsupported method or dtype, or if the job has a `mask` that forces inputs to be active.
template <int dtype>
static int64_t combine_fast(const CombineJob& job, int64_t index, CombineStats& stats) {
    if constexpr (dtype == F32 || dtype == BF16 || dtype == F16) {
        const bool is_mean = job.method == ACTIVE_MEAN || job.method == MEAN;
        const bool is_supported =
            is_mean || job.method == SUM || job.method == SIGN_ELECT || job.method == TRIMMED_MEAN;
        if (job.mask || !is_supported) return index;
        if (is_mean && job.num_inputs == 2 && job.weights[0] == job.weights[1] && job.out_dtype == dtype)
            return combine_with<dtype, dtype, MeanOfPair<dtype>>(job, index, stats);
        switch (job.out_dtype) {
            case F32: return combine_with<dtype, F32, WeightedSum<dtype, F32>>(job, index, stats);
            case BF16: return combine_with<dtype, BF16, WeightedSum<dtype, BF16>>(job, index, stats);
            case F16: return combine_with<dtype, F16, WeightedSum<dtype, F16>>(job, index, stats);
        }
    }
    return index;
}

}  // namespace
}  // namespace spikemesh::ISA
