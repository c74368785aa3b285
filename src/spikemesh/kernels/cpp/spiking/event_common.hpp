// Helpers for event-driven inference (see events.hpp) that push mode (one sequence) and pull mode (32 sequences) share:
// weight access, ring buffers, input currents, fast weights and the copy head. A *lane* holds one sequence, and a
// *population* is a layer of neurons.
//
// Only events.cpp includes the event_*.hpp files. Multiply-adds are fused only where the code says so.
#pragma once
#include "events.hpp"

#include <cstring>

#include "../isa.hpp"
#include "fast_weights_steps.hpp"
#include "copy_head_steps.hpp"

namespace spikemesh::ISA {
namespace {

// Returns leak * v + x with a single rounding, like torch.addcmul.
INLINE float integrate(float leak, float v, float x) { return __builtin_fmaf(leak, v, x); }

// Per-dtype weight access. `Sum` is the type that weights are summed in, and `Product` holds a weight times a spike
// count. at() returns the weight at index j + k of a list of synapses.
//
// The index j must be even, so that k alone determines which half of a byte holds a 4-bit weight. Every neuron's list
// of 4-bit weights is padded to an even length, so each list starts at an even index.
template <WeightDType dtype>
struct WeightTraits;
template <>
struct WeightTraits<WeightDType::Float> {
    using Sum = float;
    using Product = float;
    static constexpr int bits = 32;
    INLINE float at(const void* weights, uint32_t j, uint32_t k) { return static_cast<const float*>(weights)[j + k]; }
};
template <>
struct WeightTraits<WeightDType::Int8> {
    using Sum = int32_t;
    using Product = int16_t;
    static constexpr int bits = 8;
    INLINE int32_t at(const void* weights, uint32_t j, uint32_t k) { return static_cast<const int8_t*>(weights)[j + k]; }
};
template <>
struct WeightTraits<WeightDType::Int4> {
    using Sum = int32_t;
    using Product = int16_t;
    static constexpr int bits = 4;
    INLINE int32_t at(const void* weights, uint32_t j, uint32_t k) {
        const int32_t pair = static_cast<const int8_t*>(weights)[(j >> 1) + (k >> 1)];
        return k & 1 ? pair >> 4 : static_cast<int32_t>(static_cast<uint32_t>(pair) << 28) >> 28;
    }
};

template <WeightDType dtype>
INLINE const void* address(const void* weights, uint32_t j) {
    return static_cast<const uint8_t*>(weights) + static_cast<uint64_t>(j) * WeightTraits<dtype>::bits / 8;
}

// The neurons that spiked in push mode, in ascending order.
struct SpikeList {
    uint16_t* neurons;
    uint8_t* num_spikes;  // spike count per entry; used only for bursting populations and for blocks
    int count;
};

// Converts the summed weights of output n to a current.
INLINE float current(float sum, const float*, int) { return sum; }
INLINE float current(int32_t sum, const float* scale, int n) { return scale[n] * static_cast<float>(sum); }

// Returns the token from k steps ago, or -1 if there is none.
INLINE int32_t token_before(const EventNetwork& net, const EventState& state, int k, int lane) {
    const int64_t slot = (state.position + net.history_length - k) % net.history_length;
    return state.tokens[slot * state.num_lanes + lane];
}

// For a population whose spikes arrive late (axon delays), returns the spikes that it emitted k steps ago. There are
// `words` words per neuron.
INLINE uint32_t* delayed_spikes(const EventPopulation& p, const EventState& state, int k, int words = 1) {
    const int64_t slot = (state.position + p.num_axon_delays - k) % p.num_axon_delays;
    return state.delay_buffer + p.delay_offset + slot * p.size * words;
}

// Neurons in [delay_start(k), delay_start(k + 1)) have an axon delay of k tokens.
INLINE int delay_start(const EventPopulation& p, int k) {
    return static_cast<int>(static_cast<int64_t>(p.size) * k / p.num_axon_delays);
}

// Mirrors to_word_chars in ngrams.py. Returns zero for bytes that are not part of a word.
INLINE int32_t to_word_char(int32_t token) {
    const int32_t lowercase = token | 32;
    if (lowercase >= 'a' && lowercase <= 'z') return lowercase;
    return (token >= '0' && token <= '9') || token == '_' || token == '\'' || token >= 128 ? token : 0;
}

// Returns the row of an n-gram embedding table that the latest tokens select. Mirrors lookup_rows in ngrams.py.
INLINE int64_t lookup_row(const EventNgrams& table, const EventNetwork& net, const EventState& state, int lane) {
    if (table.order == kByLine) {
        int column = 0;
        while (column < table.num_rows - 1 && token_before(net, state, column, lane) != '\n') ++column;
        return column;
    }
    int64_t value = 0;
    const auto mix_in = [&](int64_t item) { value = (value * 1000003 + item) & 0x7FFFFFFF; };
    for (int k = 0; k < table.order; ++k) mix_in(token_before(net, state, k, lane) + 1);
    if (table.order == kByWord)
        for (int k = 0, letter; k < kMaxWord && (letter = to_word_char(token_before(net, state, k, lane))); ++k) mix_in(letter);
    return (value * 2654435761 >> 7) % table.num_rows;
}

// Writes the input currents of one lane to u, with `stride` floats between channels.
INLINE void input_currents(const EventNetwork& net, const EventState& state, int lane, int stride, float* __restrict u) {
    const int width = net.width;
    for (int k = 0; k < net.num_input_delays; ++k) {
        const int32_t token = token_before(net, state, k, lane);
        if (token < 0) continue;  // never happens for k = 0, which is the current token
        const float* __restrict e = net.embedding + static_cast<int64_t>(token) * width;
        const float* __restrict mix = net.delay_mix + static_cast<int64_t>(k) * width;
        if (k == 0)
            for (int d = 0; d < width; ++d) u[d * stride] = mix[d] * e[d];
        else
            for (int d = 0; d < width; ++d) u[d * stride] += mix[d] * e[d];
    }
    for (int i = 0; i < net.num_ngrams; ++i) {
        const EventNgrams& table = net.ngrams[i];
        const int64_t index = lookup_row(table, net, state, lane);
        if (table.scale) {
            const int8_t* __restrict row = static_cast<const int8_t*>(table.rows) + index * table.width;
            const float scale = table.scale[index];
            for (int d = 0; d < table.width; ++d) u[(table.first + d) * stride] += scale * static_cast<float>(row[d]);
        } else {
            const float* __restrict row = static_cast<const float*>(table.rows) + index * table.width;
            for (int d = 0; d < table.width; ++d) u[(table.first + d) * stride] += row[d];
        }
    }
}

constexpr int kVecSize = kRegisterBytes / 4;
typedef float Floats __attribute__((vector_size(kRegisterBytes)));
typedef int32_t Ints __attribute__((vector_size(kRegisterBytes)));

// Takes `count` elements from the scratch buffer, aligned to a cache line.
template <class T>
INLINE T* take_scratch(uint8_t*& scratch, int64_t count) {
    T* data = reinterpret_cast<T*>(scratch);
    scratch += (static_cast<size_t>(count) * sizeof(T) + 63) / 64 * 64;
    return data;
}

// Advances one head of the fast-weight memory (see fast_weights.hpp) by a token, from inputs x [97] to outputs y [32].
INLINE void step_head(const EventNetwork& net, const EventPopulation& p, const EventState& state, int lane, int head, const float* x, float* y) {
    step_fast_weights(x, state.fast_state + (lane * net.num_heads + p.first_head + head) * kHeadStateSize, y);
}

// Adds the copy head's output to the logits of each active lane. The copy head predicts the bytes that followed earlier
// occurrences (matches) of the latest bytes. To keep the model from repeating its own output, matches within the text
// that the model generated are ignored. A match before that text counts only if it is longer than every ignored match.
//
// `context` holds the recent tokens, newest first, so each new token is written one place nearer the front of the
// buffer. When the front is reached, the front half of the buffer is copied to the back half, which frees the front
// half again.
static void step_copy_head(const CopyHead& copy_head, const EventState& state) {
    const int64_t span = copy_head.span, phase = state.position % span, num_distances = state.position < span ? state.position : span;
    for (int lane = 0; lane < state.num_lanes; ++lane) {
        if (!(state.active_lanes >> lane & 1)) continue;
        uint8_t *context = state.context + lane * 2 * span, *match_lengths = state.match_lengths + lane * (span + 8),
        *latest = context + span - 1 - phase;
        if (!phase) std::memcpy(context + span, context, static_cast<size_t>(span));
        *latest = static_cast<uint8_t>(state.token[lane]);
        update_matches(latest, num_distances, copy_head.max_match, match_lengths);
        int min_match = 0;
        for (int64_t i = 0; i < num_distances && i < state.num_generated; ++i)
            min_match = match_lengths[i] > min_match ? match_lengths[i] : min_match;
        add_copy_logits(copy_head, latest, match_lengths, min_match, num_distances, state.logits + lane * kVocab);
    }
}

}  // namespace
}  // namespace spikemesh::ISA
