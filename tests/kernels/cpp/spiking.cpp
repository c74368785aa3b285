// Driver cases for the training and inference kernels, at about the size of the demo model.
#include <memory>

#include "driver.hpp"

namespace driver {
namespace {

// ---- neurons --------------------------------------------------------------------------------------------------------

constexpr int64_t kSteps = 128, kBatch = 8, kNeurons = 256, kTokens = kSteps * kBatch;
constexpr EventScale kBinary{1, 1.0f}, kGraded{127, 0.125f};

struct Neurons {
    LifShape shape{kSteps, kBatch, kNeurons};
    Array<float> x, grad_y, grad_x, v, leak, threshold, scratch;
    Array<double> grad_leak, grad_threshold;

    explicit Neurons(float rate)
        : x(Random(9).normals(kSteps * kBatch * kNeurons, 1.0f)), grad_y(Random(10).normals(kSteps * kBatch * kNeurons, 1.0f)),
          grad_x(x.size()), v(kBatch * kNeurons), leak(kNeurons),
          scratch(static_cast<size_t>(std::max(lif_scratch_size(kSteps, false), lif_scratch_size(kSteps, true)))),
          grad_leak(kNeurons), grad_threshold(kNeurons) {
        for (float& value : leak) value = 0.9f;
        threshold = Array<float>(kNeurons, rate < 0.1f ? 2.5f : 1.5f);
    }
};

Case lif_forward(const Kernels& kernels, float rate, EventScale scale, bool feature_major) {
    auto n = std::make_shared<Neurons>(rate);
    const LifForward job{n->shape, scale, n->x.data(), nullptr, n->leak.data(), n->threshold.data(), n->grad_x.data(), n->v.data()};
    return {[=] {
                if (feature_major) kernels.lif_forward_feature_major(job, 0, kNeurons, n->scratch.data());
                else kernels.lif_forward_time_major(job, 0, kBatch * kNeurons, n->scratch.data());
            },
            kSteps * kBatch * kNeurons, [=] {
                print("v", n->v);
                print("y", n->grad_x);
            }};
}

Case lif_backward(const Kernels& kernels, float rate, EventScale scale, bool feature_major) {
    auto n = std::make_shared<Neurons>(rate);
    const LifBackward job{n->shape, scale, 4.0f, n->x.data(), nullptr, n->leak.data(), n->threshold.data(), n->grad_y.data(),
                          nullptr, n->grad_x.data(), nullptr};
    return {[=] {
                const auto run = feature_major ? kernels.lif_backward_feature_major : kernels.lif_backward_time_major;
                run(job, 0, feature_major ? kNeurons : kBatch * kNeurons, n->scratch.data(), n->grad_leak.data(), n->grad_threshold.data());
            },
            kSteps * kBatch * kNeurons,
            [=] { print("grad_x", n->grad_x), print("grad_leak", n->grad_leak), print("grad_threshold", n->grad_threshold); }};
}

// ---- fast weights ---------------------------------------------------------------------------------------------------

struct Heads {
    static constexpr int64_t kHeads = 4;
    FastWeightsShape shape{kSteps, kHeads};
    Array<float> x = Random(17).normals(kSteps * kHeads * kHeadInputs, 1.0f), y = Random(18).normals(kSteps * kHeads * kHeadDim, 1.0f);
    Array<float> grad_x = Array<float>(x.size()), state = Array<float>(kHeads * kHeadStateSize), initial_state = state;
    Array<float> scratch = Array<float>(static_cast<size_t>(fast_weights_scratch_size(kSteps)));
};

Case fast_weights_forward(const Kernels& kernels) {
    auto h = std::make_shared<Heads>();
    return {[=] {
                for (int64_t lane = 0; lane < Heads::kHeads; ++lane)
                    kernels.fast_weights_forward(h->shape, lane, h->x.data(), h->state.data() + lane * kHeadStateSize, h->y.data());
            },
            kSteps * Heads::kHeads, [=] { print("y", h->y), print("state", h->state); }};
}

Case fast_weights_backward(const Kernels& kernels) {
    auto h = std::make_shared<Heads>();
    return {[=] {
                for (int64_t lane = 0; lane < Heads::kHeads; ++lane)
                    kernels.fast_weights_backward(h->shape, lane, h->x.data(), h->initial_state.data(), h->y.data(),
                                                  h->state.data() + lane * kHeadStateSize, h->grad_x.data(), h->scratch.data());
            },
            kSteps * Heads::kHeads, [=] { print("grad_x", h->grad_x), print("grad_state", h->state); }};
}

// ---- convolution ----------------------------------------------------------------------------------------------------

struct Channel {
    static constexpr int64_t kTaps = 4;
    ConvShape shape{kSteps, kBatch, kTaps};
    Array<float> x = Random(11).normals((kTaps - 1) * kBatch + kTokens, 1.0f);
    Array<float> weight = Random(12).normals(kTaps, 1.0f);
    Array<float> y = Random(13).normals(kTokens, 1.0f);
    Array<float> grad_x = Array<float>(x.size());
    Array<float> grad_weight = Array<float>(kTaps);
};

Case conv_forward(const Kernels& kernels) {
    auto c = std::make_shared<Channel>();
    return {[=] { kernels.conv_forward(c->shape, c->x.data(), c->weight.data(), c->y.data()); }, kTokens, [=] { print("y", c->y); }};
}

Case conv_backward(const Kernels& kernels) {
    auto c = std::make_shared<Channel>();
    return {[=] { kernels.conv_backward(c->shape, c->x.data(), c->weight.data(), c->y.data(), c->grad_x.data(), c->grad_weight.data()); },
            kTokens, [=] { print("grad_x", c->grad_x), print("grad_weight", c->grad_weight); }};
}

// ---- event-driven step ----------------------------------------------------------------------------------------------

// One gated block and the output layer, with graded events, n-gram, word and line tables and the copy head.
struct Network {
    static constexpr int kWidth = 128, kHidden = 512, kTaps = 4, kGroups = 8, kEventTokens = 8;
    static constexpr int kNgramRows = 64, kMaxMatch = 3, kSpan = 5, kAllNeurons = 2 * kWidth + kHidden;
    const Array<float> leak = Array<float>(kHidden, 0.15f);
    const Array<float> scale = Array<float>(2 * kHidden, 0.02f);
    const Array<float> rows = Random(16).normals(kNgramRows * kWidth / 2, 0.5f);
    const Array<float> embedding = Random(19).normals(kVocab * kWidth, 0.5f);
    const Array<float> taps = Random(20).normals(kTaps * kWidth, 0.5f);
    const Array<float> weights = Random(21).normals(kWidth * kVocab, 0.25f);  // all matrices and dtypes read these bytes
    const Array<float> match_weight = Array<float>(kMaxMatch + 1, 0.7f);
    const Array<float> decay = Array<float>(kSpan, 0.9f);
    const EventNgrams ngrams[3] = {{3, kNgramRows, 0, kWidth / 2, rows.data()},
                                   {kByWord, kNgramRows, kWidth / 2, kWidth / 2, rows.data()},
                                   {kByLine, kMaxWord, 0, 8, rows.data()}};
    const CopyHead copy_head{kMaxMatch, kSpan, match_weight.data(), decay.data(), 1.0f, 1.0f};
    const Array<int32_t> input_shuffle = make_shuffle(kWidth);
    const Array<int32_t> hidden_shuffle = make_shuffle(kHidden);
    const Array<float> threshold;
    EventBlock block{};
    EventNetwork network{};

