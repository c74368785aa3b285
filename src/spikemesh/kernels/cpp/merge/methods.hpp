// The methods by which `combine` merges checkpoint tensors, defined for one element. Start with `apply_method`.
//
// Each input gives a Term, which is its integer weight and its value. combine.hpp says which inputs are active.
//
// Every method reduces to a sum of weight * value terms, divided by an integer. exact.cpp evaluates that fraction with
// big integers. vector_methods.hpp has the same methods for whole vectors, and falls back to these definitions.
//
// This file avoids <algorithm>. It is also compiled once per instruction set, and the linker could pick an instance of
// a standard template that an older CPU cannot run.
#pragma once
#include <cstdint>

#include "combine.hpp"
#include "exact.hpp"

namespace spikemesh {

// Must have the same order as Method in kernels/merge/methods.py.
enum Method : int {
    ACTIVE_MEAN,
    MEAN,
    SUM,
    TRIMMED_MEAN,
    SIGN_ELECT,
    MAX_MAGNITUDE,
    kNumMethods,
};

// Returns whether the method also counts the inputs that are not active.
static inline bool uses_all_inputs(int method) { return method == MEAN || method == SUM; }

// Returns how many active values the trimmed mean drops at each end: about a quarter (Yin et al. 2018).
static inline int num_trimmed(int num_active) { return num_active < 3 ? 0 : num_active < 8 ? 1 : num_active / 4; }

static inline int64_t total_weight(const Term* terms, int count) {
    int64_t total = 0;
    for (int i = 0; i < count; ++i) total += terms[i].weight;
    return total;
}

static inline bool is_less(const Term& a, const Term& b) {
    return a.value != b.value ? a.value < b.value : a.weight < b.weight;
}

// An insertion sort, which suits the few inputs of a merge.
static inline void sort_terms(Term* terms, int count) {
    for (int i = 1; i < count; ++i) {
        const Term term = terms[i];
        int position = i;
        for (; position > 0 && is_less(term, terms[position - 1]); --position) terms[position] = terms[position - 1];
        terms[position] = term;
    }
}

// Removes the lowest and highest terms for the trimmed mean. Returns the number of remaining terms.
static inline int trim_extremes(Term* terms, int count) {
    sort_terms(terms, count);
    const int num_dropped = num_trimmed(count);
    const int num_kept = count - 2 * num_dropped;
    for (int i = 0; i < num_kept; ++i) terms[i] = terms[i + num_dropped];
    return num_kept;
}

// Keeps the terms whose difference from the base has the same sign as the weighted sum of all differences, and returns
// how many it kept. If that sum is zero, it keeps none. `terms` must have space for count + 1 entries.
static inline int elect_sign(Term* terms, int count, double base) {
    terms[count] = {-total_weight(terms, count), base};
    const int elected = sign_of_sum(terms, count + 1);
    if (elected == 0) return 0;
    int num_kept = 0;
    for (int i = 0; i < count; ++i) {
        const int sign = (terms[i].value > base) - (terms[i].value < base);
        if (sign == elected) terms[num_kept++] = terms[i];
    }
    return num_kept;
}

// Returns the value furthest from the base. Ties go to the larger value.
static inline double select_max_magnitude(const Term* terms, int count, double base) {
    double best = terms[0].value;
    for (int i = 1; i < count; ++i) {
        const double v = terms[i].value;
        const int s = v > base ? 1 : -1;
        const int t = best > base ? 1 : -1;
        const Term difference[3] = {{s, v}, {-t, best}, {t - s, base}};  // |v - base| - |best - base|
        const int sign = sign_of_sum(difference, 3);
        if (sign > 0 || (sign == 0 && v > best)) best = v;
    }
    return best;
}

// The sum of the first `count` terms, divided by `divisor`. Without terms, the result is the base.
struct Fraction {
    int count;
    int64_t divisor;
};

// Rewrites `terms` into the numerator of the method's result. On entry, they are the active inputs, or all inputs if
// `uses_all_inputs`. `count` must be positive, and `terms` must have space for count + 1 entries.
//
// SUM is base + sum(w * (x - base)) / divisor, so its numerator is sum(w * x) + (divisor - sum(w)) * base. The other
// methods are the weighted mean of the terms that they keep.
static inline Fraction apply_method(const CombineJob& job, Term* terms, int count, double base) {
    switch (job.method) {
        case SUM: terms[count] = {job.divisor - total_weight(terms, count), base}; return {count + 1, job.divisor};
        case MAX_MAGNITUDE: terms[0] = {1, select_max_magnitude(terms, count, base)}; return {1, 1};
        case TRIMMED_MEAN: count = trim_extremes(terms, count); break;
        case SIGN_ELECT: count = elect_sign(terms, count, base); break;
        default: break;
    }
    return {count, total_weight(terms, count)};
}

}  // namespace spikemesh
