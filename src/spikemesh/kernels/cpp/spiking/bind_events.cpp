// Python binding of event-driven inference, which advances a spiking network one token at a time. The constructor
// validates all arrays once, and each step is a single call without the GIL.
// events.hpp describes the data structures.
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

// leak, threshold, reads_stream, bursts, fast_weights, slots, outgoing projection indices
using PopulationArrays = std::tuple<In<float>, In<float>, bool, bool, bool, In<uint16_t>, std::vector<int>>;
// size, target, weight dtype, number of groups, blocks as raw bytes, scale per output if the blocks are integers
using ProjectionArrays = std::tuple<int, int, int, int, In<uint8_t>, std::optional<In<float>>>;
// order, first channel, width, rows as raw bytes, scale per row if the rows are int8
using NgramArrays = std::tuple<int, int, int, In<uint8_t>, std::optional<In<float>>>;
using CopyHeadArrays = std::tuple<In<float>, In<float>, float, float>;  // weight, decay, prior, gain

// Keeps references to the Python arrays, so that their memory stays valid.
class EventRunner {
  public:
    EventRunner(In<float> embedding, In<float> delay_mix, std::vector<PopulationArrays> populations,
                std::vector<ProjectionArrays> projections, In<float> readout_leak, In<float> bias,
                std::vector<NgramArrays> ngrams, std::optional<CopyHeadArrays> copy_head)
        : embedding_(embedding), delay_mix_(delay_mix), readout_leak_(readout_leak), bias_(bias),
          population_arrays_(std::move(populations)), projection_arrays_(std::move(projections)),
          ngram_arrays_(std::move(ngrams)), copy_head_arrays_(std::move(copy_head)) {
        require(embedding.size() > 0 && embedding.size() % kVocab == 0, "expected an embedding of 256 rows");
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
        split_blocks();
        for (const auto& arrays : ngram_arrays_) add(arrays);
        if (copy_head_arrays_) add(*copy_head_arrays_);
        network_.num_ngrams = static_cast<int>(ngrams_.size());
        network_.ngrams = ngrams_.data();
        network_.num_populations = static_cast<int>(populations_.size());
        network_.populations = populations_.data();
        network_.projections = projections_.data();
    }

    void step(int64_t position, int32_t token, int64_t num_generated, Out<int32_t> tokens, Out<float> potentials,
              Out<int64_t> spike_counts, Out<uint8_t> context, Out<uint8_t> match_lengths, Out<float> fast_state, Out<float> logits) const {
        require(position >= 0 && num_generated >= 0, "position and num_generated must not be negative");
        require(token >= 0 && token < kVocab, "expected a token in 0..255");
        require(tokens.size() == static_cast<size_t>(network_.history_length), "the token history has the wrong size");
        for (size_t i = 0; i < tokens.size(); ++i) require(tokens(i) >= -1 && tokens(i) < kVocab, "expected past tokens in -1..255");
        require(potentials.size() == static_cast<size_t>(network_.num_neurons + kVocab), "expected a potential per neuron");
        require(spike_counts.size() == populations_.size() && logits.size() == kVocab, "spike counts or logits have the wrong size");
        const size_t span = static_cast<size_t>(copy_head_.span);
        const size_t padded_span = network_.copy_head ? span + 8 : 0;
        require(context.size() == 2 * span && match_lengths.size() == padded_span, "the copy head state has the wrong size");
        require(fast_state.size() == static_cast<size_t>(network_.num_heads) * kHeadStateSize, "the fast-weight state has the wrong size");
        const EventState state{position, token, num_generated, tokens.data(), potentials.data(), spike_counts.data(),
                               context.data(), match_lengths.data(), fast_state.data(), logits.data(), scratch()};
        run_without_gil([&] { DISPATCH(step_events)(network_, state); });
    }

  private:
    void add(const ProjectionArrays& arrays) {
        const auto& [size, target, type, groups, weights, scale] = arrays;
        require(size > 0 && size <= kMaxNeurons, "expected projections with 1 to 65,536 outputs");
        require(type >= 0 && type <= 2, "unknown weight dtype");
        const auto dtype = static_cast<WeightDType>(type);
        const bool quantized = dtype != WeightDType::Float;
        if (projections_.empty()) network_.quantized = quantized;
        require(quantized == network_.quantized, "expected all blocks to be floats, or none");
        require(!quantized || (scale && scale->size() == static_cast<size_t>(size)), "integer weights need one scale per output");
        require(groups > 0 && size % groups == 0 && weights.size() % groups == 0, "expected blocks of equal size");
        const int length = size / groups;
        const int row_bytes = dtype == WeightDType::Float ? 4 * length : dtype == WeightDType::Int8 ? length : (length + 1) / 2;
        projections_.push_back({size, target, scale ? scale->data() : nullptr, -1, -1, 0, groups});
        projection_rows_.push_back({dtype, groups, length, row_bytes, static_cast<int64_t>(weights.size() / groups), weights.data()});
        network_.max_outputs = std::max(network_.max_outputs, size);
    }

