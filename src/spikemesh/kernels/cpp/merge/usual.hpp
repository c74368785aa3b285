// What is asked for most: all rules that add, of float32, bfloat16 and float16, a register full of floats at a time.
//
// The values of one coordinate are of about one size, so their sum is exact in a double, and their exponents tell that
// beforehand. At the first register where they do not, or anything is tiny, huge or no number, this stops, and
// combine.cpp goes on. Included by that alone.
#pragma once
#include <cstring>

#include "combine.hpp"
#include "lanes.hpp"

namespace spikemesh::ISA {
namespace {

constexpr int kWideFloats = kRegisterBytes / 4;
typedef float WideFloats __attribute__((vector_size(kRegisterBytes)));
typedef int32_t WideInts __attribute__((vector_size(kRegisterBytes)));  // also masks: all ones is true
typedef uint32_t WideBits __attribute__((vector_size(kRegisterBytes)));
typedef uint16_t WideShorts __attribute__((vector_size(kRegisterBytes / 2)));
typedef double WideDoubles __attribute__((vector_size(2 * kRegisterBytes)));

INLINE WideFloats magnitude(WideFloats x) { return (WideFloats)((WideBits)x & 0x7fffffff); }

// ---- elements as floats, floats as doubles, and back ----------------------------------------------------------------

template <int element>
INLINE WideFloats read_floats(const uint8_t* data, int64_t at) {
    if constexpr (element == F32) return load<WideFloats>(data + 4 * at);
    const WideShorts raw = load<WideShorts>(data + 2 * at);
#if defined(__AVX512F__)
    if constexpr (element == F16) return (WideFloats)_mm512_cvtph_ps((__m256i)raw);
    return (WideFloats)((WideBits)_mm512_cvtepu16_epi32((__m256i)raw) << 16);
#elif defined(__AVX2__)
    if constexpr (element == F16) return (WideFloats)_mm256_cvtph_ps((__m128i)raw);
    return (WideFloats)((WideBits)_mm256_cvtepu16_epi32((__m128i)raw) << 16);
#else
    const WideBits bits = __builtin_convertvector(raw, WideBits);
    return element == F16 ? from_halves<WideFloats>(bits) : (WideFloats)(bits << 16);
#endif
}

// To nearest even, of numbers in the type's range.
template <int element>
INLINE WideShorts to_shorts(WideFloats x) {
    const WideBits bits = (WideBits)x;
    if constexpr (element == BF16) return __builtin_convertvector((bits + 0x7fff + (bits >> 16 & 1)) >> 16, WideShorts);
#if defined(__AVX512F__)
    return (WideShorts)_mm512_cvtps_ph((__m512)x, _MM_FROUND_TO_NEAREST_INT);
#elif defined(__AVX2__)
    return (WideShorts)_mm256_cvtps_ph((__m256)x, _MM_FROUND_TO_NEAREST_INT);
#else
    const WideBits normal = ((WideBits)magnitude(x) - (112 << 23) + 0xfff + (bits >> 13 & 1)) >> 13;
    const WideBits subnormal = (WideBits)(magnitude(x) + 0.5f) & 0x7ff;  // the last place of 0.5 is float16's least
    return __builtin_convertvector((magnitude(x) < 0x1p-14f ? subnormal : normal) | bits >> 31 << 15, WideShorts);
#endif
}

template <int element>
INLINE void write_floats(WideFloats x, uint8_t* out, int64_t at) {
    if constexpr (element == F32) {
        std::memcpy(out + 4 * at, &x, sizeof x);
    } else {
        const WideShorts raw = to_shorts<element>(x);
        std::memcpy(out + 2 * at, &raw, sizeof raw);
    }
}

// Two registers by name: as one vector, a sum of them would live on the stack.
struct Widened {
    Doubles low, high;
};

INLINE Widened widened(WideFloats x) {
    const WideDoubles wide = __builtin_convertvector(x, WideDoubles);
    Widened both;
    std::memcpy(&both, &wide, sizeof both);
    return both;
}

// Half by half: GCC 12 crashes on sixteen integers at once when it does not optimise.
INLINE Widened widened(WideInts x) {
    typedef int32_t Half __attribute__((vector_size(kRegisterBytes / 2)));
    Half halves[2];
    std::memcpy(halves, &x, sizeof x);
    return {__builtin_convertvector(halves[0], Doubles), __builtin_convertvector(halves[1], Doubles)};
}

INLINE WideFloats narrowed(Doubles low, Doubles high) {
    const Floats first = __builtin_convertvector(low, Floats), second = __builtin_convertvector(high, Floats);
#if defined(__AVX512F__)
    return (WideFloats)_mm512_insertf32x8(_mm512_castps256_ps512((__m256)first), (__m256)second, 1);
#elif defined(__AVX2__)
    return (WideFloats)_mm256_set_m128((__m128)second, (__m128)first);
#else
    return WideFloats{first[0], first[1], second[0], second[1]};
#endif
}

// To a float's 24 bits, the last one set if any was lost: a shorter type then rounds it as it would round `x`.
INLINE Doubles to_odd_float(Doubles x) {
    constexpr uint64_t kLost = (uint64_t{1} << 29) - 1;
    return (Doubles)(((Words)x | (((Words)x & kLost) + kLost)) & ~kLost);
}

// ---- two ways to a result -------------------------------------------------------------------------------------------

struct Outcome {
    WideFloats value;  // rounds to the result's type as the exact one does, unless it is doubtful
    WideInts held, doubtful;
};

// Two inputs of equal weight and the result's type, in floats alone. Halving commutes with rounding unless the half is
// too small, and a sum that was rounded to more than twice a type's bits rounds to it correctly (Figueroa 1995).
template <int element>
struct MeanOfPair {
    const uint8_t *first, *second;
    WideInts everywhere;