    const int32_t text[kEventTokens] = {'a', 'b', ' ', 'a', 'b', '\n', 'a', 'b'};
    Array<int32_t> tokens = Array<int32_t>(kMaxWord, -1);
    Array<float> conv_inputs = Array<float>(2 * kTaps * kWidth);
    Array<float> potentials = Array<float>(kAllNeurons);
    Array<uint8_t> levels = Array<uint8_t>(kAllNeurons);
    Array<float> logits = Array<float>(kVocab);
    Array<int64_t> spikes = Array<int64_t>(3);
    Array<uint8_t> context = Array<uint8_t>(2 * kSpan);
    Array<uint8_t> match_lengths = Array<uint8_t>(kSpan + 8);
    Array<uint8_t> scratch;

    Network(WeightDType dtype, float rate) : threshold(kHidden, rate < 0.1f ? 1.6f : 0.6f) {
        block.input = {taps.data(), make_population(input_shuffle, 0)};
        block.w_in = make_matrix(dtype, kWidth, 2 * kHidden, kGroups);
        block.hidden = make_population(hidden_shuffle, kWidth);
        block.w_out = make_matrix(dtype, kHidden, kWidth, kGroups);
        const EventInput head_input{taps.data(), make_population(input_shuffle, kWidth + kHidden)};
        network = {kWidth, kTaps, kMaxWord, kGraded, true, true, 1e-6f, embedding.data(), 3, ngrams, 1, &block,
                   head_input, make_matrix(dtype, kWidth, kVocab, 1), &copy_head, 2 * kHidden};
        scratch.resize(event_scratch_size(network));
    }
    static Array<int32_t> make_shuffle(int size) {
        Array<int32_t> shuffle;
        for (int n = 0; n < size; ++n) shuffle.push_back(n * 37 % size);
        return shuffle;
    }
    EventPopulation make_population(const Array<int32_t>& shuffle, int first_neuron) const {
        return {static_cast<int>(shuffle.size()), leak.data(), threshold.data(), shuffle.data(), first_neuron};
    }
    EventMatrix make_matrix(WeightDType dtype, int num_inputs, int num_outputs, int num_groups) const {
        const int length = num_outputs / num_groups;
        const int row_bytes = dtype == WeightDType::Float ? 4 * length : dtype == WeightDType::Int8 ? length : length / 2;
        return {dtype, num_groups, num_inputs / num_groups, length, row_bytes, reinterpret_cast<const uint8_t*>(weights.data()), scale.data()};
    }
    void step(const Kernels& kernels, int position) {
        kernels.step_events(network, {position, text[position], 0, tokens.data(), conv_inputs.data(), potentials.data(), levels.data(),
                                      spikes.data(), context.data(), match_lengths.data(), nullptr, logits.data(), scratch.data()});
    }
};

Case events(const Kernels& kernels, WeightDType dtype, float rate) {
    auto n = std::make_shared<Network>(dtype, rate);
    return {[=] {
                for (int position = 0; position < Network::kEventTokens; ++position) n->step(kernels, position);
            },
            Network::kEventTokens, [=] { print("logits", n->logits), print("potentials", n->potentials), print("spikes", n->spikes); }};
}

}  // namespace

void add_spiking(Cases& cases, float rate) {
    cases["lif_forward_feature_major"] = [=](const Kernels& kernels) { return lif_forward(kernels, rate, kBinary, true); };
    cases["lif_forward_time_major"] = [=](const Kernels& kernels) { return lif_forward(kernels, rate, kBinary, false); };
    cases["lif_backward_feature_major"] = [=](const Kernels& kernels) { return lif_backward(kernels, rate, kBinary, true); };
    cases["lif_backward_time_major"] = [=](const Kernels& kernels) { return lif_backward(kernels, rate, kBinary, false); };
    cases["lif_forward_graded"] = [=](const Kernels& kernels) { return lif_forward(kernels, rate, kGraded, true); };
    cases["lif_backward_graded"] = [=](const Kernels& kernels) { return lif_backward(kernels, rate, kGraded, true); };
    cases["fast_weights_forward"] = fast_weights_forward;
    cases["fast_weights_backward"] = fast_weights_backward;
    cases["conv_forward"] = conv_forward;
    cases["conv_backward"] = conv_backward;
    cases["events_float"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Float, rate); };
    cases["events_int8"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Int8, rate); };
    cases["events_int4"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Int4, rate); };
}

}  // namespace driver
