// Vectorized implementation of `combine`, which merges tensors elementwise, and `scan` (see combine.hpp).
//
// A *coordinate* is an element index, and a *weight* is an input's integer merge coefficient. The *base* is the tensor
// that the inputs were fine-tuned from, or zero. An input is *active* at a coordinate if it differs from the base
// there, or if the caller's mask is set there.
//
// The file is compiled once per instruction set. The compiler must not fuse multiplications and additions, because the
// TwoSum algorithm, which recovers the rounding error of an addition, needs every operation rounded as written.
//
// Most means and sums are handled by fast_path.hpp. The rest are processed one vector at a time, in up to three tiers:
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
#include "combine.hpp"

#include <cmath>
#include <cstring>
#include <limits>

#include "dtypes.hpp"
#include "exact.hpp"
#include "convert.hpp"
#include "fast_path.hpp"

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

// ---- sums and quotients ---------------------------------------------------------------------------------------------

struct Sum {
    Doubles high{}, low{}, inexact{};  // the sum is high + low, and it is exact where `inexact` is 0
    Doubles total{};                   // total weight
};

// Adds x to `high` and returns the rounding error.
INLINE Doubles two_sum(Doubles& high, Doubles x) {
    const Doubles sum = high + x, part = sum - high;
    const Doubles error = (high - (sum - part)) + (x - part);
    high = sum;
    return error;
}

// Adds weight * x to the sum. Tier 1 uses only `high`, and tier 2 uses `high` and `low`.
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

// Tier 2: returns (high + low) / denominator, rounded to odd. If terms have canceled, `low` may be larger than `high`,
// so the pair is first rewritten as a rounded sum and its rounding error. The first estimate of the quotient can be off
// by more than one ulp, so it is corrected once. The sign of the remainder then shows whether the exact quotient lies
// above or below the corrected estimate.
INLINE Doubles quotient_to_odd(const Sum& sum, Doubles denominator) {
    Doubles high = sum.high;
    const Doubles low = two_sum(high, sum.low);
    Doubles q = high / denominator;
    q += (fused_multiply_add(-q, denominator, high) + low) / denominator;
    const Doubles remainder = fused_multiply_add(-q, denominator, high) + low;
    const Longs away = ~((remainder > 0.0) ^ (q > 0.0)), inexact_even = (remainder != 0.0) & (((Longs)q & 1) == 0);
    return (Doubles)((Words)q + (Words)(inexact_even & ((away & 2) - 1)));
}

// ---- merge methods --------------------------------------------------------------------------------------------------

// One vector of coordinates from every input, with masks that mark the active inputs.
struct Lanes {
    Doubles values[kMaxInputs];
    Longs active[kMaxInputs];
    Doubles base;
    Longs masked, any_active;
    Longs nonfinite;    // an input or the base is NaN or infinite, so the result is ignored
    Longs underflowed;  // the exact result is nonzero but rounds to zero as a double
};