    void add(const PopulationArrays& arrays) {
        const auto& [leak, threshold, reads_stream, bursts, fast_weights, slots, projections] = arrays;
        require(leak.size() > 0 && leak.size() <= kMaxNeurons && leak.size() == threshold.size(),
                "expected a leak and a threshold for each of 1 to 65,536 neurons");
        const int size = static_cast<int>(leak.size());
        const int index = static_cast<int>(populations_.size());
        require(!reads_stream || size == network_.width, "expected as many neurons as the stream has channels");
        require(!fast_weights || (!reads_stream && size % kHeadDim == 0),
                "a fast-weight population needs its own projection and a multiple of 32 neurons");
        require(slots.size() == leak.size(), "expected a slot per neuron");
        for (int n = 0; n < size; ++n) require(slots(n) < size, "a neuron's slot is out of range");
        for (const int projection_index : projections) {
            require(projection_index >= 0 && projection_index < static_cast<int>(projections_.size()), "a projection index is out of range");
            EventProjection& projection = projections_[projection_index];
            require(projection.last != index, "expected a projection to read a population once");
            if (projection.first < 0) projection.first = index;
            projection.last = index;
        }
        populations_.push_back({size, leak.data(), threshold.data(), reads_stream, bursts, fast_weights, slots.data(),
                                static_cast<int>(projections.size()), projections.data(), nullptr, network_.num_neurons, network_.num_heads});
        network_.num_neurons += size;
        network_.max_population = std::max(network_.max_population, size);
        if (fast_weights) {
            const int64_t num_heads = size / kHeadDim;
            network_.num_heads += num_heads;
            network_.max_head_floats = std::max(network_.max_head_floats, num_heads * (kHeadInputs + kHeadDim));
        }
    }

    // Points each population at its rows in the blocks, and checks that the sources' rows exactly fill the blocks.
    void split_blocks() {
        std::vector<int64_t> used_bytes(projections_.size());  // per block
        population_rows_.resize(populations_.size());
        for (size_t i = 0; i < populations_.size(); ++i) {
            EventPopulation& population = populations_[i];
            for (int j = 0; j < population.num_projections; ++j) {
                BlockRows rows = projection_rows_[population.projections[j]];
                int64_t& used = used_bytes[population.projections[j]];
                require(population.size % rows.num_groups == 0, "expected a population to split into equal groups");
                rows.weights += used;
                used += static_cast<int64_t>(population.size / rows.num_groups) * rows.row_bytes;
                require(used <= rows.block_bytes, "expected a row of weights per source neuron");
                population_rows_[i].push_back(rows);
            }
            population.blocks = population_rows_[i].data();
        }
        for (size_t i = 0; i < projections_.size(); ++i)
            require(used_bytes[i] == projection_rows_[i].block_bytes, "expected a row of weights per source neuron");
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
    std::vector<BlockRows> projection_rows_;               // all rows of each projection
    std::vector<std::vector<BlockRows>> population_rows_;  // each population's rows in each projection that reads it
    std::vector<EventPopulation> populations_;
    std::vector<EventProjection> projections_;
    std::vector<EventNgrams> ngrams_;
    CopyHead copy_head_{};
    EventNetwork network_{};
};

}  // namespace

void bind_events(nb::module_& m) {
    nb::class_<EventRunner>(m, "EventRunner")
        .def(nb::init<In<float>, In<float>, std::vector<PopulationArrays>, std::vector<ProjectionArrays>, In<float>, In<float>,
                      std::vector<NgramArrays>, std::optional<CopyHeadArrays>>())
        // The outputs must not be converted, or the results would go to a temporary copy.
        .def("step", &EventRunner::step, nb::arg(), nb::arg(), nb::arg(), nb::arg().noconvert(), nb::arg().noconvert(), nb::arg().noconvert(),
             nb::arg().noconvert(), nb::arg().noconvert(), nb::arg().noconvert(), nb::arg().noconvert());
}

}  // namespace spikemesh
