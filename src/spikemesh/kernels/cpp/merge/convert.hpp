// Converts the raw elements of checkpoint tensors to doubles (`decode`) and back (`encode`), one SIMD vector at a time.
// The merge kernel computes in doubles, which hold every value of every dtype exactly.
//
// The bit tricks follow from the layouts below, each of which starts with a sign bit. A cast between vector types keeps
// the bits, and __builtin_convertvector keeps the values.
//
//                     F64    F32   BF16   F16   F8_E5M2   F8_E4M3
//     exponent bits    11      8      8     5         5         4
//     mantissa bits    52     23      7    10         2         3
//     exponent bias  1023    127    127    15        15         7
#pragma once
#include <cstring>
#include <limits>

#include "dtypes.hpp"

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

// Vector types. Doubles fills one register, and the narrower types have the same number of lanes.
constexpr int kVecSize = kRegisterBytes / 8;
typedef double Doubles __attribute__((vector_size(8 * kVecSize)));
typedef int64_t Longs __attribute__((vector_size(8 * kVecSize)));  // also used as masks (all ones means true)
typedef uint64_t Words __attribute__((vector_size(8 * kVecSize)));
typedef float Floats __attribute__((vector_size(4 * kVecSize)));
typedef uint32_t Ints __attribute__((vector_size(4 * kVecSize)));
typedef uint16_t Shorts __attribute__((vector_size(2 * kVecSize)));

constexpr double kMaxDouble = std::numeric_limits<double>::max();

template <class Vector>
INLINE Vector load(const uint8_t* data) {
    Vector x;
    std::memcpy(&x, data, sizeof x);
    return x;
}

INLINE Doubles splat(double x) { return Doubles{} + x; }
INLINE Doubles magnitude(Doubles x) { return (Doubles)((Longs)x & 0x7fffffffffffffff); }
INLINE bool any(Longs mask) {
#if defined(__AVX512F__)
    return _mm512_test_epi64_mask((__m512i)mask, (__m512i)mask) != 0;
#elif defined(__AVX2__)
    return !_mm256_testz_si256((__m256i)mask, (__m256i)mask);
#elif defined(__SSE2__)
    return _mm_movemask_epi8((__m128i)mask) != 0;
#else
    int64_t bits = 0;
    for (int l = 0; l < kVecSize; ++l) bits |= mask[l];
    return bits != 0;
#endif
}
INLINE int64_t reduce_sum(Longs x) {
    int64_t total = 0;
    for (int l = 0; l < kVecSize; ++l) total += x[l];
    return total;
}

// ---- decode ---------------------------------------------------------------------------------------------------------

constexpr double decode_f8(int bits, int mantissa_bits, int bias) {
    const int exponent = (bits & 0x7f) >> mantissa_bits;
    const int mantissa = bits & ((1 << mantissa_bits) - 1);
    double abs_value = exponent ? (1 << mantissa_bits) + mantissa : mantissa;
    int power = (exponent ? exponent : 1) - bias - mantissa_bits;
    for (; power > 0; --power) abs_value *= 2.0;
    for (; power < 0; ++power) abs_value /= 2.0;
    return bits & 0x80 ? -abs_value : abs_value;
}

// Lookup tables for the 8-bit floats. They must be built at compile time. If they were built when the library is
// loaded, that code would run once for every instruction set, and would crash on a CPU that lacks one of these sets.
struct F8Tables {
    double e4m3[256], e5m2[256];
    constexpr F8Tables() : e4m3(), e5m2() {
        const double nan = std::numeric_limits<double>::quiet_NaN();
        for (int i = 0; i < 256; ++i) {
            // E4M3 has one NaN per sign and no infinity. E5M2's infinities become NaN, since the merge treats both
            // alike.
            e4m3[i] = (i & 0x7f) == 0x7f ? nan : decode_f8(i, 3, 7);
            e5m2[i] = (i & 0x7c) == 0x7c ? nan : decode_f8(i, 2, 15);
        }
    }
};
constexpr F8Tables kF8Tables;

// Converts float16 bit patterns to floats. The shift by 13 = 23 - 10 aligns the mantissas. Multiplying by 2^112 =
// 2^(127 - 15) corrects the bias and normalizes subnormals. An exponent of all ones (infinity or NaN) stays all ones.
template <class Numbers, class Bits>
INLINE Numbers decode_f16(Bits bits) {
    const Bits special = (Bits)((bits & 0x7c00) == 0x7c00) & 0x7f800000;
    const Bits abs_value = (Bits)((Numbers)((bits & 0x7fff) << 13) * 0x1p112f);
    return (Numbers)(abs_value | special | (bits & 0x8000) << 16);
}

