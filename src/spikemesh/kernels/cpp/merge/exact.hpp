// Slow but always exact fallback of the tensor merge `combine`. It merges a single element with big integers.
//
// `base` is the value that the inputs were fine-tuned from. An input is *active* if its value differs from `base`.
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

// Returns how many active values the trimmed mean drops at each end: about a quarter (Yin et al. 2018).
static inline int num_trimmed(int num_active) { return num_active < 3 ? 0 : num_active < 8 ? 1 : num_active / 4; }

// Applies the job's merge method to `values` [num_inputs], which must be finite. `masked` makes every input active.
ExactResult combine_exact(const CombineJob& job, const double* values, double base, bool masked);

}  // namespace spikemesh
