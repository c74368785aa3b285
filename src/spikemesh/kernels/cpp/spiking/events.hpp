// Event-driven inference: advances a spiking network by one token and reads only the synapses of neurons that spiked.
//
// A *population* is a layer of neurons. A *projection* is a sparse weight matrix, whose stored weights are *synapses*.
// A projection carries spikes to a later population, to the residual *stream*, or to the *readout* layer that produces
// the logits. A model can also have *fast weights*, an associative memory made of *heads* (fast_weights.hpp), and a
// *copy head*, which predicts bytes by copying from earlier text (copy_head.hpp).
//
// A *lane* holds one sequence. There are two modes:
// - Push mode runs one lane. Synapses are grouped by source neuron. When a neuron spikes, the weight of each of its
//   synapses is added to that synapse's target.
// - Pull mode runs 32 lanes. Synapses are grouped by target neuron. A target's 32 currents stay in registers while each
//   weight is added to the lanes in which its source spiked.
//
// Both modes and the NumPy reference implementation add a neuron's inputs in source order, so their results are
// bit-identical.
//
// A *block-sparse* network has no lists of synapses, and runs only in push mode. Each population's neurons are shuffled
// and split into G groups, and a spike adds one contiguous row of its group's block. Inputs are added in shuffled order.
//
// A *bursting* neuron emits up to three spikes per token. A burst of n spikes adds the single product n * weight, so
// each synapse is read only once. In pull mode, a bursting neuron needs two bits per lane.
//
// Shapes: D residual stream width, K tokens whose embeddings are mixed into the input, A distinct spike delays (axon
// delays) of a population, T token history length.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"
#include "fast_weights.hpp"
#include "copy_head.hpp"

namespace spikemesh {

// Must match WeightDType in kernels/spiking/quantization.py. Int4 packs two weights per byte. Lists of synapses put
// consecutive weights in a byte, low nibble first, and are padded to an even length. For blocks, see BlockRows.
enum class WeightDType : int { Float = 0, Int8 = 1, Int4 = 2 };

constexpr int kVocab = 256;
constexpr int kMaxWord = 16;          // trailing characters of a word that select its row in an EventNgrams table
constexpr int kLanes = 32;            // sequences in pull mode, so that a neuron's spikes fit in 32 bits
constexpr int kMaxNeurons = 1 << 16;  // per population, so that neuron indices fit in 16 bits

// A compressed sparse matrix with one list of synapses per neuron. `indices` holds the neuron at each synapse's other
// end: its target in push mode, and its source in pull mode.
struct SynapseLists {
    int num_lists;
    const uint32_t* starts;  // [num_lists + 1], offsets in synapses
    const uint16_t* indices;
    const void* weights;
};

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
    int num_groups = 0;      // of a block-sparse projection. In the readout, byte b is in group b mod G.
};

struct EventPopulation {
    int size;
    const float* leak;
    const float* threshold;
    bool reads_stream;
    bool bursts;        // emits one spike per multiple of the threshold, up to three
    bool fast_weights;  // the currents pass through fast-weight heads before they reach the neurons
    int num_axon_delays;
    SynapseLists synapses;  // outgoing, to the concatenated outputs of its projections
    int num_projections;
    const int* projections;
    int64_t first_neuron;  // offset among all neurons
    int64_t delay_offset;  // offset of its ring buffer in EventState::delay_buffer
    int64_t sum_offset;    // offset of its output sums; see compute_sum_offset
    int64_t first_head;    // offset among all fast-weight heads
    // A block-sparse network has these two instead of `synapses`.
    const uint16_t* slots = nullptr;    // [size]: each neuron's position after the shuffle
    const BlockRows* blocks = nullptr;  // [num_projections]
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
    WeightDType weights;  // in a block-sparse network, both integer types allow blocks of either integer type
    bool pull;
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
    int max_outputs;          // maximum over the populations of the total size of their projections
    int64_t num_partials;     // total outputs of the projections that have several sources
    int num_ngrams;
    const EventNgrams* ngrams;
    const CopyHead* copy_head;  // null if the model has no copy head
};

// The inputs, recurrent state and outputs of a step. Ring buffers are indexed by `position` modulo their length.
struct EventState {
    int num_lanes;           // 1 in push mode, 32 in pull mode
    int64_t position;        // index of the current token
    const int32_t* token;    // [num_lanes]
    uint32_t active_lanes;   // bit mask of the lanes in use; spikes in the other lanes are not counted
    int64_t num_generated;   // how many of the latest tokens, including this one, the model generated
    int32_t* tokens;         // [T, num_lanes]; -1 means no token yet
    float* potentials;       // [neurons, num_lanes]: the populations in order, then the readout
    uint32_t* delay_buffer;  // [A, size * words_per_neuron] for each population with axon delays
    int64_t* spike_counts;   // [populations]: running totals over the lanes
    uint8_t* context;        // [num_lanes, 2 * copy_head->span]: recent tokens, newest first; see step_copy_head
    uint8_t* match_lengths;  // [num_lanes, copy_head->span + 8]: match length at each distance
    float* fast_state;       // [num_lanes, num_heads, kHeadStateSize]
    float* logits;           // [num_lanes, 256]
    uint8_t* scratch;        // event_scratch_size(network) bytes, aligned to a cache line
};

// Returns the number of words that store one neuron's spikes. Push mode stores the count itself. Pull mode stores one
// bit per lane, and for bursts a second word with the high bit of the count.
INLINE int words_per_neuron(bool pull, bool bursts) { return pull && bursts ? 2 : 1; }

// Returns the offset in push mode's scratch buffer at which a population sums its projections' outputs.
//
// The buffer is a work area of max_outputs sums, followed by the saved partial sums. Normally the offset is 0, and
// partial sums are copied into the work area and back. One case needs no copying: the saved partial sums of the
// population's last projection directly follow the work area. The offset then shifts all of the population's sums
// toward the end of the work area, so far that the last projection's sums land on its saved partial sums. These are
// thus updated in place.
INLINE int64_t compute_sum_offset(const EventNetwork& net, int outputs, const EventProjection& last) {
    const bool in_place = last.first != last.last && last.partial_offset == 0;
    return in_place ? net.max_outputs - (outputs - last.size) : 0;
}

// Returns the scratch size of a step in bytes, including padding to align each buffer to a cache line.
INLINE size_t event_scratch_size(const EventNetwork& net) {
    const size_t width = static_cast<size_t>(net.width), max_population = static_cast<size_t>(net.max_population);
    const size_t head_floats = static_cast<size_t>(net.max_head_floats);
    const size_t neurons = static_cast<size_t>(net.num_neurons), partials = static_cast<size_t>(net.num_partials);
    const size_t pull = 4 * ((width + partials + head_floats) * kLanes + 2 * (neurons + max_population));
    const size_t flags = neurons + 64 * static_cast<size_t>(net.num_populations);
    const size_t push = 4 * (width + max_population + head_floats + static_cast<size_t>(net.max_outputs) + partials) + flags + 3 * (max_population + 1);
    const size_t blocks = max_population * (1 + sizeof(void*)) + 64;
    return (net.pull ? pull : push + blocks) + 10 * 64;
}

#define SPIKEMESH_DECLARE(isa)                                              \
    namespace isa {                                                         \
    void step_events(const EventNetwork& network, const EventState& state); \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
