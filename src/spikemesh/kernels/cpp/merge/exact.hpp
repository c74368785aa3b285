// Slow but always exact fallback of the checkpoint merge `combine`. It merges a single element with big integers, when
// the inputs are float64 or when their weighted sum does not fit in doubles.
#pragma once
#include "combine.hpp"

namespace spikemesh {

// The exact result, rounded to a double. If the output dtype is double, the result is rounded to nearest even. For a
// narrower dtype, a result between two doubles becomes the one whose last bit is 1. This "rounding to odd" makes the
// later rounding to the output dtype correct (Boldo & Melquiond 2008).
struct ExactResult {
    double value;
    bool underflowed;  // the exact result is nonzero, but `value` is zero
};

// The term weight * value, with |weight| < 2^31.
struct Term {
    int64_t weight;
    double value;
};

// Returns the sign of the exact sum of the terms: -1, 0 or 1.
int sign_of_sum(const Term* terms, int count);

// Applies the job's merge method to `values` [num_inputs], which must be finite. `base` is the element of the model
// that the inputs were fine-tuned from, or 0. Most methods skip values that equal it, unless `masked` is set.
ExactResult combine_exact(const CombineJob& job, const double* values, double base, bool masked);

}  // namespace spikemesh
