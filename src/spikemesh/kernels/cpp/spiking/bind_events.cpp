// Python binding of event-driven inference, which advances a spiking network one token at a time. The constructor
// validates all arrays once, and each step is a single call without the GIL.
// events.hpp describes the data structures.
#include <nanobind/stl/optional.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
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

constexpr int kMaxHistory = 1 << 16;  // tokens that an embedding table or a convolution reads

// leak, threshold, permutation
using PopulationArrays = std::tuple<In<float>, In<float>, In<int32_t>>;
// taps of the convolution, neurons
using InputArrays = std::tuple<In<float>, PopulationArrays>;
// weight dtype, number of groups, weights as raw bytes, scale per output if the weights are integers
using MatrixArrays = std::tuple<int, int, In<uint8_t>, std::optional<In<float>>>;
// input, w_in, number of fast-weight heads, w_memory, hidden, w_out
using BlockArrays = std::tuple<InputArrays, MatrixArrays, int, std::optional<MatrixArrays>, PopulationArrays, MatrixArrays>;
// order, first channel, width, rows as raw bytes, scale per row if the rows are int8
using NgramArrays = std::tuple<int, int, int, In<uint8_t>, std::optional<In<float>>>;
// weight, decay, prior, gain
using CopyHeadArrays = std::tuple<In<float>, In<float>, float, float>;
// embedding, n-gram tables, blocks, the head's input, the head's matrix, copy head
using NetworkArrays = std::tuple<In<float>, std::vector<NgramArrays>, std::vector<BlockArrays>, InputArrays, MatrixArrays,
                                 std::optional<CopyHeadArrays>>;

bool is_float_aligned(const In<uint8_t>& bytes) { return reinterpret_cast<uintptr_t>(bytes.data()) % alignof(float) == 0; }

class EventRunner {
  public:
    EventRunner(NetworkArrays arrays, int num_taps, int max_event, float unit, bool gate, std::optional<float> norm_epsilon)
        : arrays_(std::move(arrays)) {
        const auto& [embedding, ngrams, blocks, head_input, w_head, copy_head] = arrays_;
        require(embedding.size() > 0 && embedding.size() % kVocab == 0, "expected an embedding of 256 rows");
        require(embedding.size() / kVocab <= kMaxNeurons, "expected a stream of at most 131,072 channels");
        require(num_taps > 0 && num_taps <= kMaxHistory, "expected convolutions with 1 to 65,536 taps");
        require(max_event >= 1 && max_event <= kMaxEvent, "expected a max_event of 1 to 127");
        network_.width = static_cast<int>(embedding.size() / kVocab);
        network_.num_taps = num_taps;
        network_.history_length = 1;
        network_.scale = {max_event, unit};
        network_.gate = gate;
        network_.norm = norm_epsilon.has_value();
        network_.norm_epsilon = norm_epsilon.value_or(0.0f);
        network_.embedding = embedding.data();

        for (const auto& table : ngrams) add_ngrams(table);
        network_.num_ngrams = static_cast<int>(ngrams_.size());
        network_.ngrams = ngrams_.data();

        for (const auto& block : blocks) blocks_.push_back(make_block(block));
        network_.num_blocks = static_cast<int>(blocks_.size());
        network_.blocks = blocks_.data();

        network_.head_input = make_input(head_input);
        network_.w_head = make_matrix(w_head, network_.width, kVocab);
        if (copy_head) {
            copy_head_ = std::apply(make_copy_head, *copy_head);
            network_.copy_head = &copy_head_;
        }
    }

    void step(int64_t position, int32_t token, int64_t num_generated, Out<int32_t> tokens, Out<float> conv_inputs,
              Out<float> potentials, Out<uint8_t> levels, Out<int64_t> spike_counts, Out<uint8_t> context,
              Out<uint8_t> match_lengths, Out<float> fast_state, Out<float> logits) const {
        require(position >= 0 && num_generated >= 0, "position and num_generated must not be negative");
        require(token >= 0 && token < kVocab, "expected a token in 0..255");
        require(tokens.size() == static_cast<size_t>(network_.history_length), "the token history has the wrong size");
        for (size_t i = 0; i < tokens.size(); ++i) require(tokens(i) >= -1 && tokens(i) < kVocab, "expected past tokens in -1..255");
        require(conv_inputs.size() == (blocks_.size() + 1) * network_.num_taps * network_.width, "the convolutions' state has the wrong size");
        require(potentials.size() == num_neurons_ && levels.size() == num_neurons_, "expected a potential and a level per neuron");
        require(spike_counts.size() == 2 * blocks_.size() + 1, "expected a spike count per population");
        require(logits.size() == kVocab, "expected 256 logits");
        const size_t span = static_cast<size_t>(copy_head_.span);
        const size_t padded_span = network_.copy_head ? span + 8 : 0;
        require(context.size() == 2 * span && match_lengths.size() == padded_span, "the copy head state has the wrong size");
        require(fast_state.size() == num_heads_ * kHeadStateSize, "the fast-weight state has the wrong size");
        const EventState state{position, token, num_generated, tokens.data(), conv_inputs.data(), potentials.data(), levels.data(),
                               spike_counts.data(), context.data(), match_lengths.data(), fast_state.data(), logits.data(), scratch()};
        run_without_gil([&] { DISPATCH(step_events)(network_, state); });
    }

