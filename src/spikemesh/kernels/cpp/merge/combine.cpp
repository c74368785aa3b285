// `combine` merges a slice of several checkpoint tensors elementwise, and rounds each exact result once. `scan` counts
// the nonzero and non-finite values of one tensor, and finds their range. combine.hpp declares both.
//
// combine.hpp explains the weights, the base and the active inputs.
//
// `combine_as` is the main loop. It lets fast_path.hpp merge as far as it can, and gives the rest to the *general
// path*, `combine_block`. That decodes the elements to doubles, has vector_methods.hpp compute the results, encodes
// them and collects statistics. The file is compiled once per instruction set.
//
// Doubles and Longs are SIMD vectors with kVecSize lanes. A comparison of vectors gives a mask, which is -1 in each
// lane (element) where it is true and 0 elsewhere. Subtracting a mask therefore counts.
#include "combine.hpp"

#include <cmath>
#include <cstring>
#include <limits>

#include "dtypes.hpp"
#include "convert.hpp"
#include "fast_path.hpp"
#include "vector_methods.hpp"

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

// ---- combine --------------------------------------------------------------------------------------------------------

// The statistics of one block of coordinates, per lane. The first three are counts, and the last two are masks.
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
    // A weight times a float64 does not fit in a double, so float64 inputs always need big integers.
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
static void locate_nonfinite(const CombineJob& job, const BlockPointers& pointers, int64_t start, int64_t count,
                             CombineStats& stats) {
    const auto find_first = [&](const uint8_t* data, int data_dtype, int64_t& first_index) {
        const int size = dtype_size(data_dtype);
        for (int64_t l = 0; l < count && first_index == kNone; ++l)
            if (!(__builtin_fabs(decode_one(data_dtype, data + l * size)) <= get_format(data_dtype).largest))
                first_index = start + l;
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
    // The two loops are the same, but passing F32 as a constant lets the compiler specialize the first.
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
        const int64_t count =
            min<int64_t>(vector_end - start, start - from > 2 * kWideFloats ? kWideFloats : kBlockSize);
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
    Doubles smallest = splat(INFINITY);
    Doubles largest = splat(-INFINITY);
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
    double low = INFINITY;
    double high = -INFINITY;
    for (int l = 0; l < kVecSize; ++l) {
        low = smallest[l] < low ? smallest[l] : low;
        high = largest[l] > high ? largest[l] : high;
    }
    if (low <= high) {  // adding 0.0 turns -0 into +0
        result.smallest = low + 0.0;
        result.largest = high + 0.0;
    }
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
