// Exact weighted sums for the checkpoint merge in vector_methods.hpp, on SIMD vectors of doubles (Doubles).
//
// The merge first tries to hold a sum in one double (*tier 1*). If that loses bits, it sums again in a pair of doubles
// (*tier 2*). Every addition recovers its own rounding error, so the merge knows when to move on.
//
// The compiler must not fuse multiplications and additions, because the TwoSum algorithm, which recovers the rounding
// error of an addition, needs every operation rounded as written.
#pragma once
#include "convert.hpp"

namespace spikemesh::ISA {
namespace {

struct Sum {
    Doubles high{}, low{}, inexact{};  // the sum is high + low, and it is exact where `inexact` is 0
    Doubles total{};                   // total weight
};

// Adds x to `high` and returns the rounding error.
INLINE Doubles two_sum(Doubles& high, Doubles x) {
    const Doubles sum = high + x;
    const Doubles part = sum - high;
    const Doubles error = (high - (sum - part)) + (x - part);
    high = sum;
    return error;
}

// Adds weight * x to the sum. Tier 1 uses only `high`, and tier 2 collects the rounding errors in `low`. The product is
// exact, because a weight has at most 28 bits and x at most 24.
template <int tier>
INLINE void add(Sum& sum, Doubles weight, Doubles x) {
    Doubles error = two_sum(sum.high, weight * x);
    if (tier == 2) error = two_sum(sum.low, error);
    sum.inexact += magnitude(error);
    sum.total += weight;
}

// Returns a * b + c with a single rounding.
INLINE Doubles fused_multiply_add(Doubles a, Doubles b, Doubles c) {
#if defined(__AVX512F__)
    return (Doubles)_mm512_fmadd_pd((__m512d)a, (__m512d)b, (__m512d)c);
#elif defined(__AVX2__)
    return (Doubles)_mm256_fmadd_pd((__m256d)a, (__m256d)b, (__m256d)c);
#else
    Doubles result;
    for (int l = 0; l < kVecSize; ++l) result[l] = __builtin_fma(a[l], b[l], c[l]);
    return result;
#endif
}

// Tier 2: returns (high + low) / denominator, *rounded to odd*: an inexact quotient becomes the neighboring double
// whose last bit is 1. Rounding that to a narrower dtype gives the same value as rounding the exact quotient.
//
// If terms have canceled, `low` may be larger than `high`, so the pair is first rewritten as a rounded sum and its
// rounding error. The first estimate q can be off by more than one ulp (unit in the last place), so it is corrected
// once. The sign of the remainder then shows whether the exact quotient lies above or below q.
INLINE Doubles quotient_to_odd(const Sum& sum, Doubles denominator) {
    Doubles high = sum.high;
    const Doubles low = two_sum(high, sum.low);
    Doubles q = high / denominator;
    q += (fused_multiply_add(-q, denominator, high) + low) / denominator;
    const Doubles remainder = fused_multiply_add(-q, denominator, high) + low;
    // Comparisons give -1 for true and 0 for false. If q is inexact and even, add 1 to its bits where the exact
    // quotient is further `away` from zero, and -1 elsewhere.
    const Longs away = ~((remainder > 0.0) ^ (q > 0.0));
    const Longs inexact_even = (remainder != 0.0) & (((Longs)q & 1) == 0);
    return (Doubles)((Words)q + (Words)(inexact_even & ((away & 2) - 1)));
}

}  // namespace
}  // namespace spikemesh::ISA
