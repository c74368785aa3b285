// Python binding of event-driven inference, which advances a spiking network one token at a time. The constructor
// validates all arrays once, and each step is a single call without the GIL.
//
// A *population* is a layer of neurons. A *projection* is a sparse weight matrix, whose stored weights are *synapses*.
// It carries spikes to a later population, to the residual *stream*, or to the *readout* that produces the logits. A
// *lane* holds one sequence: *push* mode has one lane, and *pull* mode has 32. events.hpp describes the data
// structures.
#include <nanobind/stl/optional.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <memory>
#include <optional>
#include <tuple>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "bind_copy_head.hpp"
#include "events.hpp"

namespace spikemesh {
namespace {

using SynapseArrays = std::tuple<In<uint32_t>, In<uint16_t>, In<uint8_t>>;  // starts, indices, weights as raw bytes
// leak, threshold, reads_stream, bursts, fast_weights, number of axon delays, outgoing synapses, outgoing projection
// indices
using PopulationArrays = std::tuple<In<float>, In<float>, bool, bool, bool, int, std::optional<SynapseArrays>, std::vector<int>>;
using ProjectionArrays = std::tuple<int, int, std::optional<In<float>>>;  // size, target, scale per output
// order, first channel, width, rows as raw bytes, scale per row if the rows are int8
using NgramArrays = std::tuple<int, int, int, In<uint8_t>, std::optional<In<float>>>;
using BlockArrays = std::tuple<int, int, In<uint8_t>>;  // weight dtype, number of groups, weights as raw bytes
// each population's slots (positions after its shuffle), each projection's blocks
using BlockNetworkArrays = std::tuple<std::vector<In<uint16_t>>, std::vector<BlockArrays>>;
using CopyHeadArrays = std::tuple<In<float>, In<float>, float, float>;    // weight, decay, prior, gain

// Validates the synapses from `pre` to `post` neurons. There is one list per presynaptic neuron in push mode, and one
// per postsynaptic neuron in pull mode.
SynapseLists make_synapse_lists(const SynapseArrays& arrays, WeightDType dtype, bool pull, int pre, int post) {
    const auto& [starts, indices, weights] = arrays;
    const size_t num_lists = static_cast<size_t>(pull ? post : pre), num = indices.size();
    require(starts.size() == num_lists + 1 && starts(0) == 0 && starts(num_lists) == num,
            "expected one synapse list per neuron, together covering all synapses");
    require(num < UINT32_MAX, "expected fewer than 2**32 synapses");
    for (size_t i = 0; i < num_lists; ++i) {
        require(starts(i) <= starts(i + 1), "expected ascending list starts");
        require(dtype != WeightDType::Int4 || starts(i) % 2 == 0, "expected an even number of 4-bit weights in each list");
    }
    const size_t bound = static_cast<size_t>(pull ? pre : post);
    bool in_bounds = true;
    for (size_t j = 0; j < num; ++j) in_bounds &= indices(j) < bound;
    require(in_bounds, "a synapse's neuron index is out of range");
    require(weights.size() == (dtype == WeightDType::Float ? 4 * num : dtype == WeightDType::Int8 ? num : num / 2),
            "expected one weight per synapse");
    return {static_cast<int>(num_lists), starts.data(), indices.data(), weights.data()};
}

// Keeps references to the Python arrays, so that their memory stays valid.
class EventRunner {
  public:
    EventRunner(int weights, bool pull, In<float> embedding, In<float> delay_mix, std::vector<PopulationArrays> populations,
                std::vector<ProjectionArrays> projections, In<float> readout_leak, In<float> bias,
                std::vector<NgramArrays> ngrams, std::optional<CopyHeadArrays> copy_head, std::optional<BlockNetworkArrays> blocks)
        : embedding_(embedding), delay_mix_(delay_mix), readout_leak_(readout_leak), bias_(bias),
          population_arrays_(std::move(populations)), projection_arrays_(std::move(projections)),
          ngram_arrays_(std::move(ngrams)), copy_head_arrays_(std::move(copy_head)), block_arrays_(std::move(blocks)) {
        require(weights >= 0 && weights <= 2, "unknown weight dtype");
        require(embedding.size() > 0 && embedding.size() % kVocab == 0, "expected an embedding of 256 rows");
        network_.weights = static_cast<WeightDType>(weights);
        network_.pull = pull;
        const int width = network_.width = static_cast<int>(embedding.size() / kVocab);
        require(width <= kMaxNeurons, "expected a stream of at most 65,536 channels");
        require(delay_mix.size() > 0 && delay_mix.size() % width == 0, "expected `delay_mix` of shape [delays, channels]");
        require(readout_leak.size() == kVocab && bias.size() == kVocab, "expected 256 readout neurons");
        network_.num_input_delays = network_.history_length = static_cast<int>(delay_mix.size() / width);
        network_.embedding = embedding.data();
        network_.delay_mix = delay_mix.data();
        network_.readout_leak = readout_leak.data();
        network_.bias = bias.data();
        for (const auto& arrays : projection_arrays_) add(arrays);
        for (const auto& arrays : population_arrays_) add(arrays);
        check_data_flow();
        if (block_arrays_) add(*block_arrays_);
        for (const auto& arrays : ngram_arrays_) add(arrays);
        if (copy_head_arrays_) add(*copy_head_arrays_);
        network_.num_ngrams = static_cast<int>(ngrams_.size());
        network_.ngrams = ngrams_.data();
        network_.num_populations = static_cast<int>(populations_.size());
        network_.populations = populations_.data();
        network_.projections = projections_.data();
    }

