// Propagates spikes through block-sparse projections (see events.hpp). Each spike adds one contiguous row of a
// block to the sums of that block's outputs.
//
// Rows are added kBatch at a time, so that the sums are loaded and stored once per batch. Reading the rows from memory
// takes most of the time, so later rows are prefetched at the pace at which the current ones are read.
#pragma once
#include <cstring>
#include <type_traits>

#include "event_common.hpp"

namespace spikemesh::ISA {
namespace {

constexpr int kBatch = 8;  // 8 rows times 3 spikes times an 8-bit weight fit in 16 bits
constexpr int kLineBytes = 64;
constexpr int kPrefetchBytes = 8192;  // how far ahead rows are prefetched

// The type in which weights are summed, and the type that holds a weight times a spike count.
template <WeightDType dtype>
using SumOf = std::conditional_t<dtype == WeightDType::Float, float, int32_t>;
template <WeightDType dtype>
using ProductOf = std::conditional_t<dtype == WeightDType::Float, float, int16_t>;

INLINE int32_t low_nibble(uint8_t pair) { return static_cast<int8_t>(pair << 4) >> 4; }

// Rows of one block that are added together.
struct RowBatch {
    const uint8_t* rows[kBatch];
    const uint8_t* later[kBatch];  // the rows to prefetch
    uint8_t num_spikes[kBatch];    // 0 for the rows that pad a group's last batch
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
INLINE void add_columns(const RowBatch& batch, const float* counts, int j, int, float* __restrict sums) {
    using Part = typename Vector<float, lanes>::Type;
    Part total = load_vector<Part>(sums + j);
#pragma GCC unroll 8
    for (int r = 0; r < kBatch; ++r) total += counts[r] * load_vector<Part>(batch.rows[r] + 4 * j);
    std::memcpy(sums + j, &total, sizeof total);
}

// Adds the bytes from index j of each row. With 4-bit weights, the high nibbles belong to the outputs from `half` on.
template <WeightDType dtype, int lanes>
INLINE void add_columns(const RowBatch& batch, const int16_t* counts, int j, int half, int32_t* __restrict sums) {
    using Shorts = typename Vector<int16_t, lanes>::Type;
    Shorts low{}, high{};
#pragma GCC unroll 8
    for (int r = 0; r < kBatch; ++r) {
        const Shorts x = load_widened<lanes>(batch.rows[r] + j);
        low += counts[r] * (dtype == WeightDType::Int4 ? x << 12 >> 12 : x);
        if constexpr (dtype == WeightDType::Int4) high += counts[r] * (x >> 4);
    }
    add_widened<lanes>(sums + j, low);
    if constexpr (dtype == WeightDType::Int4) add_widened<lanes>(sums + half + j, high);
}

// Adds the columns [j, end) with vectors of decreasing size, so that nothing beyond a row is read.
template <WeightDType dtype, int lanes, class Count, class Sum>
INLINE void add_tail(const RowBatch& batch, const Count* counts, int j, int end, int half, Sum* sums) {
    for (; j + lanes <= end; j += lanes) add_columns<dtype, lanes>(batch, counts, j, half, sums);
    if constexpr (lanes > 1) add_tail<dtype, (lanes > 8 ? lanes / 2 : 1)>(batch, counts, j, end, half, sums);
}

// Prefetches into the L2 cache, which can wait for more lines at once than L1. That makes large models much faster.
INLINE void prefetch_rows(const RowBatch& batch, int offset) {
#pragma GCC unroll 8
    for (int r = 0; r < kBatch; ++r) __builtin_prefetch(batch.later[r] + offset, 0, 2);
}

template <WeightDType dtype>
INLINE void add_batch(const RowBatch& batch, const BlockRows& blocks, SumOf<dtype>* __restrict sums) {
    using Count = ProductOf<dtype>;
    constexpr int lanes = kRegisterBytes / sizeof(Count), column_bytes = dtype == WeightDType::Float ? 4 : 1;
    constexpr int per_line = kLineBytes / column_bytes;
    Count counts[kBatch];
    for (int r = 0; r < kBatch; ++r) counts[r] = batch.num_spikes[r];
    const int half = blocks.row_bytes, end = dtype == WeightDType::Int4 ? blocks.row_length / 2 : blocks.row_length;
    int j = 0;
    for (; j + per_line <= end; j += per_line) {
        prefetch_rows(batch, j * column_bytes);
        for (int k = 0; k < per_line; k += lanes) add_columns<dtype, lanes>(batch, counts, j + k, half, sums);
    }
    if (j < end) prefetch_rows(batch, j * column_bytes);
    prefetch_rows(batch, half - 1);  // rows are not aligned to cache lines
    add_tail<dtype, lanes>(batch, counts, j, end, half, sums);
    if (dtype == WeightDType::Int4 && end < half)  // the last byte of an odd row holds only one weight
        for (int r = 0; r < kBatch; ++r) sums[end] += counts[r] * low_nibble(batch.rows[r][end]);
}

// Adds the rows of `events`, which are positions in a shuffled population of `size` neurons, to the projection's `sums`.
// `rows` is scratch space for one pointer per event.
template <WeightDType dtype>
__attribute__((noinline)) static void add_rows(const BlockRows& blocks, int size, const SpikeList& events, const uint8_t** __restrict rows,
                                               SumOf<dtype>* __restrict sums) {
    const int per_group = size / blocks.num_groups, count = events.count;
    for (int group = 0, i = 0; group < blocks.num_groups; ++group) {
        const uint8_t* block = blocks.weights + group * blocks.block_bytes;
        for (const int first = group * per_group; i < count && events.neurons[i] < first + per_group; ++i)
            rows[i] = block + static_cast<int64_t>(events.neurons[i] - first) * blocks.row_bytes;
    }
    const int ahead = max(kBatch, kPrefetchBytes / max(blocks.row_bytes, kLineBytes));
    for (int i = 0; i < count;) {
        const int group = events.neurons[i] / per_group, end = (group + 1) * per_group;
        int length = min(kBatch, count - i);
        while (events.neurons[i + length - 1] >= end) --length;
        RowBatch batch;
#pragma GCC unroll 8
        for (int r = 0; r < kBatch; ++r) {
            batch.rows[r] = rows[r < length ? i + r : i];
            batch.num_spikes[r] = r < length ? events.num_spikes[i + r] : 0;
            batch.later[r] = rows[min(i + ahead + r, count - 1)];
        }
        add_batch<dtype>(batch, blocks, sums + group * blocks.row_length);
        i += length;
    }
}

INLINE void add_rows(const BlockRows& blocks, int size, const SpikeList& events, const uint8_t** rows, float* sums) {
    add_rows<WeightDType::Float>(blocks, size, events, rows, sums);
}
INLINE void add_rows(const BlockRows& blocks, int size, const SpikeList& events, const uint8_t** rows, int32_t* sums) {
    blocks.dtype == WeightDType::Int4 ? add_rows<WeightDType::Int4>(blocks, size, events, rows, sums)
                                      : add_rows<WeightDType::Int8>(blocks, size, events, rows, sums);
}

}  // namespace
}  // namespace spikemesh::ISA
