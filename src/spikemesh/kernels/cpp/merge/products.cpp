// Vectorized implementation of `add_products`, which adds a low-rank (LoRA) update to a matrix:
//
//     out[i, j] = base[i, j] + (sum over k of weight[k] * scale[k] * left[i, k] * right[k, j]) / divisor
//
// Each element is computed in double, together with an error bound. If the bound leaves the rounded result in doubt,
// the element is recomputed with big integers. The file is compiled once per instruction set. The compiler may fuse
// multiplications and additions, because the bound holds either way.
//
// For the bound, let u = 2^-53 and l = weight * scale / divisor * left. Computing l takes at most four roundings. If
// each product l * right passes through at most R further roundings, then (Higham 2002, section 4.2)
//
//     error of the sum <= (R + 4) * u * sum(|l| * |right|), up to terms of order u^2.
//
// Each |right| is in turn bounded by the largest magnitude in its row. The error bound is then widened to cover two
// more roundings: one when the sum is added to the base, and one when the ends of the error interval are computed. This
// analysis ignores underflow, so elements with very small terms always go to the big-integer fallback.
#include "products.hpp"

#include <new>

#include "dtypes.hpp"
#include "convert.hpp"

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

#if defined(__AVX512F__)
constexpr int kLanes = 8, kRows = 8, kVectors = 3;
#elif defined(__AVX2__)
constexpr int kLanes = 4, kRows = 6, kVectors = 2;
#else
constexpr int kLanes = 2, kRows = 2, kVectors = 4;
#endif
constexpr int kColumns = kLanes * kVectors;  // a multiple of kVecSize
typedef double Vector __attribute__((vector_size(8 * kLanes)));

constexpr int64_t kBlock = 32;          // terms per partial sum
constexpr double kSmallest = 0x1p-500;  // smaller factors go to the big-integer fallback

// Cache-line-aligned memory. std::unique_ptr cannot be used here (see inline.hpp).
class AlignedBuffer {
  public:
    explicit AlignedBuffer(int64_t size) : data_(static_cast<double*>(::operator new(static_cast<size_t>(size) * 8, kCacheLine))) {}
    ~AlignedBuffer() { ::operator delete(data_, kCacheLine); }
    AlignedBuffer(const AlignedBuffer&) = delete;
    AlignedBuffer& operator=(const AlignedBuffer&) = delete;
    double* get() const { return data_; }

  private:
    static constexpr std::align_val_t kCacheLine{64};
    double* data_;
};

// Packs kRows rows of `left`, multiplied by their coefficients, in [k][row] order. Also computes each row's error
// bound.
template <class Real>
static void pack_left(const LowRankFactors<Real>& f, const double* coefficients, int64_t row, int64_t rows,
                      double* packed, double* bounds) {
    const double roundings = kBlock + static_cast<double>(f.num_terms) / kBlock + 10.0, unit = roundings * 0x1.1p-53;
    for (int r = 0; r < kRows; ++r) {
        double sum = 0.0;
        bool has_tiny_term = false;
        for (int64_t k = 0; k < f.num_terms; ++k) {
            const double l = r < rows ? static_cast<double>(f.left[(row + r) * f.num_terms + k]) : 0.0;
            const double x = coefficients[k] * l;
            const double max_term = std::fabs(x) * f.right_max[k];
            has_tiny_term |= l != 0.0 && coefficients[k] != 0.0 && f.right_max[k] != 0.0 && (std::fabs(x) < kSmallest || max_term < kSmallest);
            packed[k * kRows + r] = x;
            sum += max_term;
        }
        bounds[r] = has_tiny_term ? INFINITY : sum == 0.0 ? 0.0 : sum * unit + 0x1p-1000;
    }
}

// Packs the columns [column, column + count) of `right` in [k][column] order.
template <class Real>
static void pack_right(const LowRankFactors<Real>& f, int64_t column, int count, double* packed) {
    for (int64_t k = 0; k < f.num_terms; ++k) {
        const Real* row = f.right + k * f.columns + column;
        double* to = packed + k * kColumns;
        if (count == kColumns)
            for (int c = 0; c < kColumns; ++c) to[c] = static_cast<double>(row[c]);
        else
            for (int c = 0; c < kColumns; ++c) to[c] = c < count ? static_cast<double>(row[c]) : 0.0;
    }
}

