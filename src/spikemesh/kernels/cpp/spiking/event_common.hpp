// Helpers for event-driven inference (see events.hpp): the token history, input currents and the copy head.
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

// The neurons that spiked, in ascending order.
struct SpikeList {
    uint16_t* neurons;
    uint8_t* num_spikes;  // spike count per entry
    int count;
};

// Converts the summed weights of output n to a current.
INLINE float current(float sum, const float*, int) { return sum; }
INLINE float current(int32_t sum, const float* scale, int n) { return scale[n] * static_cast<float>(sum); }

// Returns the token from k steps ago, or -1 if there is none.
INLINE int32_t token_before(const EventNetwork& net, const EventState& state, int k) {
    const int64_t slot = (state.position + net.history_length - k) % net.history_length;
    return state.tokens[slot];
}

// Mirrors to_word_chars in ngrams.py. Returns zero for bytes that are not part of a word.
INLINE int32_t to_word_char(int32_t token) {
    const int32_t lowercase = token | 32;
    if (lowercase >= 'a' && lowercase <= 'z') return lowercase;
    return (token >= '0' && token <= '9') || token == '_' || token == '\'' || token >= 128 ? token : 0;
}

// Returns the row of an n-gram embedding table that the latest tokens select. Mirrors lookup_rows in ngrams.py.
INLINE int64_t lookup_row(const EventNgrams& table, const EventNetwork& net, const EventState& state) {
    if (table.order == kByLine) {
        int column = 0;
        while (column < table.num_rows - 1 && token_before(net, state, column) != '\n') ++column;
        return column;
    }
    int64_t value = 0;
    const auto mix_in = [&](int64_t item) { value = (value * 1000003 + item) & 0x7FFFFFFF; };
    for (int k = 0; k < table.order; ++k) mix_in(token_before(net, state, k) + 1);
    if (table.order == kByWord)
        for (int k = 0, letter; k < kMaxWord && (letter = to_word_char(token_before(net, state, k))); ++k) mix_in(letter);
    return (value * 2654435761 >> 7) % table.num_rows;
}

// Writes the input currents of the residual stream to u.
INLINE void input_currents(const EventNetwork& net, const EventState& state, float* __restrict u) {
    const int width = net.width;
    for (int k = 0; k < net.num_input_delays; ++k) {
        const int32_t token = token_before(net, state, k);
        if (token < 0) continue;  // never happens for k = 0, which is the current token
        const float* __restrict e = net.embedding + static_cast<int64_t>(token) * width;
        const float* __restrict mix = net.delay_mix + static_cast<int64_t>(k) * width;
        if (k == 0)
            for (int d = 0; d < width; ++d) u[d] = mix[d] * e[d];
        else
            for (int d = 0; d < width; ++d) u[d] += mix[d] * e[d];
    }
    for (int i = 0; i < net.num_ngrams; ++i) {
        const EventNgrams& table = net.ngrams[i];
        const int64_t index = lookup_row(table, net, state);
        if (table.scale) {
            const int8_t* __restrict row = static_cast<const int8_t*>(table.rows) + index * table.width;
            const float scale = table.scale[index];
            for (int d = 0; d < table.width; ++d) u[table.first + d] += scale * static_cast<float>(row[d]);
        } else {
            const float* __restrict row = static_cast<const float*>(table.rows) + index * table.width;
            for (int d = 0; d < table.width; ++d) u[table.first + d] += row[d];
        }
    }
}

// Takes `count` elements from the scratch buffer, aligned to a cache line.
template <class T>
INLINE T* take_scratch(uint8_t*& scratch, int64_t count) {
    T* data = reinterpret_cast<T*>(scratch);
    scratch += (static_cast<size_t>(count) * sizeof(T) + 63) / 64 * 64;
    return data;
}

// Adds the copy head's output to the logits. The copy head predicts the bytes that followed earlier occurrences
// (matches) of the latest bytes. To keep the model from repeating its own output, matches within the text that the
// model generated are ignored. A match before that text counts only if it is longer than every ignored match.
//
// `context` holds the recent tokens, newest first, so each new token is written one place nearer the front of the
// buffer. When the front is reached, the front half of the buffer is copied to the back half, which frees the front
// half again.
static void step_copy_head(const CopyHead& copy_head, const EventState& state) {
    const int64_t span = copy_head.span;
    const int64_t phase = state.position % span;
    const int64_t num_distances = state.position < span ? state.position : span;
    if (!phase) std::memcpy(state.context + span, state.context, static_cast<size_t>(span));
    uint8_t* latest = state.context + span - 1 - phase;
    *latest = static_cast<uint8_t>(state.token);
    update_matches(latest, num_distances, copy_head.max_match, state.match_lengths);
    int min_match = 0;
    for (int64_t i = 0; i < num_distances && i < state.num_generated; ++i)
        min_match = state.match_lengths[i] > min_match ? state.match_lengths[i] : min_match;
    add_copy_logits(copy_head, latest, state.match_lengths, min_match, num_distances, state.logits);
}

}  // namespace
}  // namespace spikemesh::ISA
