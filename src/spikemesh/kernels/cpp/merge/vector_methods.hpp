// The methods by which `combine` merges checkpoint tensors, for one SIMD vector of coordinates at a time. combine.cpp
// calls `merge_vector`, at the end, for what fast_path.hpp cannot handle. methods.hpp has the scalar definitions.
//
// combine.hpp explains the weights, the base and the active inputs.
//
// Doubles and Longs are vectors of double and int64. A comparison of vectors gives a mask, which is -1 in each lane
// (element) where it is true and 0 elsewhere. Subtracting a mask therefore counts.
//
// A method deactivates some inputs and takes a weighted sum of the rest. The sum must be exact, which takes up to three
// tiers. A `Sum` is high + low, with the total weight in `total`, and a nonzero `inexact` where it has lost bits.
//   1. Sum in one double, as long as that is exact. Almost all coordinates end here.
//   2. Sum in an exact pair of doubles. The quotient is *rounded to odd* (to the neighboring double whose last bit is
//      1, unless it is exact), which makes the later rounding to the output dtype correct.
//   3. Sum in big integers, one coordinate at a time.
//
// Tier 1 divides the sum N by an integer D. It rounds the quotient twice, first to double and then to the output dtype,
// but the result is still correct. Rounding twice goes wrong only if the first rounding moves the quotient onto a
// midpoint h between two numbers of the output dtype.
//
// That cannot happen. The midpoint h has at most 25 significant bits and D at most 28, so h * D is exactly a double,
// like N. If h * D and N differ, they are at least one ulp (unit in the last place) apart. The quotient is then more
// than half an ulp from h, and does not round to h.
//
// (If h * D is a power of two, the doubles below it are closer together. But then D is a power of two as well, and the
// division is exact.)
#pragma once
#include <cmath>

#include "combine.hpp"
#include "exact.hpp"
#include "methods.hpp"
#include "vector_sum.hpp"

