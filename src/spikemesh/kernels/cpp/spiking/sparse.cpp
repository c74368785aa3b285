// Products of a sparse weight matrix with activations [inputs, tokens], and their gradients (see sparse.hpp).
//
// A *synapse* is a stored weight. Tokens are processed in *passes* of a few vectors. For each pass, a range of inputs
// is copied into a contiguous *tile*. Each matrix row is summed in blocks of 192 inputs, which give its *partial sums*.
// Spikes arrive packed into bits, with one *plane* per bit of the spike count (see spikes.hpp).
//
// The file is compiled once per instruction set. Synapses are always summed in the same order, and multiplying by 0 or
// 1 is exact with or without fused multiply-add. Products with 0/1 spikes are therefore bit-identical on all
// instruction sets.
#include "sparse.hpp"

#include "vectors.hpp"

namespace spikemesh::ISA {

// How many vectors of tokens are summed at a time for one row: kSums for packed spikes, and kSumsOfFloats for float
// inputs. Both leave enough registers for the rest of the loop. kSums is a power of two, so that a pass never straddles
// two of the 256-token blocks in which spikes are packed.
constexpr int kSums = kRegisters == 32 && kVecSize == 4 ? 16 : 8;
constexpr int kSumsOfFloats = kRegisters == 16 ? 12 : kSums;
constexpr int64_t kPassTokens = kSums * kVecSize;
static_assert(kBlockTokens % kPassTokens == 0 && kSumsOfFloats * kVecSize <= kMaxPassTokens);

// ---- packing spikes -------------------------------------------------------------------------------------------------

bool pack_spikes(const float* x, int64_t num_tokens, Range range, int64_t feature, int64_t num_features, uint8_t* bits) {
    Ints non_binary{};
    for (int64_t f = range.first; f < range.last; ++f)
        for (int64_t block = 0; block < num_blocks(num_tokens); ++block) {
            const float* source = x + f * num_tokens + block * kBlockTokens;
            uint64_t packed[kBlockWords] = {};
            const int64_t num_left = num_tokens - block * kBlockTokens, count = num_left < kBlockTokens ? num_left : kBlockTokens;
            for (int64_t offset = 0; offset < count; offset += kVecSize) {
                const Floats v = load_partial(source + offset, count - offset);
                non_binary |= (v != 0.0f) & (v != 1.0f);
                packed[offset / 64] |= static_cast<uint64_t>(to_bitmask(v != 0.0f)) << offset % 64;
            }
            const int64_t to = feature + f - range.first;
            std::memcpy(bits + (block * num_features + to) * kBlockBytes, packed, sizeof packed);
            if (to_bitmask(non_binary)) return false;
        }
    return true;
}

// ---- prefetching ----------------------------------------------------------------------------------------------------

// Prefetches upcoming synapses when rows are read whole. Synapses are read sequentially, but the hardware prefetcher
// misses this because scattered reads of activations come in between. Two cache lines are prefetched, since the
// synapses of one partial sum rarely span more.
template <class T>
INLINE void prefetch_ahead(const T* source) {
    constexpr int64_t ahead = 128, line = 64 / sizeof(T);
    __builtin_prefetch(source + ahead);
    __builtin_prefetch(source + ahead + line);
}

// Prefetches the first few synapses at `source`, for kernels that read only one tile's share of each row at a time.
template <class T>
INLINE void prefetch_start(const T* source) {
    for (int64_t offset = 0; offset < 64; offset += 64 / sizeof(T)) __builtin_prefetch(source + offset);
}

// Prefetches one row of activations. Consecutive rows are memory pages apart, too far for the hardware prefetcher.
template <int vectors>
INLINE void prefetch_row(const float* row) {
    for (int offset = 0; offset < vectors * kVecSize; offset += 16) __builtin_prefetch(row + offset);
}

// Returns the input index of each synapse.
template <class Index>
INLINE const Index* input_indices(const Synapses& synapses) {
    return static_cast<const Index*>(synapses.inputs);
}

// Prefetches the synapses that the current tile needs from the row after next. They do not follow this row's synapses
// in memory, because the synapses of other tiles lie in between. `values` holds the weights or their gradients.
template <class Index>
INLINE void prefetch_synapses(const Synapses& synapses, int64_t row, Range sums, const float* values) {
    if (row + 2 >= synapses.num_rows) return;
    const int64_t first = synapses.bounds[(row + 2) * synapses.num_sums + sums.first];
    prefetch_start(input_indices<Index>(synapses) + first), prefetch_start(values + first);
}

// ---- input access ---------------------------------------------------------------------------------------------------

// A range of inputs and a range of tokens.
struct Part {
    Range inputs;
    int64_t token, count;
};

// Returns the address of the byte that holds an input's spike at `token`.
INLINE const uint8_t* spikes_at(const Activations& source, int64_t token, int64_t input, int64_t num_inputs) {
    return source.bits + word_offset(token / 64, input * source.planes, num_inputs * source.planes) + token % 64 / 8;
}

// A contiguous copy of `num_vectors` vectors of tokens per input, zero-padded after the last token.
template <int num_vectors>
struct Tile {
    static constexpr int vectors = num_vectors;
    static constexpr bool whole_rows = false;
    const float* data;  // the address that input 0 would have
    const float* at(int64_t input) const { return data + input * (vectors * kVecSize); }
    static Floats add(Floats sum, Floats w, const float* source, int v) { return sum + w * load(source + v * kVecSize); }

