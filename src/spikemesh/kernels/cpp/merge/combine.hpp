// Merges one tile (a run of consecutive elements of a tensor) from several checkpoints. The result is the exact
// rational value, rounded once.
//
// Each merge method reduces to the sum of weight_i * value_i over some of the inputs, divided by an integer. The sum is
// kept as an exact pair of doubles (TwoSum, Knuth 1969). The quotient is rounded to odd and then to the output dtype,
// which correctly rounds the exact value (Boldo & Melquiond 2008). Sums that do not fit the pair fall back to
// exact.hpp.
//
// An input is *active* at a coordinate if its value differs from the base (zero by default) or the mask is set there.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

// Must match Method in kernels/merge/combine.py.
enum Method : int { ACTIVE_MEAN = 0, MEAN = 1, SUM = 2, TRIMMED_MEAN = 3, SIGN_ELECT = 4, MAX_MAGNITUDE = 5 };

constexpr int kMaxInputs = 256;
constexpr int64_t kNone = -1;
constexpr int64_t kMaxWeight = int64_t{1} << 28;  // limit on the total weight, so that weight * float is exact in a double

struct CombineJob {
    int method;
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

// A coordinate where an input or the base is NaN or infinite becomes zero. It appears only in the first_nonfinite
// fields.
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