namespace spikemesh::ISA {
namespace {

// One vector of coordinates from every input, with masks that mark the active inputs.
struct Lanes {
    Doubles values[kMaxInputs];
    Longs active[kMaxInputs];
    Doubles base;
    Longs masked, any_active;  // the job's `mask` is set; some input is active
    Longs nonfinite;           // an input or the base is NaN or infinite, so the result is ignored
    Longs underflowed;         // the exact result is nonzero but rounds to zero as a double
};

// Deactivates the lowest and the highest quarter (`num_trimmed`) of the active values, one from each end per round.
// Ties are broken by weight, so the order of the inputs does not matter.
static void trim_extremes(Lanes& lanes, const double* weights, int num_inputs) {
    Longs num_active{};
    for (int i = 0; i < num_inputs; ++i) num_active -= lanes.active[i];
    int rounds = 0;
    Longs num_to_trim;
    for (int l = 0; l < kVecSize; ++l) {
        num_to_trim[l] = num_trimmed(static_cast<int>(num_active[l]));
        rounds = num_to_trim[l] > rounds ? static_cast<int>(num_to_trim[l]) : rounds;
    }
    constexpr double kSides[] = {1.0, -1.0};  // the minimum of -x is the maximum of x
    for (int round = 0; round < rounds; ++round)
        for (const double side : kSides) {
            Doubles best = splat(INFINITY);
            Doubles weight = splat(INFINITY);
            Longs index = Longs{} - 1;
            for (int i = 0; i < num_inputs; ++i) {
                const Doubles x = side * lanes.values[i];
                const Doubles w = splat(side * weights[i]);
                const Longs better = lanes.active[i] & ((x < best) | ((x == best) & (w < weight)));
                best = better ? x : best;
                weight = better ? w : weight;
                index = better ? Longs{} + i : index;
            }
            for (int i = 0; i < num_inputs; ++i) lanes.active[i] &= ~((index == i) & (num_to_trim > round));
        }
}

// Keeps active only the inputs whose difference from the base has the same sign as the weighted sum of all differences.
// If that sum is zero, no input stays active. Returns the lanes where the sum was inexact and may have the wrong sign.
static Longs elect_sign(Lanes& lanes, const double* weights, int num_inputs) {
    Sum sum;
    for (int i = 0; i < num_inputs; ++i) add<1>(sum, lanes.active[i] ? splat(weights[i]) : Doubles{}, lanes.values[i]);
    add<1>(sum, -sum.total, lanes.base);
    for (int i = 0; i < num_inputs; ++i) {
        const Longs above = lanes.values[i] > lanes.base;
        const Longs below = lanes.values[i] < lanes.base;
        lanes.active[i] &= (above & (sum.high > 0.0)) | (below & (sum.high < 0.0));
    }
    return sum.inexact != 0.0;
}

// Returns the active value furthest from the base. Ties go to the larger value. `two_sum` adds in place and returns the
// rounding error, so each distance is exactly distance + error. The best one so far is high + low.
static Doubles select_max_magnitude(const Lanes& lanes, int num_inputs) {
    Doubles high = splat(-1.0), low{}, result = lanes.base;
    for (int i = 0; i < num_inputs; ++i) {
        const Doubles v = lanes.values[i];
        Doubles distance = v;
        Doubles error = two_sum(distance, -lanes.base);
        const Longs negative = distance < 0.0;
        distance = negative ? -distance : distance;
        error = negative ? -error : error;
        const Longs wins_tie = (distance == high) & ((error > low) | ((error == low) & (v > result)));
        const Longs better = lanes.active[i] & ((distance > high) | wins_tie);
        high = better ? distance : high;
        low = better ? error : low;
        result = better ? v : result;
    }
    return result;
}

// Returns the numerator of the method's result, and sets its denominator. A mean is sum(w * x) / sum(w). SUM is base +
// sum(w * (x - base)) / divisor, whose numerator is sum(w * x) + (divisor - sum(w)) * base.
template <int tier>
INLINE Sum sum_selected(const CombineJob& job, const Lanes& lanes, const double* weights, int num_inputs,
                        Doubles& denominator) {
    Sum sum;
    const bool use_all_inputs = uses_all_inputs(job.method);
    for (int i = 0; i < num_inputs; ++i)
        add<tier>(sum,
                  use_all_inputs    ? splat(weights[i])
                  : lanes.active[i] ? splat(weights[i])
                                    : Doubles{},
                  lanes.values[i]);
    denominator = sum.total == 0.0 ? splat(1.0) : sum.total;
    if (job.method == SUM) {
        denominator = splat(static_cast<double>(job.divisor));
        add<tier>(sum, denominator - sum.total, lanes.base);
    }
    return sum;
}

// Tier 3: recomputes the lanes marked in `inexact`.
static void merge_with_big_integers(const CombineJob& job, Lanes& lanes, Longs inexact, Doubles& result) {
    for (int l = 0; l < kVecSize; ++l) {
        if (!inexact[l] || lanes.nonfinite[l]) continue;
        double column[kMaxInputs];
        for (int i = 0; i < job.num_inputs; ++i) column[i] = lanes.values[i][l];
        const ExactResult exact = combine_exact(job, column, lanes.base[l], lanes.masked[l] != 0);
        result[l] = exact.value;
        lanes.underflowed[l] = exact.underflowed ? -1 : 0;
    }
}

// Tier 2. Falls back to tier 3 in the lanes where even two doubles cannot hold the sum, and in the `uncertain` lanes,
// where elect_sign may have chosen the wrong sign.
static Doubles merge_with_pairs(const CombineJob& job, Lanes& lanes, const double* weights, Longs uncertain) {
    Doubles denominator;
    const Sum sum = sum_selected<2>(job, lanes, weights, job.num_inputs, denominator);
    Doubles result = quotient_to_odd(sum, denominator);
    result = sum.total == 0.0 ? lanes.base : result;
    merge_with_big_integers(job, lanes, uncertain | (sum.inexact != 0.0), result);
    return result;
}

// Returns doubles that round to the output dtype as the exact results would. A float64 output skips tier 2, because
// rounding to odd is only correct if a narrower rounding follows.
INLINE Doubles merge_vector(const CombineJob& job, Lanes& lanes, const double* weights, int num_inputs) {
    if (job.method == MAX_MAGNITUDE) return select_max_magnitude(lanes, num_inputs);
    Longs uncertain{};
    if (job.method == TRIMMED_MEAN) trim_extremes(lanes, weights, num_inputs);
    if (job.method == SIGN_ELECT) uncertain = elect_sign(lanes, weights, num_inputs);
    Doubles denominator;
    const Sum sum = sum_selected<1>(job, lanes, weights, num_inputs, denominator);
    Doubles result = sum.high / denominator;
    result = sum.total == 0.0 ? lanes.base : result;
    const Longs inexact = uncertain | (sum.inexact != 0.0);
    if (!any(inexact)) return result;
    if (job.out_dtype != F64) return merge_with_pairs(job, lanes, weights, uncertain);
    merge_with_big_integers(job, lanes, inexact, result);
    return result;
}

}  // namespace
}  // namespace spikemesh::ISA