    static Tile fill(const Activations& source, int64_t num_inputs, const Part& part, float* to) {
        const Tile tile{to - part.inputs.first * (vectors * kVecSize)};
        for (int64_t i = part.inputs.first; i < part.inputs.last; ++i, to += vectors * kVecSize) {
            if (source.bits) {
                const uint8_t* bits = spikes_at(source, part.token, i, num_inputs);
                for (int v = 0; v < vectors; ++v) store(to + v * kVecSize, expand_bits(bits, v));
                if (source.planes == 2)
                    for (int v = 0; v < vectors; ++v)
                        store(to + v * kVecSize, load(to + v * kVecSize) + 2.0f * expand_bits(bits + kBlockBytes, v));
            } else if (const float* x = source.x + i * source.num_tokens + part.token; part.count >= vectors * kVecSize) {
                prefetch_row<vectors>(x + 4 * source.num_tokens);
                for (int v = 0; v < vectors; ++v) store(to + v * kVecSize, load(x + v * kVecSize));
            } else {
                std::memset(to, 0, vectors * kVecSize * sizeof(float));
                std::memcpy(to, x, static_cast<size_t>(part.count) * sizeof(float));
            }
        }
        return tile;
    }
};

#if defined(__AVX512F__)

// Reads packed spikes directly. AVX-512 can add a weight under a bit mask, so no tile is needed.
template <int num_vectors, int planes>
struct PackedInputs {
    static constexpr int vectors = num_vectors;
    static constexpr bool whole_rows = true;
    const uint8_t* data;
    const uint8_t* at(int64_t input) const { return data + input * (planes * kBlockBytes); }
    static Floats add(Floats sum, Floats w, const uint8_t* source, int v) {
        sum = add_where(source + 2 * v, sum, w);
        return planes == 2 ? add_where(source + kBlockBytes + 2 * v, sum, w + w) : sum;
    }
    static Floats add_where(const uint8_t* bits, Floats sum, Floats w) {
        uint16_t mask;
        std::memcpy(&mask, bits, sizeof mask);
        return (Floats)_mm512_mask_add_ps((__m512)sum, mask, (__m512)sum, (__m512)w);
    }
};

#endif

// A strided view of rows of tokens, either in the original array or in scratch memory.
template <class Float>
struct Rows {
    Float* data;
    int64_t stride;
    Float* at(int64_t row) const { return data + row * stride; }
};

// Returns the range of partial sums that covers a range of inputs.
INLINE Range sum_range(Range inputs) { return {inputs.first / kSumInputs, num_sums(inputs.last)}; }

// Calls work(inputs) for each range of inputs that fits in a tile. Calls it once if there are no inputs.
template <class Work>
INLINE void for_each_input_range(int64_t num_inputs, const Work& work) {
    for (int64_t first = 0; first == 0 || first < num_inputs; first += kTileInputs)
        work(Range{first, num_inputs - first < kTileInputs ? num_inputs : first + kTileInputs});
}

// ---- forward pass and input gradient --------------------------------------------------------------------------------

// Sums weight * input over the synapses [s, end).
template <class Index, class Inputs>
INLINE void add_synapses(const Synapses& synapses, int64_t s, int64_t end, const Inputs& inputs, Floats* sums) {
    for (int v = 0; v < Inputs::vectors; ++v) sums[v] = Floats{};
    const Index* indices = input_indices<Index>(synapses);
    if (Inputs::whole_rows) prefetch_ahead(indices + s), prefetch_ahead(synapses.values + s);
    for (; s < end; ++s) {
        const auto source = inputs.at(indices[s]);
        const Floats w = splat(synapses.values[s]);
        for (int v = 0; v < Inputs::vectors; ++v) sums[v] = Inputs::add(sums[v], w, source, v);
    }
}

// For every row, computes the partial sums in the range `sums` for `count` tokens. Adds them to the running total in
// `previous` and stores the new total in `to`. If the range starts at 0, there is no total yet and `previous` is not
// read.
template <class Index, class Inputs>
static void multiply_part(const Synapses& synapses, const Inputs& inputs, Range sums, int64_t count,
                          Rows<float> previous, Rows<float> to) {
    constexpr int vectors = Inputs::vectors;
    float padded[vectors * kVecSize];
    for (int64_t row = 0; row < synapses.num_rows; ++row) {
        float* const result = count < vectors * kVecSize ? padded : to.at(row);
        prefetch_row<vectors>(to.at(row) + 2 * to.stride);
        if (!Inputs::whole_rows) prefetch_synapses<Index>(synapses, row, sums, synapses.values);
        const int32_t* bounds = synapses.bounds + row * synapses.num_sums;
        for (int64_t k = sums.first; k < sums.last; ++k) {
            Floats sum[vectors];
            add_synapses<Index>(synapses, bounds[k], bounds[k + 1], inputs, sum);
            const float* before = k > sums.first ? result : previous.at(row);
            for (int v = 0; v < vectors; ++v) store(result + v * kVecSize, k == 0 ? sum[v] : load(before + v * kVecSize) + sum[v]);
        }
        if (result == padded) std::memcpy(to.at(row), padded, static_cast<size_t>(count) * sizeof(float));
    }
}

template <class Index, int vectors>
static void multiply_tiles(const Synapses& synapses, const Activations& source, int64_t token, int64_t count, float* y, float* scratch) {
    const Rows<float> result{y + token, source.num_tokens}, sums{scratch + tile_size(synapses.num_inputs), vectors * kVecSize};
    for_each_input_range(synapses.num_inputs, [&](Range part) {
        const auto tile = Tile<vectors>::fill(source, synapses.num_inputs, {part, token, count}, scratch);
        const bool is_last = part.last == synapses.num_inputs;
        multiply_part<Index>(synapses, tile, sum_range(part), is_last ? count : sums.stride, sums, is_last ? result : sums);
    });
}

// Calls work(token, count) for passes of at most `pass` tokens.
template <class Work>
INLINE void for_each_pass(Range tokens, int64_t pass, const Work& work) {
    for (int64_t token = tokens.first; token < tokens.last; token += pass)
        work(token, tokens.last - token < pass ? tokens.last - token : pass);
}

#if defined(__AVX512F__)

template <class Index, int planes>
static void multiply_packed(const Synapses& synapses, const Activations& source, Range tokens, float* y) {
    for_each_pass(tokens, kBlockTokens, [&](int64_t token, int64_t count) {
        const uint8_t* bits = spikes_at(source, token, 0, synapses.num_inputs);
        const Rows<float> result{y + token, source.num_tokens};
        const Range sums{0, synapses.num_sums};
        if (count <= kBlockTokens / 8) multiply_part<Index>(synapses, PackedInputs<2, planes>{bits}, sums, count, result, result);
        else if (count <= kBlockTokens / 2) multiply_part<Index>(synapses, PackedInputs<8, planes>{bits}, sums, count, result, result);
        else multiply_part<Index>(synapses, PackedInputs<16, planes>{bits}, sums, count, result, result);
    });
}

#endif

template <class Index>
static void multiply_indexed(const Synapses& synapses, const Activations& source, Range tokens, float* y, float* scratch) {
#if defined(__AVX512F__)
    if (source.bits) return (source.planes == 2 ? multiply_packed<Index, 2> : multiply_packed<Index, 1>)(synapses, source, tokens, y);
#endif
    const int max_vectors = source.bits ? kSums : kSumsOfFloats;
    for_each_pass(tokens, max_vectors * kVecSize, [&](int64_t token, int64_t count) {
        const auto kernel = count <= kPassTokens / 8   ? multiply_tiles<Index, kSums / 8>
                        : count <= kPassTokens / 2 ? multiply_tiles<Index, kSums / 2>
                        : count <= kPassTokens     ? multiply_tiles<Index, kSums>
                                                   : multiply_tiles<Index, kSumsOfFloats>;
        kernel(synapses, source, token, count, y, scratch);
    });
}

void multiply(const Synapses& synapses, const Activations& source, Range tokens, float* y, float* scratch) {
    const auto kernel = synapses.narrow ? multiply_indexed<uint16_t> : multiply_indexed<int32_t>;
    kernel(synapses, source, tokens, y, scratch);
}

// ---- weight gradient ------------------------------------------------------------------------------------------------

constexpr int kGroupSize = 8;  // synapses processed at a time, with one register each

// Adds the contribution of one pass of tokens to the gradients of `count` (at most eight) synapses of one row.
template <class Inputs, class Index>
INLINE void correlate_group(const Inputs& inputs, const Index* columns, int64_t count, const float* grad, float* grad_values) {
    if (Inputs::whole_rows) prefetch_ahead(columns), prefetch_ahead(grad_values);
    decltype(inputs.at(0)) source[kGroupSize];
    for (int g = 0; g < kGroupSize; ++g) source[g] = inputs.at(columns[g < count ? g : 0]);
    Floats sums[kGroupSize] = {};
#pragma GCC unroll 16
    for (int v = 0; v < Inputs::vectors; ++v) {
        const Floats d = load(grad + v * kVecSize);
        for (int g = 0; g < kGroupSize; ++g) sums[g] = Inputs::add(sums[g], d, source[g], v);
    }
    float totals[kGroupSize];
    for (int g = 0; g < kGroupSize; g += 4) {
        const Floats4 group_totals = reduce_sum4(sums + g);
        std::memcpy(totals + g, &group_totals, sizeof group_totals);
    }
    for (int64_t g = 0; g < count; ++g) grad_values[g] += totals[g];
}

template <class Index, class Inputs>
static void correlate_part(const Synapses& synapses, const Inputs& inputs, Range sums, int64_t count,
                           Rows<const float> grad_y, Range rows, float* grad_values) {
    float padded[Inputs::vectors * kVecSize] = {};
    for (int64_t row = rows.first; row < rows.last; ++row) {
        const float* grad = grad_y.at(row);
        prefetch_row<Inputs::vectors>(grad + 2 * grad_y.stride);
        if (!Inputs::whole_rows) prefetch_synapses<Index>(synapses, row, sums, grad_values);
        if (count < Inputs::vectors * kVecSize) {
            std::memcpy(padded, grad, static_cast<size_t>(count) * sizeof(float));
            grad = padded;
        }
        const int32_t* bounds = synapses.bounds + row * synapses.num_sums;
        int64_t s = bounds[sums.first];
        const int64_t end = bounds[sums.last];
        const Index* indices = input_indices<Index>(synapses);
        for (; s + kGroupSize <= end; s += kGroupSize) correlate_group(inputs, indices + s, kGroupSize, grad, grad_values + s);
        if (s < end) correlate_group(inputs, indices + s, end - s, grad, grad_values + s);
    }
}

// Copies `count` tokens of each gradient row to contiguous memory, padded with zeros.
static Rows<const float> gather_rows(Rows<const float> grad_y, int64_t count, Range rows, float* to) {
    for (int64_t row = rows.first; row < rows.last; ++row, to += kPassTokens) {
        prefetch_row<kSums>(grad_y.at(row) + 4 * grad_y.stride);
        std::memcpy(to, grad_y.at(row), static_cast<size_t>(count) * sizeof(float));
        std::memset(to + count, 0, static_cast<size_t>(kPassTokens - count) * sizeof(float));
    }
    return {to - rows.last * kPassTokens, kPassTokens};
}

template <class Index>
static void correlate_indexed(const Synapses& synapses, const Activations& source, const float* grad_y, Range rows,
                              float* grad_values, float* scratch) {
    const int64_t first_synapse = synapses.bounds[rows.first * synapses.num_sums];
    const int64_t last_synapse = synapses.bounds[rows.last * synapses.num_sums];
    std::memset(grad_values + first_synapse, 0, static_cast<size_t>(last_synapse - first_synapse) * sizeof(float));
    const Range tokens{0, source.num_tokens};
#if defined(__AVX512F__)
    if (source.bits)
        return for_each_pass(tokens, kBlockTokens, [&](int64_t token, int64_t count) {
            const uint8_t* bits = spikes_at(source, token, 0, synapses.num_inputs);
            const auto correlate_packed = [&](const auto& packed) {
                const Rows<const float> grads{grad_y + token, source.num_tokens};
                correlate_part<Index>(synapses, packed, {0, synapses.num_sums}, count, grads, rows, grad_values);
            };
            if (source.planes == 2) correlate_packed(PackedInputs<16, 2>{bits});
            else correlate_packed(PackedInputs<16, 1>{bits});
        });
#endif
    for_each_pass(tokens, kPassTokens, [&](int64_t token, int64_t count) {
        Rows<const float> grads{grad_y + token, source.num_tokens};
        const bool is_reused = synapses.num_inputs > kTileInputs;
        if (is_reused) grads = gather_rows(grads, count, rows, scratch + tile_size(synapses.num_inputs));
        for_each_input_range(synapses.num_inputs, [&](Range part) {
            const auto tile = Tile<kSums>::fill(source, synapses.num_inputs, {part, token, count}, scratch);
            correlate_part<Index>(synapses, tile, sum_range(part), is_reused ? kPassTokens : count, grads, rows, grad_values);
        });
    });
}

void correlate(const Synapses& synapses, const Activations& source, const float* grad_y, Range rows, float* grad_values,
               float* scratch) {
    const auto kernel = synapses.narrow ? correlate_indexed<uint16_t> : correlate_indexed<int32_t>;
    kernel(synapses, source, grad_y, rows, grad_values, scratch);
}

}  // namespace spikemesh::ISA