// Multiplies the outputs of pack_left and pack_right. Terms are summed in blocks, so the error grows with the block
// length plus the number of blocks, not with the number of terms.
INLINE void multiply(const double* left, const double* right, int64_t num_terms, double* out) {
    Vector totals[kRows][kVectors] = {};
    for (int64_t from = 0; from < num_terms; from += kBlock) {
        const int64_t to = from + kBlock < num_terms ? from + kBlock : num_terms;
        Vector sums[kRows][kVectors] = {};
        for (int64_t k = from; k < to; ++k) {
            Vector row[kVectors];
            for (int v = 0; v < kVectors; ++v) std::memcpy(&row[v], right + k * kColumns + v * kLanes, sizeof row[v]);
#pragma GCC unroll 8
            for (int r = 0; r < kRows; ++r) {
                const double x = left[k * kRows + r];
#pragma GCC unroll 4
                for (int v = 0; v < kVectors; ++v) sums[r][v] += x * row[v];
            }
        }
        for (int r = 0; r < kRows; ++r)
            for (int v = 0; v < kVectors; ++v) totals[r][v] += sums[r][v];
    }
    std::memcpy(out, totals, sizeof totals);
}

INLINE Doubles decode_any(int dtype, const uint8_t* data) {
    switch (dtype) {
        case F64: return decode<F64>(data);
        case F32: return decode<F32>(data);
        case F16: return decode<F16>(data);
        case BF16: return decode<BF16>(data);
        case F8_E4M3: return decode<F8_E4M3>(data);
        default: return decode<F8_E5M2>(data);
    }
}

// Describes the part of a row that is being written.
template <class Real>
struct RowContext {
    const LowRankFactors<Real>& factors;
    int64_t row, column;  // position of the first lane
    double bound;
    int count;  // lanes in use
};

// Computes `from` + `sums`, or `from` - `sums` if `subtract` is set. Rounds the result to `dtype` and writes it to
// `to`. Returns the rounded values.
template <class Real>
INLINE Doubles round_sum(const RowContext<Real>& context, int from_dtype, const uint8_t* from, const Doubles& sums,
                         bool subtract, int dtype, const Format& format, uint8_t* to, int64_t& exact_fallbacks) {
    const Doubles base = decode_any(from_dtype, from);
    if (context.bound == 0.0) {
        const Doubles rounded = encode(dtype, format, base, to);
        if (from_dtype == dtype) std::memcpy(to, from, static_cast<size_t>(kVecSize * format.size));
        return rounded;
    }
    const Doubles x = subtract ? base - sums : base + sums;
    const Doubles bound = context.bound + magnitude(x) * 0x1p-51;
    uint8_t low[8 * kVecSize], high[8 * kVecSize];
    const Doubles lowest = encode(dtype, format, x - bound, low);
    Doubles rounded = encode(dtype, format, x + bound, high);
    std::memcpy(to, high, static_cast<size_t>(kVecSize * format.size));
    // The result is certain if both ends of the error interval encode to the same bytes. This test does not work for
    // out-of-range values, because even different ones encode to the same bytes.
    const Longs out_of_range = ~((bound <= 0x1p1000) & (magnitude(lowest) <= format.largest) & (magnitude(rounded) <= format.largest));
    if (std::memcmp(low, high, static_cast<size_t>(context.count * format.size)) == 0 && !any(out_of_range)) return rounded;
    for (int l = 0; l < context.count; ++l) {
        const int size = format.size;
        const bool is_certain = std::memcmp(low + l * size, high + l * size, static_cast<size_t>(size)) == 0 && !out_of_range[l];
        if (is_certain || !(std::fabs(base[l]) <= kMaxDouble)) continue;
        ++exact_fallbacks;
        const Rounding rounding = dtype == F64 ? Rounding::nearest_even : Rounding::to_odd;
        const ExactElement exact = add_products_exact(context.factors, context.row, context.column + l, base[l], subtract, rounding);
        uint8_t one[8 * kVecSize];
        rounded[l] = encode(dtype, format, splat(exact.value), one)[0];
        const bool keep_bits = exact.is_base && from_dtype == dtype;
        std::memcpy(to + l * size, keep_bits ? from + l * size : one, static_cast<size_t>(size));
    }
    return rounded;
}