    void step(int64_t position, In<int32_t> token, uint32_t active_lanes, int64_t num_generated, Out<int32_t> tokens,
              Out<float> potentials, Out<uint32_t> delay_buffer, Out<int64_t> spike_counts, Out<uint8_t> context,
              Out<uint8_t> match_lengths, Out<float> fast_state, Out<float> logits) const {
        const size_t lanes = network_.pull ? kLanes : 1;
        require(position >= 0 && num_generated >= 0, "position and num_generated must not be negative");
        require(token.size() == lanes && tokens.size() == lanes * network_.history_length, "expected a token per lane");
        for (size_t l = 0; l < lanes; ++l) require(token(l) >= 0 && token(l) < kVocab, "expected tokens in 0..255");
        for (size_t i = 0; i < tokens.size(); ++i) require(tokens(i) >= -1 && tokens(i) < kVocab, "expected past tokens in -1..255");
        require(potentials.size() == lanes * (network_.num_neurons + kVocab), "expected a potential per neuron and lane");
        require(delay_buffer.size() == delay_buffer_size_, "the delay buffer has the wrong size");
        require(spike_counts.size() == populations_.size() && logits.size() == lanes * kVocab, "spike counts or logits have the wrong size");
        const size_t span = static_cast<size_t>(copy_head_.span), padded = network_.copy_head ? span + 8 : 0;
        require(context.size() == lanes * 2 * span && match_lengths.size() == lanes * padded, "the copy head state has the wrong size");
        require(fast_state.size() == lanes * static_cast<size_t>(network_.num_heads) * kHeadStateSize,
                "the fast-weight state has the wrong size");
        const uint32_t active = network_.pull ? active_lanes : active_lanes & 1;  // push mode has only one lane
        const EventState state{static_cast<int>(lanes), position, token.data(), active, num_generated, tokens.data(), potentials.data(),
                               delay_buffer.data(), spike_counts.data(), context.data(), match_lengths.data(), fast_state.data(),
                               logits.data(), scratch()};
        run_without_gil([&] { DISPATCH(step_events)(network_, state); });
    }

  private:
    void add(const ProjectionArrays& arrays) {
        const auto& [size, target, scale] = arrays;
        require(size > 0 && size <= kMaxNeurons, "expected projections with 1 to 65,536 outputs");
        require(network_.weights == WeightDType::Float || (scale && scale->size() == static_cast<size_t>(size)),
                "integer weights need one scale per output");
        projections_.push_back({size, target, scale ? scale->data() : nullptr, -1, -1, 0});
    }