  private:
    EventMatrix make_matrix(const MatrixArrays& arrays, int num_inputs, int num_outputs) {
        const auto& [type, groups, weights, scale] = arrays;
        require(type >= 0 && type <= 2, "unknown weight dtype");
        const auto dtype = static_cast<WeightDType>(type);
        if (dtype == WeightDType::Float)
            require(is_float_aligned(weights), "expected aligned float weights");
        else
            require(scale && scale->size() == static_cast<size_t>(num_outputs), "integer weights need one scale per output");
        require(groups > 0 && num_inputs % groups == 0 && num_outputs % groups == 0, "expected groups of equal size");
        const int length = num_outputs / groups;
        const int row_bytes = dtype == WeightDType::Float ? 4 * length : dtype == WeightDType::Int8 ? length : (length + 1) / 2;
        require(weights.size() == static_cast<size_t>(num_inputs) * row_bytes, "expected a row of weights per input");
        network_.max_size = std::max(network_.max_size, num_outputs);
        return {dtype, groups, num_inputs / groups, length, row_bytes, weights.data(), scale ? scale->data() : nullptr};
    }

    // Gives the population the next free neurons of the state.
    EventPopulation make_population(const PopulationArrays& arrays) {
        const auto& [leak, threshold, permutation] = arrays;
        require(leak.size() > 0 && leak.size() <= kMaxNeurons, "expected populations of 1 to 131,072 neurons");
        require(threshold.size() == leak.size() && permutation.size() == leak.size(),
                "expected a leak, a threshold and a shuffled position per neuron");
        const int size = static_cast<int>(leak.size());
        for (int n = 0; n < size; ++n) require(permutation(n) >= 0 && permutation(n) < size, "a shuffle's index is out of range");
        const auto first_neuron = static_cast<int64_t>(num_neurons_);
        num_neurons_ += size;
        network_.max_size = std::max(network_.max_size, size);
        return {size, leak.data(), threshold.data(), permutation.data(), first_neuron};
    }

    EventInput make_input(const InputArrays& arrays) {
        const auto& [taps, neurons] = arrays;
        require(taps.size() == static_cast<size_t>(network_.num_taps) * network_.width, "expected a convolution [taps, channels]");
        const EventInput input{taps.data(), make_population(neurons)};
        require(input.neurons.size == network_.width, "expected as many input neurons as the stream has channels");
        return input;
    }

    EventBlock make_block(const BlockArrays& arrays) {
        const auto& [input, w_in, num_heads, w_memory, hidden, w_out] = arrays;
        EventBlock block{};
        block.input = make_input(input);
        block.hidden = make_population(hidden);
        require(num_heads >= 0 && num_heads <= (block.hidden.size - 1) / kHeadDim, "expected more hidden neurons than the fast weights drive");
        require(w_memory.has_value() == (num_heads > 0), "expected w_memory if and only if there are fast-weight heads");
        const int d_ff = block.hidden.size - num_heads * kHeadDim;
        block.w_in = make_matrix(w_in, network_.width, network_.gate ? 2 * d_ff : d_ff);
        if (w_memory) block.w_memory = make_matrix(*w_memory, network_.width, num_heads * kHeadInputs);
        block.w_out = make_matrix(w_out, block.hidden.size, network_.width);
        block.num_heads = num_heads;
        block.first_head = static_cast<int64_t>(num_heads_);
        num_heads_ += num_heads;
        return block;
    }

    void add_ngrams(const NgramArrays& arrays) {
        const auto& [order, first, width, rows, scale] = arrays;
        require(order >= kByLine && order <= kMaxHistory, "an n-gram order is out of range");
        require(first >= 0 && width > 0 && first <= network_.width - width, "an n-gram table's channels are outside the stream");
        const size_t row_bytes = static_cast<size_t>(width) * (scale ? 1 : sizeof(float));
        require(rows.size() > 0 && rows.size() % row_bytes == 0 && rows.size() / row_bytes <= INT32_MAX,
                "expected an n-gram table of shape [rows, width]");
        const int num_rows = static_cast<int>(rows.size() / row_bytes);
        require(scale ? scale->size() == static_cast<size_t>(num_rows) : is_float_aligned(rows),
                "expected an n-gram table of aligned floats, or of integers with one scale per row");
        require(order != kByLine || (num_rows > 1 && num_rows <= kMaxHistory), "expected a line table of 2 to 65,536 rows");
        network_.history_length = std::max(network_.history_length, order == kByLine ? num_rows - 1 : order == kByWord ? kMaxWord : order);
        ngrams_.push_back({order, num_rows, first, width, rows.data(), scale ? scale->data() : nullptr});
    }

    // Returns thread-local scratch memory, which grows to fit the largest network used so far.
    uint8_t* scratch() const {
        static thread_local std::vector<uint8_t> memory;
        const size_t num_bytes = event_scratch_size(network_) + kCacheLine;
        if (memory.size() < num_bytes) memory.resize(num_bytes);
        return memory.data() + (kCacheLine - reinterpret_cast<uintptr_t>(memory.data()) % kCacheLine);
    }

    static constexpr size_t kCacheLine = 64;
    NetworkArrays arrays_;  // references to the Python arrays, so that their memory stays valid
    std::vector<EventNgrams> ngrams_;
    std::vector<EventBlock> blocks_;
    size_t num_neurons_ = 0;
    size_t num_heads_ = 0;
    CopyHead copy_head_{};
    EventNetwork network_{};
};

}  // namespace

void bind_events(nb::module_& m) {
    nb::class_<EventRunner>(m, "EventRunner")
        .def(nb::init<NetworkArrays, int, int, float, bool, std::optional<float>>(), nb::arg("arrays"), nb::arg("num_taps"),
             nb::arg("max_event"), nb::arg("unit"), nb::arg("gate"), nb::arg("norm_epsilon").none())
        .def("step", &EventRunner::step);
}

}  // namespace spikemesh