// Deactivates the num_trimmed() lowest and highest active values. Ties are broken by weight, so the order of the inputs
// does not matter.
static void trim_extremes(Lanes& lanes, const double* weights, int num_inputs) {
    Longs num_active{};
    for (int i = 0; i < num_inputs; ++i) num_active -= lanes.active[i];
    int rounds = 0;
    Longs num_to_trim;
    for (int l = 0; l < kVecSize; ++l) {
        num_to_trim[l] = num_trimmed(static_cast<int>(num_active[l]));
        rounds = num_to_trim[l] > rounds ? static_cast<int>(num_to_trim[l]) : rounds;
    }
    constexpr double kSides[] = {1.0, -1.0};
    for (int round = 0; round < rounds; ++round)
        for (const double side : kSides) {
            Doubles best = splat(INFINITY), weight = splat(INFINITY);
            Longs index = Longs{} - 1;
            for (int i = 0; i < num_inputs; ++i) {
                const Doubles x = side * lanes.values[i], w = splat(side * weights[i]);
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
    for (int i = 0; i < num_inputs; ++i)
        add<1>(sum, lanes.active[i] ? splat(weights[i]) : Doubles{}, lanes.values[i]);
    add<1>(sum, -sum.total, lanes.base);
    for (int i = 0; i < num_inputs; ++i) {
        const Longs above = lanes.values[i] > lanes.base, below = lanes.values[i] < lanes.base;
        lanes.active[i] &= (above & (sum.high > 0.0)) | (below & (sum.high < 0.0));
    }
    return sum.inexact != 0.0;
}

// Returns the active value furthest from the base. Ties go to the larger value. TwoSum makes the distances exact.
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

// Returns the method's weighted sum over the inputs that are still active, and sets its denominator.
template <int tier>
INLINE Sum sum_selected(const CombineJob& job, const Lanes& lanes, const double* weights, int num_inputs, Doubles& denominator) {
    Sum sum;
    const bool use_all_inputs = job.method == MEAN || job.method == SUM;
    for (int i = 0; i < num_inputs; ++i)
        add<tier>(sum, use_all_inputs ? splat(weights[i]) : lanes.active[i] ? splat(weights[i]) : Doubles{}, lanes.values[i]);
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

// ---- merging a tile -------------------------------------------------------------------------------------------------

struct Tally {
    Longs active{}, nonzero{}, underflowed{}, nonfinite{}, overflowed{};
};

// Pointers to the first coordinate of a block in each buffer.
struct BlockPointers {
    const uint8_t* inputs[kMaxInputs];
    const uint8_t* base;
    const uint8_t* mask;
    uint8_t* out;
};

// Merges one vector of coordinates, starting `offset` coordinates into the block.
template <int dtype>
INLINE void combine_lanes(const CombineJob& job, const BlockPointers& pointers, int64_t offset, const double* weights,
                          int num_inputs, const Format& format, int out_dtype, Lanes& lanes, Tally& tally) {
    constexpr int size = dtype_size(dtype);
    lanes.base = pointers.base ? decode<dtype>(pointers.base + offset * size) : Doubles{};
    lanes.masked = Longs{};
    if (pointers.mask)
        for (int l = 0; l < kVecSize; ++l) lanes.masked[l] = pointers.mask[offset + l] ? -1 : 0;
    lanes.any_active = lanes.underflowed = Longs{};
    Longs nonfinite = ~(magnitude(lanes.base) <= kMaxDouble);
    for (int i = 0; i < num_inputs; ++i) {
        const Doubles v = decode<dtype>(pointers.inputs[i] + offset * size);
        nonfinite |= ~(magnitude(v) <= kMaxDouble);
        lanes.values[i] = v;
        lanes.active[i] = (v != lanes.base) | lanes.masked;
        lanes.any_active |= lanes.active[i];
    }
    lanes.nonfinite = nonfinite;
    Doubles exact{};
    if constexpr (dtype == F64)
        merge_with_big_integers(job, lanes, ~Longs{}, exact);
    else
        exact = merge_vector(job, lanes, weights, num_inputs);
    exact = nonfinite ? Doubles{} : exact;
    const Doubles rounded = encode(out_dtype, format, exact, pointers.out + offset * format.size);
    tally.nonfinite |= nonfinite;
    tally.active -= lanes.any_active & ~nonfinite;
    tally.nonzero -= rounded != 0.0;
    tally.underflowed -= (rounded == 0.0) & ((exact != 0.0) | lanes.underflowed);
    tally.overflowed |= ~(magnitude(rounded) <= format.largest);
}

// Slow path, rarely taken: finds the first non-finite coordinate of each input, the base and the result.
template <int dtype>
static void locate_nonfinite(const CombineJob& job, const BlockPointers& pointers, int64_t start, int64_t count, CombineStats& stats) {
    const auto find_first = [&](const uint8_t* data, int data_dtype, int64_t& first_index) {
        const int size = dtype_size(data_dtype);
        for (int64_t l = 0; l < count && first_index == kNone; ++l)
            if (!(__builtin_fabs(decode_one(data_dtype, data + l * size)) <= get_format(data_dtype).largest)) first_index = start + l;
    };
    for (int i = 0; i < job.num_inputs; ++i) find_first(pointers.inputs[i], dtype, stats.first_nonfinite[i]);
    if (pointers.base) find_first(pointers.base, dtype, stats.first_nonfinite_base);
    find_first(pointers.out, job.out_dtype, stats.first_overflow);
}

constexpr int64_t kBlockSize = 512;  // coordinates merged between checks for non-finite values and overflow

// Merges a block of `count` coordinates. `count` must be a multiple of the vector size.
template <int dtype>
static void combine_block(const CombineJob& job, const BlockPointers& pointers, int64_t start, int64_t count,
                          const double* weights, CombineStats& stats) {
    const Format format = get_format(job.out_dtype);
    const int num_inputs = job.num_inputs;
    Lanes lanes;
    Tally tally;
    if (job.out_dtype == F32)
        for (int64_t offset = 0; offset < count; offset += kVecSize)
            combine_lanes<dtype>(job, pointers, offset, weights, num_inputs, format, F32, lanes, tally);
    else
        for (int64_t offset = 0; offset < count; offset += kVecSize)
            combine_lanes<dtype>(job, pointers, offset, weights, num_inputs, format, job.out_dtype, lanes, tally);
    stats.active += reduce_sum(tally.active);
    stats.nonzero += reduce_sum(tally.nonzero);
    stats.underflowed += reduce_sum(tally.underflowed);
    if (any(tally.nonfinite | tally.overflowed)) locate_nonfinite<dtype>(job, pointers, start, count, stats);
}

template <int dtype>
static void combine_as(const CombineJob& job, CombineStats& stats) {
    constexpr int size = dtype_size(dtype);
    const int out_size = dtype_size(job.out_dtype);
    double weights[kMaxInputs];
    BlockPointers pointers;
    for (int i = 0; i < job.num_inputs; ++i) weights[i] = static_cast<double>(job.weights[i]);
    int64_t start = 0;
    const auto locate = [&] {
        for (int i = 0; i < job.num_inputs; ++i) pointers.inputs[i] = job.inputs[i] + start * size;
        pointers.base = job.base ? job.base + start * size : nullptr;
        pointers.mask = job.mask ? job.mask + start : nullptr;
        pointers.out = job.out + start * out_size;
    };
    const int64_t vector_end = job.size / kVecSize * kVecSize;
    while (start < vector_end) {
        const int64_t from = start;
        start = combine_fast<dtype>(job, start, stats);
        // The fast path stopped at a vector that it cannot handle. If it handled several vectors first, this vector is
        // probably an outlier, so the general path merges only this vector. If the fast path stopped almost at once,
        // the general path merges a whole block.
        const int64_t count = min<int64_t>(vector_end - start, start - from > 2 * kWideFloats ? kWideFloats : kBlockSize);
        locate();
        combine_block<dtype>(job, pointers, start, count, weights, stats);
        start += count;
    }
    const size_t tail_size = static_cast<size_t>(job.size - vector_end);
    if (tail_size == 0) return;
    // Pad the last coordinates with zeros to fill a vector. The padding is inactive, so it does not affect `stats`.
    locate();
    static thread_local uint8_t padded[kMaxInputs + 2][8 * kVecSize];
    std::memset(padded, 0, sizeof padded);
    uint8_t out[8 * kVecSize];
    const auto pad = [&](const uint8_t* data, int slot, size_t bytes) -> const uint8_t* {
        return data ? static_cast<const uint8_t*>(std::memcpy(padded[slot], data, bytes)) : nullptr;
    };
    for (int i = 0; i < job.num_inputs; ++i) pointers.inputs[i] = pad(pointers.inputs[i], i, tail_size * size);
    pointers.base = pad(pointers.base, kMaxInputs, tail_size * size);
    pointers.mask = pad(pointers.mask, kMaxInputs + 1, tail_size);
    pointers.out = out;
    combine_block<dtype>(job, pointers, start, kVecSize, weights, stats);
    std::memcpy(job.out + start * out_size, out, tail_size * out_size);
}

}  // namespace

void combine(const CombineJob& job, CombineStats& stats) {
    for (int i = 0; i < job.num_inputs; ++i) stats.first_nonfinite[i] = kNone;
    switch (job.dtype) {
        case F64: return combine_as<F64>(job, stats);
        case F32: return combine_as<F32>(job, stats);
        case F16: return combine_as<F16>(job, stats);
        case BF16: return combine_as<BF16>(job, stats);
        case F8_E4M3: return combine_as<F8_E4M3>(job, stats);
        case F8_E5M2: return combine_as<F8_E5M2>(job, stats);
    }
}

// ---- scan -----------------------------------------------------------------------------------------------------------

namespace {

template <int dtype>
static void scan_as(const uint8_t* data, int64_t size, ScanResult& result) {
    const int width = get_format(dtype).size;
    Doubles smallest = splat(INFINITY), largest = splat(-INFINITY);
    Longs nonzero{}, finite{};
    for (int64_t start = 0; start < size; start += kVecSize) {
        const int num_lanes = size - start < kVecSize ? static_cast<int>(size - start) : kVecSize;
        uint8_t padded[8 * kVecSize];
        const uint8_t* lanes = data + start * width;
        Longs in_bounds = Longs{} - 1;
        if (num_lanes < kVecSize) {
            std::memset(padded, 0, sizeof padded);
            lanes = static_cast<const uint8_t*>(std::memcpy(padded, lanes, static_cast<size_t>(num_lanes * width)));
            for (int l = num_lanes; l < kVecSize; ++l) in_bounds[l] = 0;
        }
        const Doubles v = decode<dtype>(lanes);
        const Longs is_finite = (magnitude(v) <= kMaxDouble) & in_bounds;
        nonzero -= v != 0.0;
        finite -= is_finite;
        smallest = (is_finite & (v < smallest)) ? v : smallest;
        largest = (is_finite & (v > largest)) ? v : largest;
    }
    result.nonzero = reduce_sum(nonzero);
    result.non_finite = size - reduce_sum(finite);
    double low = INFINITY, high = -INFINITY;
    for (int l = 0; l < kVecSize; ++l) low = smallest[l] < low ? smallest[l] : low, high = largest[l] > high ? largest[l] : high;
    if (low <= high) result.smallest = low + 0.0, result.largest = high + 0.0;  // adding 0.0 turns -0 into +0
}

}  // namespace

void scan(const uint8_t* data, int dtype, int64_t size, ScanResult& result) {
    switch (dtype) {
        case F64: return scan_as<F64>(data, size, result);
        case F32: return scan_as<F32>(data, size, result);
        case F16: return scan_as<F16>(data, size, result);
        case BF16: return scan_as<BF16>(data, size, result);
        case F8_E4M3: return scan_as<F8_E4M3>(data, size, result);
        case F8_E5M2: return scan_as<F8_E5M2>(data, size, result);
    }
}

}  // namespace spikemesh::ISA
