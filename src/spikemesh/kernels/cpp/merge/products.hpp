// Adds low-rank products (such as LoRA adapters) to a matrix. The result is the exact sum, rounded once.
//
//     out[i, j] = base[i, j] + (sum over k of weight[k] * scale[k] * left[i, k] * right[k, j]) / divisor
//
// Each element is first computed in double precision, together with an error bound. If both ends of the error interval
// round to the same value, so does the exact sum. This settles almost every element. The remaining elements are
// computed with big integers.
#pragma once
#include <cstdint>

#include "../inline.hpp"
#include "wide_sum.hpp"

namespace spikemesh {

// The two factors, in float or double. Both must be row-major and finite.
template <class Real>
struct LowRankFactors {
    const Real* left;         // [rows, num_terms]
    const Real* right;        // [num_terms, columns]
    const double* right_max;  // [num_terms]: the largest magnitude in each row of `right`
    const int64_t* weights;   // [num_terms], each below 2^31 in magnitude
    const double* scales;     // [num_terms]
    int64_t divisor;          // positive, below 2^31
    int64_t num_terms;
    int64_t columns;
};

// The part of the matrix that one call updates: the elements [start, start + size) in row-major order, as raw bytes.
struct MatrixTile {
    const uint8_t* base;
    int dtype;
    uint8_t* out;
    int out_dtype;
    uint8_t* predicted;  // if not null, receives `out` minus the products, in the dtype of the base
    int64_t start;
    int64_t size;
};

struct ProductStats {
    int64_t nonzero = 0;           // elements that are nonzero in `out`
    int64_t exact_fallbacks = 0;   // elements computed with big integers
    int64_t first_nonfinite = -1;  // first NaN or infinite element of the base, relative to `start`
    int64_t first_overflow = -1;   // first element outside the range of `out_dtype`, relative to `start`
};

// An element computed with big integers. An inexact `value` is *rounded to odd*: to the neighboring double whose last
// bit is 1. That makes a later rounding to a narrower dtype correct.
struct ExactElement {
    double value;  // rounded to odd, or to nearest if the output dtype is double
    bool is_base;  // whether the products sum to exactly zero
};

// Computes base plus (or minus) the products for one element. It is slow but always exact.
template <class Real>
ExactElement add_products_exact(const LowRankFactors<Real>& factors, int64_t row, int64_t column, double base,
                                bool subtract, Rounding rounding);

#define SPIKEMESH_DECLARE(isa)                                                                                   \
    namespace isa {                                                                                              \
    void add_products_f32(const MatrixTile& region, const LowRankFactors<float>& factors, ProductStats& stats);  \
    void add_products_f64(const MatrixTile& region, const LowRankFactors<double>& factors, ProductStats& stats); \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