    explicit MeanOfPair(const Stretch& stretch)
        : first(stretch.inputs[0]), second(stretch.inputs[1]), everywhere(WideInts{} - (stretch.rule == MEAN)) {}

    INLINE_MEMBER Outcome operator()(int64_t at, WideFloats base) const {
        const WideFloats a = read_floats<element>(first, at), b = read_floats<element>(second, at);
        const WideInts in_a = a != base, in_b = b != base;
        // Who does not hold it says what the other one says.
        const WideFloats sum = ((in_a | everywhere) < 0 ? a : b) + ((in_b | everywhere) < 0 ? b : a);
        return {sum * 0.5f, in_a | in_b, (magnitude(sum) < 0x1p-124f) & (sum != 0.0f)};
    }
};

// Any inputs and weights. Every term is a multiple of the last place of the least value, and no sum is beyond the
// largest times all weights; while those are within 53 bits nothing is rounded. The quotient is as in tier 1.
template <int element, int out_element>
struct WeightedSum {
    static constexpr int kTiny = (127 - 74) << 23;  // from 2^-74 on, a last place over any divisor is a normal float
    static constexpr int kFinite = 0x7f7fffff;

    const Stretch stretch;
    double weights[kMaxInputs], divisor;
    double of_base;  // its weight in a sum over all inputs; for an election such that their differences are summed
    int32_t apart;  // how far the bits of two magnitudes may be

    explicit WeightedSum(const Stretch& given) : stretch(given) {
        int64_t total = 0;
        for (int i = 0; i < stretch.num_inputs; ++i) {
            total += stretch.weights[i];
            weights[i] = static_cast<double>(stretch.weights[i]);
        }
        const int64_t by = stretch.rule == SUM ? stretch.divisor : total;
        const int64_t rest = !stretch.base ? 0 : stretch.rule == SIGN_ELECT ? -total : by - total;
        const int weight_bits = 64 - __builtin_clzll(static_cast<uint64_t>(total + larger(rest, -rest)));
        of_base = static_cast<double>(rest), divisor = static_cast<double>(by);
        apart = (53 - format_of(element).precision - weight_bits) * (1 << 23);
    }

    INLINE_MEMBER Outcome operator()(int64_t at, WideFloats base) const {
        switch (stretch.rule) {
            case ACTIVE_MEAN: return outcome<true>(at, base, [&](int, WideFloats x) { return x != base; });
            case SIGN_ELECT: return elected(at, base);
            case TRIMMED_MEAN: return trimmed(at, base);
            default: return outcome<false>(at, base, [](int, WideFloats) { return ~WideInts{}; });
        }
    }

    INLINE_MEMBER Outcome elected(int64_t at, WideFloats base) const {
        Widened votes{};
        add(votes, of_base, base);
        for (int i = 0; i < stretch.num_inputs; ++i) add(votes, weights[i], input(i, at));
        const WideFloats side = narrowed(votes.low, votes.high);
        const WideInts up = side > 0.0f, down = side < 0.0f;
        return outcome<true>(at, base, [&](int, WideFloats x) { return (up & (x > base)) | (down & (x < base)); });
    }

    // By each one's rank among those who hold it: by value, then by weight, so that order cannot matter.
    INLINE_MEMBER Outcome trimmed(int64_t at, WideFloats base) const {
        WideInts num_held{}, ranks[kMaxInputs];
        for (int i = 0; i < stretch.num_inputs; ++i) {
            const WideFloats x = input(i, at);
            WideInts rank{};
            for (int j = 0; j < i; ++j) {
                const WideFloats other = input(j, at);
                const WideInts is_above = stretch.weights[i] < stretch.weights[j] ? x > other : x >= other;
                rank -= is_above & (other != base);
                ranks[j] -= ~is_above & (x != base);
            }
            ranks[i] = rank;
            num_held -= x != base;
        }
        const WideInts first = (num_held >> 2) - (num_held == 3), end = num_held - first;  // as `trim`
        return outcome<true>(at, base, [&](int i, WideFloats x) { return (x != base) & (ranks[i] >= first) & (ranks[i] < end); });
    }

