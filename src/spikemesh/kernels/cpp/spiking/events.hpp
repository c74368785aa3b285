// Event-driven inference: advances a spiking network by one token and reads only the weights of neurons that spiked.
//
// A *population* is a layer of neurons. A *projection* is a block-sparse weight matrix, which carries spikes to a later
// population, to the residual *stream*, or to the *readout* layer that produces the logits. A model can also have *fast
// weights*, an associative memory made of *heads* (fast_weights.hpp), and a *copy head*, which predicts bytes by
// copying from earlier text (copy_head.hpp).
//
// Each population's neurons are shuffled and split into G groups, and a spike adds one contiguous row of its group's
// block. Rows are added in shuffled order, as in events_reference.py, so the two give bit-identical results.
//
// A *bursting* neuron emits up to three spikes per token. A burst of n spikes adds the single product n * weight, so
// each row is read only once.
//
// Shapes: D residual stream width, K tokens whose embeddings are mixed into the input, T token history length.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"
#include "fast_weights.hpp"
#include "copy_head.hpp"

namespace spikemesh {

// Must match WeightDType in kernels/spiking/quantization.py. Int4 packs two weights per byte; see BlockRows.
enum class WeightDType : int { Float = 0, Int8 = 1, Int4 = 2 };

constexpr int kVocab = 256;
constexpr int kMaxWord = 16;          // trailing characters of a word that select its row in an EventNgrams table
constexpr int kMaxNeurons = 1 << 16;  // per population, so that neuron indices fit in 16 bits

// The rows of a block-sparse projection [G, inputs / G, outputs / G] that belong to one source population. In a row of
// 4-bit weights, byte j holds the outputs j (low nibble) and row_bytes + j (high nibble).
struct BlockRows {
    WeightDType dtype;
    int num_groups, row_length, row_bytes;
    int64_t block_bytes;     // distance between blocks, which also hold the rows of the other sources
    const uint8_t* weights;  // the population's first row in the first block
};

// Special projection targets. Any other target is the index of a population. That population is updated as soon as all
// sources of the projection have been processed.
constexpr int kToStream = -1, kToReadout = -2;

// A weight matrix. If it has several source populations, the sums from the earlier sources (its *partial sums*) are
// kept until the last source has fired.
struct EventProjection {
    int size;  // number of outputs
    int target;
    const float* scale;      // per output, converts summed integer weights to a current; null for float weights
    int first, last;         // indices of the first and last source populations
    int64_t partial_offset;  // offset in the partial sums, if it has several sources
    int num_groups;          // in the readout, byte b is in group b mod G
};

struct EventPopulation {
    int size;
    const float* leak;
    const float* threshold;
    bool reads_stream;
    bool bursts;        // emits one spike per multiple of the threshold, up to three
    bool fast_weights;  // the currents pass through fast-weight heads before they reach the neurons
    const uint16_t* slots;  // [size]: each neuron's position after the shuffle
    int num_projections;
    const int* projections;   // [num_projections]: the indices of the projections that read this population
    const BlockRows* blocks;  // [num_projections]: its rows in each of them
    int64_t first_neuron;     // offset among all neurons
    int64_t first_head;       // offset among all fast-weight heads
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
    bool quantized;  // whether all blocks hold integers, of either type, or all hold floats
    int width, num_input_delays;
    int history_length;      // T
    const float* embedding;  // [256, D]
    const float* delay_mix;  // [K, D]
    int num_populations;
    const EventPopulation* populations;
    const EventProjection* projections;
    const float* readout_leak;
    const float* bias;
    int64_t num_neurons;      // total over all populations
    int max_population;       // size of the largest population
    int64_t num_heads;        // fast-weight heads, total over all populations
    int64_t max_head_floats;  // maximum over the populations of their heads' inputs plus outputs
    int max_outputs;          // size of the largest projection
    int64_t num_partials;     // total outputs of the projections that have several sources
    int num_ngrams;
    const EventNgrams* ngrams;
    const CopyHead* copy_head;  // null if the model has no copy head
};

// The inputs, recurrent state and outputs of a step.
struct EventState {
    int64_t position;        // index of the current token
    int32_t token;
    int64_t num_generated;   // how many of the latest tokens, including this one, the model generated
    int32_t* tokens;         // [T]: a ring buffer, indexed by position modulo T; -1 means no token yet
    float* potentials;       // the populations in order, then the readout
    int64_t* spike_counts;   // [populations]: running totals
    uint8_t* context;        // [2 * copy_head->span]: recent tokens, newest first; see step_copy_head
    uint8_t* match_lengths;  // [copy_head->span + 8]: match length at each distance
    float* fast_state;       // [num_heads, kHeadStateSize]
    float* logits;           // [256]
    uint8_t* scratch;        // event_scratch_size(network) bytes, aligned to a cache line
};

// Returns the size in bytes of the buffers that a step takes from its scratch memory, including their padding.
INLINE size_t event_scratch_size(const EventNetwork& net) {
    const int64_t currents = 4 * (net.width + net.max_population + net.max_head_floats);
    const int64_t sums = 4 * (net.max_outputs + net.num_partials);
    const int64_t spike_flags = net.num_neurons + 64 * net.num_populations + net.max_population + 64;
    const int64_t spike_list = net.max_population * static_cast<int64_t>(sizeof(uint16_t) + sizeof(uint8_t) + sizeof(void*));
    const int64_t alignment = 9 * 64;  // each of nine buffers starts at a cache line
    return static_cast<size_t>(currents + sums + spike_flags + spike_list + alignment);
}

#define SPIKEMESH_DECLARE(isa)                                              \
    namespace isa {                                                         \
    void step_events(const EventNetwork& network, const EventState& state); \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
