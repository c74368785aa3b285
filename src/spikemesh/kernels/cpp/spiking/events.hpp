// Event-driven inference: advances a spiking network by one token and reads only the weights of neurons that fired.
// lm/model/config.py has the model's equations.
//
// A *population* is a layer of neurons. An event is the network's unit times an integer *level* from 1 to `max_event`.
// A matrix splits its shuffled inputs into G groups, and an event adds one contiguous row of its group, times its level.
// A model can also have *fast weights* (fast_weights.hpp) and a *copy head* (copy_head.hpp).
//
// Shapes: D residual stream width, K taps of a convolution, T token history length.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"
#include "copy_head.hpp"
#include "fast_weights.hpp"
#include "lif.hpp"

namespace spikemesh {

// Must match WeightDType in kernels/spiking/quantization.py. Int4 packs two weights per byte; see EventMatrix.
enum class WeightDType : int { Float = 0, Int8 = 1, Int4 = 2 };

constexpr int kVocab = 256;
constexpr int kMaxWord = 16;          // trailing characters of a word that select its row in an EventNgrams table
constexpr int kMaxEvent = 127;        // so that two levels times 8-bit weights add up within 16 bits
constexpr int kMaxNeurons = 1 << 17;  // per population, so that all its levels times 8-bit weights add up within 32 bits

// A block-sparse matrix [G, inputs / G, outputs / G]. In a row of 4-bit weights, byte j holds the outputs j (low nibble)
// and row_bytes + j (high nibble).
struct EventMatrix {
    WeightDType dtype;
    int num_groups, fan_in, row_length, row_bytes;
    const uint8_t* weights;
    const float* scale;  // per output, for integer weights
};

struct EventPopulation {
    int size;
    const float* leak;
    const float* threshold;
    const int32_t* permutation;  // [size]: the neuron at each input of the matrices that read this population
    int64_t first_neuron;        // offset among all neurons
};

// A convolution over the residual stream, and the population that it drives.
struct EventInput {
    const float* taps;  // [K, D]; row k multiplies the stream of k tokens ago
    EventPopulation neurons;
};

struct EventBlock {
    EventInput input;
    EventMatrix w_in;
    int num_heads;         // of the fast weights, which drive the last hidden neurons
    int64_t first_head;    // offset among all heads
    EventMatrix w_memory;  // unused if there are no heads
    EventPopulation hidden;
    EventMatrix w_out;
};

// An n-gram embedding table. The last `order` tokens select a row, which is added to the stream channels starting at
// `first`. With the order kByWord, the current word selects the row. With kByLine, the position in the line does.
constexpr int kByWord = 0, kByLine = -1;
struct EventNgrams {
    int order, num_rows, first, width;
    const void* rows;              // [num_rows, width], as int8 if there is a scale, and otherwise as float
    const float* scale = nullptr;  // [num_rows]
};

struct EventNetwork {
    int width;           // D
    int num_taps;        // K
    int history_length;  // T
    EventScale scale;
    bool gate;
    bool norm;
    float norm_epsilon;
    const float* embedding;  // [256, D]
    int num_ngrams;
    const EventNgrams* ngrams;
    int num_blocks;
    const EventBlock* blocks;
    EventInput head_input;
    EventMatrix w_head;
    const CopyHead* copy_head;  // null if the model has no copy head
    int max_size;               // the most neurons of a population, or outputs of a matrix
};

// The inputs, recurrent state and outputs of a step.
struct EventState {
    int64_t position;        // index of the current token
    int32_t token;
    int64_t num_generated;   // how many of the latest tokens, including this one, the model generated
    int32_t* tokens;         // [T]: a ring buffer, indexed by position modulo T; -1 means no token yet
    float* conv_inputs;      // [blocks + 1, K, D]: ring buffers, indexed by position modulo K
    float* potentials;       // [neurons]
    uint8_t* levels;         // [neurons]: this token's events, with 0 for none
    int64_t* spike_counts;   // [populations]: running totals of events
    uint8_t* context;        // [2 * copy_head->span]: recent tokens, newest first; see step_copy_head
    uint8_t* match_lengths;  // [copy_head->span + 8]: match length at each distance
    float* fast_state;       // [heads, kHeadStateSize]
    float* logits;           // [256]
    uint8_t* scratch;        // event_scratch_size(network) bytes, aligned to a cache line
};

// Returns the size in bytes of a step's scratch memory: seven buffers of `max_size` elements, each of which starts at a
// cache line. See Scratch in event_common.hpp.
INLINE size_t event_scratch_size(const EventNetwork& net) {
    const size_t element_bytes = 3 * sizeof(float) + 2 * sizeof(int32_t) + sizeof(uint8_t) + sizeof(void*);
    return static_cast<size_t>(net.max_size) * element_bytes + 7 * 64;
}

#define SPIKEMESH_DECLARE(isa)                                              \
    namespace isa {                                                         \
    void step_events(const EventNetwork& network, const EventState& state); \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