template <int dtype>
INLINE Doubles decode(const uint8_t* data) {
    if constexpr (dtype == F64) return load<Doubles>(data);
    if constexpr (dtype == F32) return __builtin_convertvector(load<Floats>(data), Doubles);
    if constexpr (dtype == BF16) {
        const Ints bits = __builtin_convertvector(load<Shorts>(data), Ints) << 16;
        return __builtin_convertvector((Floats)bits, Doubles);
    }
    if constexpr (dtype == F16)
        return __builtin_convertvector(decode_f16<Floats>(__builtin_convertvector(load<Shorts>(data), Ints)), Doubles);
    const double* values = dtype == F8_E4M3 ? kF8Tables.e4m3 : kF8Tables.e5m2;
    Doubles x;
    for (int l = 0; l < kVecSize; ++l) x[l] = values[data[l]];
    return x;
}

static double decode_one(int dtype, const uint8_t* data) {
    uint8_t padded[8 * kVecSize] = {0};
    std::memcpy(padded, data, static_cast<size_t>(dtype_size(dtype)));
    switch (dtype) {
        case F64: return decode<F64>(padded)[0];
        case F32: return decode<F32>(padded)[0];
        case F16: return decode<F16>(padded)[0];
        case BF16: return decode<BF16>(padded)[0];
        case F8_E4M3: return decode<F8_E4M3>(padded)[0];
        default: return decode<F8_E5M2>(padded)[0];
    }
}

// ---- encode ---------------------------------------------------------------------------------------------------------

// Returns the bits of x, which must already be rounded to the 8-bit format.
static uint8_t encode_f8(double x, int mantissa_bits, int bias) {
    if (x == 0.0) return 0;
    const uint64_t bits = to_bits(x);
    const int exponent = static_cast<int>((bits >> 52) & 0x7ff) - 1023;
    const uint8_t sign = bits >> 63 ? 0x80 : 0;
    if (exponent < 1 - bias)
        return sign | static_cast<uint8_t>(__builtin_ldexp(__builtin_fabs(x), bias - 1 + mantissa_bits));
    const int mantissa = static_cast<int>((bits >> (52 - mantissa_bits)) & ((1u << mantissa_bits) - 1));
    return sign | static_cast<uint8_t>(((exponent + bias) << mantissa_bits) | mantissa);
}

// Rounds to the format's precision, ties to even, by adding and subtracting `large`. Doubles near `large` are as far
// apart as the format's numbers near x, so the addition drops the extra bits of x. The factor 1.5 keeps the sum's
// exponent the same for either sign of x. Subnormals are all spaced like the numbers with the `lowest` exponent.
//
// For a huge x, the exponent of `large` can overflow. This is harmless, because both x and the result are then outside
// the format's range.
INLINE Doubles round_to(Doubles x, const Format& format) {
    const Longs lowest = Longs{} + (static_cast<int64_t>(format.min_exponent + 1023) << 52);
    Longs exponent = (Longs)x & 0x7ff0000000000000;
    exponent = exponent > lowest ? exponent : lowest;
    const Doubles large = 1.5 * (Doubles)((Words)exponent + (static_cast<uint64_t>(53 - format.precision) << 52));
    return (x + large) - large;
}

// Rounds x to `dtype`, writes it to `out` and returns the rounded value. If x was already rounded from an exact value,
// the caller must ensure that rounding twice does no harm.
//
// Zero is always written as +0, even when a tiny negative number rounds to it. round_to never returns -0, and the F64
// and F32 branches add +0 for that purpose.
INLINE Doubles encode(int dtype, const Format& format, Doubles x, uint8_t* out) {
    if (dtype == F64) {
        x = x + 0.0;
        std::memcpy(out, &x, sizeof x);
        return x;
    }
    if (dtype == F32) {
        const Floats y = __builtin_convertvector(x, Floats) + 0.0f;
        std::memcpy(out, &y, sizeof y);
        return __builtin_convertvector(y, Doubles);
    }
    x = round_to(x, format);
    const Longs overflowed = ~(magnitude(x) <= format.largest);
    if (dtype == BF16) {
        const Shorts bits = __builtin_convertvector((Ints) __builtin_convertvector(x, Floats) >> 16, Shorts);
        std::memcpy(out, &bits, sizeof bits);
    } else if (dtype == F16) {  // the inverse of decode_f16
        const Floats y = __builtin_convertvector(x, Floats);
        const Ints sign = (Ints)y >> 31 << 15;
        const Ints abs_bits = (Ints)((Floats)((Ints)y & 0x7fffffff) * 0x1p-112f) >> 13;
        const Shorts bits = __builtin_convertvector(abs_bits | sign, Shorts);
        std::memcpy(out, &bits, sizeof bits);
    } else {
        for (int l = 0; l < kVecSize; ++l) out[l] = dtype == F8_E4M3 ? encode_f8(x[l], 3, 7) : encode_f8(x[l], 2, 15);
    }
    if (any(overflowed))  // mark out-of-range values with a bit pattern that decodes as non-finite
        for (int l = 0; l < kVecSize; ++l)
            if (overflowed[l]) std::memset(out + l * format.size, 0xff, static_cast<size_t>(format.size));
    return x;
}

}  // namespace
}  // namespace spikemesh::ISA