    void add(const PopulationArrays& arrays) {
        const auto& [leak, threshold, reads_stream, bursts, fast_weights, num_axon_delays, synapses, projections] = arrays;
        require(leak.size() > 0 && leak.size() <= kMaxNeurons && leak.size() == threshold.size(),
                "expected a leak and a threshold for each of 1 to 65,536 neurons");
        const int size = static_cast<int>(leak.size()), index = static_cast<int>(populations_.size());
        require(!reads_stream || size == network_.width, "expected as many neurons as the stream has channels");
        require(!fast_weights || (!reads_stream && size % kHeadDim == 0),
                "a fast-weight population needs its own projection and a multiple of 32 neurons");
        require(num_axon_delays > 0 && num_axon_delays <= kMaxNeurons, "expected 1 to 65,536 axon delays");
        int outputs = 0;
        for (const int projection_index : projections) {
            require(projection_index >= 0 && projection_index < static_cast<int>(projections_.size()), "a projection index is out of range");
            EventProjection& projection = projections_[projection_index];
            require(projection.last != index, "expected a projection to read a population once");
            if (projection.first < 0) projection.first = index;
            projection.last = index;
            outputs += projection.size;
            // Only lists of synapses have 16-bit indices. The limit for blocks keeps the sum from overflowing.
            require(outputs <= (block_arrays_ ? INT32_MAX / 2 : kMaxNeurons), "expected a population to reach at most 65,536 neurons");
        }
        require(synapses.has_value() != block_arrays_.has_value(), "expected either lists of synapses or blocks");
        const SynapseLists lists = synapses ? make_synapse_lists(*synapses, network_.weights, network_.pull, size, outputs) : SynapseLists{};
        populations_.push_back({size, leak.data(), threshold.data(), reads_stream, bursts, fast_weights,
                                num_axon_delays, lists, static_cast<int>(projections.size()), projections.data(),
                                network_.num_neurons, static_cast<int64_t>(delay_buffer_size_), 0, network_.num_heads});
        network_.num_neurons += size;
        if (num_axon_delays > 1) delay_buffer_size_ += static_cast<size_t>(num_axon_delays) * size * words_per_neuron(network_.pull, bursts);
        if (size > network_.max_population) network_.max_population = size;
        if (fast_weights) {
            const int64_t num_heads = size / kHeadDim;
            network_.num_heads += num_heads;
            network_.max_head_floats = std::max(network_.max_head_floats, num_heads * (kHeadInputs + kHeadDim));
        }
        if (outputs > network_.max_outputs) network_.max_outputs = outputs;
    }

    // Points each population at its rows in the blocks, and checks that the sources' rows exactly fill the blocks.
    void add(const BlockNetworkArrays& arrays) {
        const auto& [slots, blocks] = arrays;
        require(!network_.pull, "blocks run only in push mode");
        require(slots.size() == populations_.size() && blocks.size() == projections_.size(),
                "expected a shuffle per population and blocks per projection");
        std::vector<BlockRows> layouts;
        for (size_t i = 0; i < blocks.size(); ++i) layouts.push_back(make_block_rows(blocks[i], projections_[i]));
        std::vector<int64_t> used_bytes(blocks.size());  // per block
        block_rows_.resize(populations_.size());
        for (size_t i = 0; i < populations_.size(); ++i) {
            EventPopulation& population = populations_[i];
            require(slots[i].size() == static_cast<size_t>(population.size), "expected a slot per neuron");
            for (int n = 0; n < population.size; ++n) require(slots[i](n) < population.size, "a neuron's slot is out of range");
            for (int j = 0; j < population.num_projections; ++j) {
                BlockRows rows = layouts[population.projections[j]];
                int64_t& used = used_bytes[population.projections[j]];
                require(population.size % rows.num_groups == 0, "expected a population to split into equal groups");
                rows.weights += used;
                used += static_cast<int64_t>(population.size / rows.num_groups) * rows.row_bytes;
                require(used <= rows.block_bytes, "expected a row of weights per source neuron");
                block_rows_[i].push_back(rows);
            }
            population.slots = slots[i].data();
            population.blocks = block_rows_[i].data();
        }
        for (size_t i = 0; i < blocks.size(); ++i)
            require(used_bytes[i] == layouts[i].block_bytes, "expected a row of weights per source neuron");
    }

    BlockRows make_block_rows(const BlockArrays& arrays, EventProjection& projection) const {
        const auto& [type, groups, weights] = arrays;
        require(type >= 0 && type <= 2, "unknown weight dtype");
        const auto dtype = static_cast<WeightDType>(type);
        require((dtype == WeightDType::Float) == (network_.weights == WeightDType::Float), "expected all blocks to be floats, or none");
        require(groups > 0 && projection.size % groups == 0 && weights.size() % groups == 0, "expected blocks of equal size");
        projection.num_groups = groups;
        const int length = projection.size / groups;
        const int row_bytes = dtype == WeightDType::Float ? 4 * length : dtype == WeightDType::Int8 ? length : (length + 1) / 2;
        return {dtype, groups, length, row_bytes, static_cast<int64_t>(weights.size() / groups), weights.data()};
    }

    void add(const NgramArrays& arrays) {
        const auto& [order, first, width, rows, scale] = arrays;
        require(order >= kByLine && order <= network_.num_input_delays, "an n-gram order is invalid or exceeds the number of input delays");
        require(first >= 0 && width > 0 && first <= network_.width - width, "an n-gram table's channels are outside the stream");
        const size_t row_bytes = static_cast<size_t>(width) * (scale ? 1 : sizeof(float));
        require(rows.size() > 0 && rows.size() % row_bytes == 0 && rows.size() / row_bytes <= INT32_MAX,
                "expected an n-gram table of shape [rows, width]");
        const int num_rows = static_cast<int>(rows.size() / row_bytes);
        require(scale ? scale->size() == static_cast<size_t>(num_rows) : reinterpret_cast<uintptr_t>(rows.data()) % alignof(float) == 0,
                "expected an n-gram table of aligned floats, or of integers with one scale per row");
        require(order != kByLine || (num_rows > 1 && num_rows <= kMaxNeurons), "expected a line table of 2 to 65,536 rows");
        network_.history_length = std::max(network_.history_length, order == kByLine ? num_rows - 1 : order == kByWord ? kMaxWord : order);
        ngrams_.push_back({order, num_rows, first, width, rows.data(), scale ? scale->data() : nullptr});
    }

