// Merges one tile (a slice of consecutive tensor elements) from several checkpoints. Each result is the exact rational
// value, rounded once.
//
// A *coordinate* is an index into the tile, and a *weight* is an input's integer merge coefficient. The *base* is the
// same tile from the model that the inputs were fine-tuned from, or zero if none is given. An input is *active* at a
// coordinate if it differs from the base there, or if `mask` is set there.
//
// Each merge method reduces to the sum of weight_i * value_i over some of the inputs, divided by an integer. The sum is
// kept as an exact pair of doubles (TwoSum, Knuth 1969). An inexact quotient is first rounded to the neighboring double
// whose last bit is 1, and then to the output dtype. This "rounding to odd" gives the same result as a single rounding
// (Boldo & Melquiond 2008). Sums that need more than two doubles fall back to the big integers of exact.hpp.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

constexpr int kMaxInputs = 256;
constexpr int64_t kNone = -1;
// Limit on the total weight, so that weight * float is exact in a double.
constexpr int64_t kMaxWeight = int64_t{1} << 28;

struct CombineJob {
    int method;  // a Method of methods.hpp
    int num_inputs;
    const uint8_t* const* inputs;  // raw elements of type `dtype`
    const int64_t* weights;        // positive
    int64_t divisor;               // used by SUM; the other methods divide by the total weight
    const uint8_t* base;           // raw elements of type `dtype`, or null
    const uint8_t* mask;           // one byte per coordinate, or null; nonzero makes every input active
    int dtype;
    int out_dtype;
    uint8_t* out;
    int64_t size;  // number of coordinates
};

// Where an input or the base is NaN or infinite, the output is zero. Such a coordinate is reported in the
// first_nonfinite fields and ignored by the other fields.
struct CombineStats {
    int64_t active = 0;                   // coordinates with at least one active input
    int64_t nonzero = 0;                  // coordinates that are nonzero in `out`
    int64_t underflowed = 0;              // nonzero results that round to zero in `out_dtype`
    int64_t first_overflow = kNone;       // first coordinate outside the range of `out_dtype`
    int64_t first_nonfinite[kMaxInputs];  // for each input, the first NaN or infinite coordinate
    int64_t first_nonfinite_base = kNone;
};

struct ScanResult {
    int64_t nonzero = 0;
    int64_t non_finite = 0;
    double smallest = 0.0;  // over the finite values; both bounds are 0 if there are none
    double largest = 0.0;
};

#define SPIKEMESH_DECLARE(isa)                                                   \
    namespace isa {                                                              \
    void combine(const CombineJob& job, CombineStats& stats);                    \
    void scan(const uint8_t* data, int dtype, int64_t size, ScanResult& result); \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