// Writes up to one vector of elements of one row, starting `offset` elements into the region.
template <class Real>
INLINE void write_elements(const MatrixTile& region, const RowContext<Real>& context, int64_t offset, const double* sums, ProductStats& stats) {
    const Format format = get_format(region.out_dtype), base_format = get_format(region.dtype);
    uint8_t base[8 * kVecSize] = {0}, out[8 * kVecSize];
    std::memcpy(base, region.base + offset * base_format.size, static_cast<size_t>(context.count * base_format.size));
    const Doubles products = load<Doubles>(reinterpret_cast<const uint8_t*>(sums));
    const Doubles rounded = round_sum(context, region.dtype, base, products, false, region.out_dtype, format, out, stats.exact_fallbacks);
    std::memcpy(region.out + offset * format.size, out, static_cast<size_t>(context.count * format.size));
    const Doubles base_values = decode_any(region.dtype, base);
    for (int l = 0; l < context.count; ++l) {
        stats.nonzero += rounded[l] != 0.0;
        // Elements are not visited in row-major order, so keep the minimum index.
        const auto record_first = [&](int64_t& first_index) { first_index = first_index < 0 || offset + l < first_index ? offset + l : first_index; };
        if (!(std::fabs(base_values[l]) <= kMaxDouble)) record_first(stats.first_nonfinite);
        if (!(std::fabs(rounded[l]) <= format.largest)) record_first(stats.first_overflow);
    }
    if (!region.predicted) return;
    uint8_t predicted[8 * kVecSize];
    int64_t unused = 0;
    round_sum(context, region.out_dtype, out, products, true, region.dtype, base_format, predicted, unused);
    std::memcpy(region.predicted + offset * base_format.size, predicted, static_cast<size_t>(context.count * base_format.size));
}

template <class Real>
static void add_products(const MatrixTile& region, const LowRankFactors<Real>& f, ProductStats& stats) {
    const int64_t end = region.start + region.size, first = region.start / f.columns;
    const int64_t num_rows = (end + f.columns - 1) / f.columns - first, num_tiles = (num_rows + kRows - 1) / kRows;
    const AlignedBuffer coefficients(f.num_terms), left(num_tiles * kRows * f.num_terms), right(kColumns * f.num_terms);
    const AlignedBuffer bounds(num_tiles * kRows);
    for (int64_t k = 0; k < f.num_terms; ++k)
        coefficients.get()[k] = static_cast<double>(f.weights[k]) * f.scales[k] / static_cast<double>(f.divisor);
    const auto rows_in = [&](int64_t tile) { return num_rows - tile * kRows < kRows ? num_rows - tile * kRows : kRows; };
    const auto packed_tile = [&](int64_t tile) { return left.get() + tile * kRows * f.num_terms; };
    for (int64_t tile = 0; tile < num_tiles; ++tile)
        pack_left(f, coefficients.get(), first + tile * kRows, rows_in(tile), packed_tile(tile), bounds.get() + tile * kRows);
    alignas(64) double sums[kRows * kColumns];
    for (int64_t column = 0; column < f.columns; column += kColumns) {
        const int count = static_cast<int>(f.columns - column < kColumns ? f.columns - column : kColumns);
        pack_right(f, column, count, right.get());
        for (int64_t tile = 0; tile < num_tiles; ++tile) {
            multiply(packed_tile(tile), right.get(), f.num_terms, sums);
            for (int r = 0; r < rows_in(tile); ++r) {
                const int64_t row = first + tile * kRows + r;
                for (int c = 0; c < count; c += kVecSize) {
                    // Skip the lanes before the start or after the end of the region.
                    int64_t from = row * f.columns + column + c, to = from + (count - c < kVecSize ? count - c : kVecSize);
                    const int64_t num_skipped = from < region.start ? region.start - from : 0;
                    to = to < end ? to : end;
                    if (from + num_skipped >= to) continue;
                    alignas(64) double lanes[kVecSize] = {0};
                    const int num_used = static_cast<int>(to - from - num_skipped);
                    std::memcpy(lanes, sums + r * kColumns + c + num_skipped, static_cast<size_t>(num_used) * 8);
                    const RowContext<Real> context{f, row, column + c + num_skipped, bounds.get()[tile * kRows + r], num_used};
                    write_elements(region, context, from + num_skipped - region.start, lanes, stats);
                }
            }
        }
    }
}

}  // namespace

void add_products_f32(const MatrixTile& region, const LowRankFactors<float>& factors,
                      ProductStats& stats) { add_products(region, factors, stats); }
void add_products_f64(const MatrixTile& region, const LowRankFactors<double>& factors,
                      ProductStats& stats) { add_products(region, factors, stats); }

}  // namespace spikemesh::ISA
