// Multiplies events by a block-sparse matrix (see events.hpp). Each event adds one contiguous row of weights, times its
// level, to the sums of its group's outputs.
//
// Rows are added kBatch at a time, so that the sums are loaded and stored once per batch. Reading the rows from memory
// takes most of the time, so later rows are prefetched at the pace at which the current ones are read.
#pragma once
#include <cstring>
#include <type_traits>

#include "event_common.hpp"

namespace spikemesh::ISA {
namespace {

constexpr int kBatch = 8;
constexpr int kLineBytes = 64;
constexpr int kPrefetchBytes = 8192;  // how far ahead rows are prefetched

// The type in which weights are summed, and the type that holds a weight times a level.
template <WeightDType dtype>
using SumOf = std::conditional_t<dtype == WeightDType::Float, float, int32_t>;
template <WeightDType dtype>
using ProductOf = std::conditional_t<dtype == WeightDType::Float, float, int16_t>;

INLINE int32_t low_nibble(uint8_t pair) { return static_cast<int8_t>(pair << 4) >> 4; }

// Rows of one group that are added together.
struct RowBatch {
    const uint8_t* rows[kBatch];
    const uint8_t* later[kBatch];  // the rows to prefetch
    uint8_t levels[kBatch];        // 0 for the rows that pad a group's last batch
};

template <class T, int lanes>
struct Vector {
    typedef T Type __attribute__((vector_size(lanes * sizeof(T))));
};

template <class V>
INLINE V load_vector(const void* data) {
    V x;
    std::memcpy(&x, data, sizeof x);
    return x;
}

// Loads bytes and sign-extends them to 16 bits. GCC's portable conversion takes several instructions on x86.
template <int lanes>
INLINE auto load_widened(const uint8_t* data) {
    using Shorts = typename Vector<int16_t, lanes>::Type;
#if defined(__AVX512BW__)
    if constexpr (lanes == 32) return (Shorts)_mm512_cvtepi8_epi16(load_vector<__m256i>(data));
#endif
#if defined(__AVX2__)
    if constexpr (lanes == 16) return (Shorts)_mm256_cvtepi8_epi16(load_vector<__m128i>(data));
#endif
#if defined(__SSE2__)
    if constexpr (lanes == 8) {
        const __m128i bytes = _mm_set_epi64x(0, load_vector<int64_t>(data));
        return (Shorts)_mm_unpacklo_epi8(bytes, bytes) >> 8;
    }
#endif
    return __builtin_convertvector(load_vector<typename Vector<int8_t, lanes>::Type>(data), Shorts);
}

template <int lanes, class Shorts>
INLINE void add_widened(int32_t* sums, Shorts x) {
    using Wide = typename Vector<int32_t, lanes>::Type;
    const Wide total = load_vector<Wide>(sums) + __builtin_convertvector(x, Wide);
    std::memcpy(sums, &total, sizeof total);
}

// Adds the floats from index j of each row, in row order.
template <WeightDType, int lanes>
INLINE void add_columns(const RowBatch& batch, const float* levels, int j, int, float* __restrict sums) {
    using Part = typename Vector<float, lanes>::Type;
    Part total = load_vector<Part>(sums + j);
#pragma GCC unroll 8
    for (int r = 0; r < kBatch; ++r) total += levels[r] * load_vector<Part>(batch.rows[r] + 4 * j);
    std::memcpy(sums + j, &total, sizeof total);
}

// Adds the bytes from index j of each row. With 4-bit weights, the high nibbles belong to the outputs from `half` on.
template <WeightDType dtype, int lanes>
INLINE void add_columns(const RowBatch& batch, const int16_t* levels, int j, int half, int32_t* __restrict sums) {
    using Shorts = typename Vector<int16_t, lanes>::Type;
    constexpr int run = dtype == WeightDType::Int4 ? kBatch : 2;  // this many products add up within 16 bits
    Shorts high{};
#pragma GCC unroll 4
    for (int first = 0; first < kBatch; first += run) {
        Shorts low{};
#pragma GCC unroll 8
        for (int r = first; r < first + run; ++r) {
            const Shorts x = load_widened<lanes>(batch.rows[r] + j);
            low += levels[r] * (dtype == WeightDType::Int4 ? x << 12 >> 12 : x);
            if constexpr (dtype == WeightDType::Int4) high += levels[r] * (x >> 4);
        }
        add_widened<lanes>(sums + j, low);
    }
    if constexpr (dtype == WeightDType::Int4) add_widened<lanes>(sums + half + j, high);
}

// Adds the columns [j, end) with vectors of decreasing size, so that nothing beyond a row is read.
template <WeightDType dtype, int lanes, class Level, class Sum>
INLINE void add_tail(const RowBatch& batch, const Level* levels, int j, int end, int half, Sum* sums) {
    for (; j + lanes <= end; j += lanes) add_columns<dtype, lanes>(batch, levels, j, half, sums);
    if constexpr (lanes > 1) add_tail<dtype, (lanes > 8 ? lanes / 2 : 1)>(batch, levels, j, end, half, sums);
}

// Prefetches into the L2 cache, which can wait for more lines at once than L1. That makes large models much faster.
INLINE void prefetch_rows(const RowBatch& batch, int offset) {
#pragma GCC unroll 8
    for (int r = 0; r < kBatch; ++r) __builtin_prefetch(batch.later[r] + offset, 0, 2);
}

template <WeightDType dtype>
INLINE void add_batch(const RowBatch& batch, const EventMatrix& matrix, SumOf<dtype>* __restrict sums) {
    using Level = ProductOf<dtype>;
    constexpr int lanes = kRegisterBytes / sizeof(Level), column_bytes = dtype == WeightDType::Float ? 4 : 1;
    constexpr int per_line = kLineBytes / column_bytes;
    Level levels[kBatch];
    for (int r = 0; r < kBatch; ++r) levels[r] = batch.levels[r];
    const int half = matrix.row_bytes, end = dtype == WeightDType::Int4 ? matrix.row_length / 2 : matrix.row_length;
    int j = 0;
    for (; j + per_line <= end; j += per_line) {
        prefetch_rows(batch, j * column_bytes);
        for (int k = 0; k < per_line; k += lanes) add_columns<dtype, lanes>(batch, levels, j + k, half, sums);
    }
    if (j < end) prefetch_rows(batch, j * column_bytes);
    prefetch_rows(batch, half - 1);  // rows are not aligned to cache lines
    add_tail<dtype, lanes>(batch, levels, j, end, half, sums);
    if (dtype == WeightDType::Int4 && end < half)  // the last byte of an odd row holds only one weight
        for (int r = 0; r < kBatch; ++r) sums[end] += levels[r] * low_nibble(batch.rows[r][end]);
}

// Writes the sum of the events' rows, each times its level, to `sums`. `rows` has room for one pointer per event.
template <WeightDType dtype>
__attribute__((noinline)) static void sum_event_rows(const EventMatrix& matrix, const EventList& events,
                                                     const uint8_t** __restrict rows, SumOf<dtype>* __restrict sums) {
    std::memset(sums, 0, matrix.num_groups * matrix.row_length * sizeof *sums);
    const int count = events.count;
    for (int i = 0; i < count; ++i) rows[i] = matrix.weights + static_cast<int64_t>(events.inputs[i]) * matrix.row_bytes;
    const int ahead = max(kBatch, kPrefetchBytes / max(matrix.row_bytes, kLineBytes));
    for (int i = 0; i < count;) {
        const int group = events.inputs[i] / matrix.fan_in;
        const int end = (group + 1) * matrix.fan_in;
        int length = min(kBatch, count - i);
        while (events.inputs[i + length - 1] >= end) --length;
        RowBatch batch;
#pragma GCC unroll 8
        for (int r = 0; r < kBatch; ++r) {
            batch.rows[r] = rows[r < length ? i + r : i];
            batch.levels[r] = r < length ? events.levels[i + r] : 0;
            batch.later[r] = rows[min(i + ahead + r, count - 1)];
        }
        add_batch<dtype>(batch, matrix, sums + group * matrix.row_length);
        i += length;
    }
}

// Writes the product of a matrix and a population's events to y.
static void multiply(const EventMatrix& matrix, const EventList& events, const Scratch& scratch, float* __restrict y) {
    const int size = matrix.num_groups * matrix.row_length;
    const float unit = events.unit;
    if (matrix.dtype == WeightDType::Float) {
        sum_event_rows<WeightDType::Float>(matrix, events, scratch.rows, y);
        for (int n = 0; n < size; ++n) y[n] *= unit;
        return;
    }
    if (matrix.dtype == WeightDType::Int8)
        sum_event_rows<WeightDType::Int8>(matrix, events, scratch.rows, scratch.sums);
    else
        sum_event_rows<WeightDType::Int4>(matrix, events, scratch.rows, scratch.sums);
    for (int n = 0; n < size; ++n) y[n] = static_cast<float>(scratch.sums[n]) * matrix.scale[n] * unit;
}

}  // namespace
}  // namespace spikemesh::ISA
