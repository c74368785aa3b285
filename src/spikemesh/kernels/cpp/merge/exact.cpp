// Slow but always exact fallback of the checkpoint merge `combine`. It merges one element of several tensors, when the
// inputs are float64 or when their weighted sum does not fit in doubles.
//
// Each input gives a term weight * value. Most methods skip a value that equals that of the base model, unless the
// element is `masked`. `apply_method` reduces the terms to a fraction: a sum of terms over an integer. This file
// computes the fraction with a big integer (WideSum), and rounds it once.
#include "exact.hpp"

#include <cmath>
#include <cstdint>

#include "dtypes.hpp"
#include "methods.hpp"
#include "wide_sum.hpp"

namespace spikemesh {
namespace {

// Returns the exact sum. `low` and `high` are the extreme exponents of the values' last bits, and size the big integer.
WideSum sum_terms(const Term* terms, int count) {
    int low = 1 << 20;
    int high = -(1 << 20);
    for (int i = 0; i < count; ++i) {
        if (terms[i].weight == 0 || terms[i].value == 0.0) continue;
        const int exponent = Significand(terms[i].value).exponent;
        low = exponent < low ? exponent : low;
        high = exponent > high ? exponent : high;
    }
    WideSum sum(low, high + 53 + 31 + 31);  // the bits of a value, of a weight, and of the number of terms
    for (int i = 0; i < count; ++i) {
        if (terms[i].weight == 0 || terms[i].value == 0.0) continue;
        const Significand value(terms[i].value);
        const uint64_t weight = static_cast<uint64_t>(terms[i].weight < 0 ? -terms[i].weight : terms[i].weight);
        const unsigned __int128 product = static_cast<unsigned __int128>(value.bits) * weight;
        const uint64_t limbs[2] = {static_cast<uint64_t>(product), static_cast<uint64_t>(product >> 64)};
        sum.add(limbs, 2, value.exponent, value.negative != (terms[i].weight < 0));
    }
    return sum;
}

}  // namespace

int sign_of_sum(const Term* terms, int count) { return sum_terms(terms, count).sign(); }

ExactResult combine_exact(const CombineJob& job, const double* values, double base, bool masked) {
    Term terms[kMaxInputs + 1];
    const bool use_all_inputs = uses_all_inputs(job.method) || masked;
    int count = 0;
    for (int i = 0; i < job.num_inputs; ++i)
        if (use_all_inputs || values[i] != base) terms[count++] = {job.weights[i], values[i]};
    if (count == 0) return {base, false};
    const Fraction fraction = apply_method(job, terms, count, base);
    if (fraction.count == 0) return {base, false};
    const WideSum sum = sum_terms(terms, fraction.count);
    // A narrower dtype is rounded again later. Rounding to odd (setting the last bit if inexact) makes that harmless.
    const Rounding rounding = job.out_dtype == F64 ? Rounding::nearest_even : Rounding::to_odd;
    const double value = sum.divided_by(static_cast<uint64_t>(fraction.divisor), rounding);
    return {value, value == 0.0 && sum.sign() != 0};
}

}  // namespace spikemesh