    void add(const CopyHeadArrays& arrays) {
        const auto& [weight, decay, prior, gain] = arrays;
        copy_head_ = make_copy_head(weight, decay, prior, gain);
        network_.copy_head = &copy_head_;
    }

    // Checks that each population and the readout get exactly one input, and that this input is complete before it is
    // read. Also assigns scratch space to each projection with several source populations. That space holds the
    // projection's sums until its last source has fired.
    void check_data_flow() {
        std::vector<bool> driven(populations_.size());
        bool has_readout = false;
        for (EventProjection& projection : projections_) {
            require(projection.first >= 0, "a projection has no source population");
            if (projection.first != projection.last) {
                projection.partial_offset = network_.num_partials;
                network_.num_partials += projection.size;
            }
            const int target = projection.target;
            if (target == kToStream) {
                require(projection.size == network_.width, "expected one output per channel of the stream");
            } else if (target == kToReadout) {
                require(projection.size == kVocab && !has_readout, "expected one projection to the 256 neurons of the readout");
                has_readout = true;
            } else {
                require(target > projection.last && target < static_cast<int>(populations_.size()),
                        "a projection must target a population that comes after its sources");
                const EventPopulation& population = populations_[target];
                const int num_currents = population.fast_weights ? population.size / kHeadDim * kHeadInputs : population.size;
                require(num_currents == projection.size && !population.reads_stream && !driven[target],
                        "expected one projection to each population that does not read the stream");
                driven[target] = true;
            }
        }
        require(has_readout, "expected a projection to the readout");
        for (EventPopulation& population : populations_) {
            int outputs = 0;
            for (int i = 0; i < population.num_projections; ++i) outputs += projections_[population.projections[i]].size;
            if (outputs)
                population.sum_offset = compute_sum_offset(network_, outputs,
                                                           projections_[population.projections[population.num_projections - 1]]);
        }
        for (size_t i = 0; i < populations_.size(); ++i)
            require(populations_[i].reads_stream || driven[i], "a population has no input current");
    }

    // Returns thread-local scratch memory, which grows to fit the largest network used so far.
    uint8_t* scratch() const {
        static thread_local std::vector<uint8_t> memory;
        const size_t num_bytes = event_scratch_size(network_) + kCacheLine;
        if (memory.size() < num_bytes) memory.resize(num_bytes);
        return memory.data() + (kCacheLine - reinterpret_cast<uintptr_t>(memory.data()) % kCacheLine);
    }

    static constexpr size_t kCacheLine = 64;
    In<float> embedding_, delay_mix_, readout_leak_, bias_;
    std::vector<PopulationArrays> population_arrays_;
    std::vector<ProjectionArrays> projection_arrays_;
    std::vector<NgramArrays> ngram_arrays_;
    std::optional<CopyHeadArrays> copy_head_arrays_;
    std::optional<BlockNetworkArrays> block_arrays_;
    std::vector<std::vector<BlockRows>> block_rows_;  // per population
    std::vector<EventPopulation> populations_;
    std::vector<EventProjection> projections_;
    std::vector<EventNgrams> ngrams_;
    CopyHead copy_head_{};
    EventNetwork network_{};
    size_t delay_buffer_size_ = 0;
};

}  // namespace

void bind_events(nb::module_& m) {
    nb::class_<EventRunner>(m, "EventRunner")
        .def(nb::init<int, bool, In<float>, In<float>, std::vector<PopulationArrays>, std::vector<ProjectionArrays>, In<float>, In<float>,
                      std::vector<NgramArrays>, std::optional<CopyHeadArrays>, std::optional<BlockNetworkArrays>>())
        // The outputs must not be converted, or the results would go to a temporary copy.
        .def("step", &EventRunner::step, nb::arg(), nb::arg(), nb::arg(), nb::arg(), nb::arg().noconvert(), nb::arg().noconvert(),
             nb::arg().noconvert(), nb::arg().noconvert(), nb::arg().noconvert(), nb::arg().noconvert(), nb::arg().noconvert(),
             nb::arg().noconvert());
}

}  // namespace spikemesh