    // The sum over the inputs that are chosen: by their weights if it `is_active`, else with the base and by the divisor.
    template <bool is_active, class Choice>
    INLINE_MEMBER Outcome outcome(int64_t at, WideFloats base, Choice is_chosen) const {
        WideBits most = (WideBits)magnitude(base), below_least = most - 1;  // a zero wraps round, and is not the least
        WideInts held{}, total{};
        Widened sum{};
        if (!is_active) add(sum, of_base, base);
        for (int i = 0; i < stretch.num_inputs; ++i) {
            const WideFloats x = input(i, at);
            const WideInts chosen = is_chosen(i, x);
            most = larger(most, (WideBits)magnitude(x));
            below_least = smaller(below_least, (WideBits)magnitude(x) - 1);
            held |= x != base;
            total += chosen & static_cast<int32_t>(stretch.weights[i]);
            add(sum, weights[i], (WideFloats)((WideInts)x & chosen));
        }
        const Widened by = is_active ? widened(total) : Widened{all(divisor), all(divisor)};
        const Doubles low = sum.low / by.low, high = sum.high / by.high;
        const WideFloats value = out_element == F32 ? narrowed(low, high) : narrowed(to_odd_float(low), to_odd_float(high));
        const WideInts doubtful = ((WideInts)(most - below_least) > apart) | (below_least < kTiny) | ((WideInts)most > kFinite);
        return {is_active ? (total == 0 ? base : value) : value, held, doubtful};
    }

    INLINE_MEMBER WideFloats input(int i, int64_t at) const { return read_floats<element>(stretch.inputs[i], at); }

    INLINE void add(Widened& sum, double weight, WideFloats x) {
        const Widened wide = widened(x);
        sum.low += weight * wide.low, sum.high += weight * wide.high;
    }
};

// ---- as far as it goes ----------------------------------------------------------------------------------------------

template <int element, int out_element, class Way>
static int64_t combine_by(const Stretch& stretch, int64_t at, Counts& counts) {
    const Way way(stretch);
    const uint8_t* const of_base = stretch.base;
    uint8_t* const out = stretch.out;
    const float largest = static_cast<float>(format_of(out_element).largest);
    const int64_t last = smaller(stretch.size, at + INT32_MAX) - kWideFloats;  // so that lanes can count
    WideInts held{}, nonzero{}, vanished{};
    for (; at <= last; at += kWideFloats) {
        const WideFloats base = of_base ? read_floats<element>(of_base, at) : WideFloats{};
        const Outcome outcome = way(at, base);
        const WideFloats size = magnitude(outcome.value);
        WideInts doubtful = outcome.doubtful | ~(size <= largest);
        if (of_base) doubtful |= ~(magnitude(base) <= largest);
        if (any((Longs)doubtful)) break;
        const WideInts stays = size > (out_element == F16 ? 0x1p-25f : 0.0f);
        write_floats<out_element>((WideFloats)((WideInts)outcome.value & stays), out, at);  // a zero has one sign
        held -= outcome.held;
        nonzero -= stays;
        if (out_element == F16) vanished -= ~stays & (size != 0.0f);
    }
    for (int l = 0; l < kWideFloats; ++l) counts.held += held[l], counts.nonzero += nonzero[l], counts.vanished += vanished[l];
    return at;
}

// Combines coordinates from `at` on while they are usual, and returns where it stopped: at once, for other rules and types.
template <int element>
static int64_t combine_usual(const Stretch& stretch, int64_t at, Counts& counts) {
    if constexpr (element == F32 || element == BF16 || element == F16) {
        const bool is_mean = stretch.rule == ACTIVE_MEAN || stretch.rule == MEAN;
        const bool adds = is_mean || stretch.rule == SUM || stretch.rule == SIGN_ELECT || stretch.rule == TRIMMED_MEAN;
        if (stretch.mask || !adds) return at;
        if (is_mean && stretch.num_inputs == 2 && stretch.weights[0] == stretch.weights[1] && stretch.out_element == element)
            return combine_by<element, element, MeanOfPair<element>>(stretch, at, counts);
        switch (stretch.out_element) {
            case F32: return combine_by<element, F32, WeightedSum<element, F32>>(stretch, at, counts);
            case BF16: return combine_by<element, BF16, WeightedSum<element, BF16>>(stretch, at, counts);
            case F16: return combine_by<element, F16, WeightedSum<element, F16>>(stretch, at, counts);
        }
    }
    return at;
}

}  // namespace
}  // namespace spikemesh::ISA
