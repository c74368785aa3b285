// Slow but always exact fallback of `combine` (see combine.hpp), which merges one element of several tensors.
//
// Each input has a value and an integer *weight*, its merge coefficient. The *base* is the value that the inputs were
// fine-tuned from. Every merge method reduces to a sum of weight * value terms, divided by an integer. The sum is
// computed with big integers and rounded only once.
#include "exact.hpp"

#include <algorithm>
#include <cmath>
#include <cstdint>

#include "dtypes.hpp"
#include "wide_sum.hpp"

namespace spikemesh {
namespace {

// The term weight * value, with |weight| < 2^31.
struct Term {
    int64_t weight;
    double value;
};

// Returns the exact sum. Even 2^31 terms over the whole range of double need only 38 of WideSum's 64-bit words.
WideSum sum_terms(const Term* terms, int count) {
    int low = 1 << 20, high = -(1 << 20);
    for (int i = 0; i < count; ++i) {
        if (terms[i].weight == 0 || terms[i].value == 0.0) continue;
        const int exponent = Significand(terms[i].value).exponent;
        low = exponent < low ? exponent : low;
        high = exponent > high ? exponent : high;
    }
    WideSum sum(low, high + 53 + 31 + 31);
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

// Removes the lowest and highest terms for the trimmed mean. Returns the number of remaining terms.
int trim_extremes(Term* terms, int count) {
    std::sort(terms, terms + count, [](const Term& a, const Term& b) {
        return a.value != b.value ? a.value < b.value : a.weight < b.weight;
    });
    const int num_dropped = num_trimmed(count);
    std::copy(terms + num_dropped, terms + count - num_dropped, terms);
    return count - 2 * num_dropped;
}

int64_t total_weight(const Term* terms, int count) {
    int64_t total = 0;
    for (int i = 0; i < count; ++i) total += terms[i].weight;
    return total;
}

// Keeps the terms whose difference from the base has the same sign as the weighted sum of all differences, and returns
// how many it kept. If that sum is zero, it keeps none. `terms` must have space for count + 1 entries.
int elect_sign(Term* terms, int count, double base) {
    terms[count] = {-total_weight(terms, count), base};
    const int elected = sum_terms(terms, count + 1).sign();
    if (elected == 0) return 0;
    return static_cast<int>(std::remove_if(terms, terms + count, [&](const Term& term) {
        return (term.value > base) - (term.value < base) != elected;
    }) - terms);
}

double select_max_magnitude(const Term* terms, int count, double base) {
    double best = terms[0].value;
    for (int i = 1; i < count; ++i) {
        const double v = terms[i].value;
        const int s = v > base ? 1 : -1, t = best > base ? 1 : -1;
        const Term difference[3] = {{s, v}, {-t, best}, {t - s, base}};  // |v - base| - |best - base|
        const int sign = sum_terms(difference, 3).sign();
        if (sign > 0 || (sign == 0 && v > best)) best = v;
    }
    return best;
}

}  // namespace

ExactResult combine_exact(const CombineJob& job, const double* values, double base, bool masked) {
    Term terms[kMaxInputs + 1];
    const bool use_all_inputs = job.method == MEAN || job.method == SUM || masked;
    int count = 0;
    for (int i = 0; i < job.num_inputs; ++i)
        if (use_all_inputs || values[i] != base) terms[count++] = {job.weights[i], values[i]};
    int64_t divisor = 0;
    switch (count == 0 ? -1 : job.method) {
        case MAX_MAGNITUDE: return {select_max_magnitude(terms, count, base), false};
        case SUM:
            divisor = job.divisor;
            terms[count] = {divisor - total_weight(terms, count), base};
            ++count;
            break;
        case TRIMMED_MEAN: count = trim_extremes(terms, count); break;
        case SIGN_ELECT: count = elect_sign(terms, count, base); break;
        default: break;
    }
    if (count == 0) return {base, false};
    if (divisor == 0) divisor = total_weight(terms, count);
    const WideSum sum = sum_terms(terms, count);
    const Rounding rounding = job.out_dtype == F64 ? Rounding::nearest_even : Rounding::to_odd;
    const double value = sum.divided_by(static_cast<uint64_t>(divisor), rounding);
    return {value, value == 0.0 && sum.sign() != 0};
}

}  // namespace spikemesh
