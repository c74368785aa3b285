// Helpers for event-driven inference (see events.hpp): scratch memory, the embeddings and the copy head.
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

// The events of one population at one token.
struct EventList {
    const int32_t* inputs;  // ascending positions after the shuffle
    const uint8_t* levels;
    int count;
    float unit;
};

// The temporary buffers of a step. event_scratch_size in events.hpp counts their bytes.
struct Scratch {
    float* stream;
    float* currents;        // the input of a population
    float* outputs;         // the output of W_memory or W_out
    int32_t* sums;          // the output of an integer matrix before it is scaled
    int32_t* event_inputs;  // the arrays of the latest EventList
    uint8_t* event_levels;
    const uint8_t** rows;   // each event's row of weights
};

// Takes `count` elements from `memory`, and advances it to the next cache line.
template <class T>
INLINE T* take_scratch(uint8_t*& memory, int count) {
    T* data = reinterpret_cast<T*>(memory);
    memory += (static_cast<size_t>(count) * sizeof(T) + 63) / 64 * 64;
    return data;
}

INLINE Scratch split_scratch(uint8_t* memory, int count) {
    Scratch scratch;
    scratch.stream = take_scratch<float>(memory, count);
    scratch.currents = take_scratch<float>(memory, count);
    scratch.outputs = take_scratch<float>(memory, count);
    scratch.sums = take_scratch<int32_t>(memory, count);
    scratch.event_inputs = take_scratch<int32_t>(memory, count);
    scratch.event_levels = take_scratch<uint8_t>(memory, count);
    scratch.rows = take_scratch<const uint8_t*>(memory, count);
    return scratch;
}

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

// Writes the sum of the current token's embeddings to u.
INLINE void embed(const EventNetwork& net, const EventState& state, float* __restrict u) {
    std::memcpy(u, net.embedding + state.token * net.width, net.width * sizeof(float));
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
