// Driver cases for the training and inference kernels, at about the size of the demo model.
#include <memory>

#include "driver.hpp"

namespace driver {
namespace {

// ---- neurons --------------------------------------------------------------------------------------------------------

constexpr int64_t kSteps = 128, kBatch = 8, kNeurons = 256, kTokens = kSteps * kBatch;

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

Case lif_forward(const Kernels& kernels, float rate, bool feature_major) {
    auto n = std::make_shared<Neurons>(rate);
    const LifForward job{n->shape, false, n->x.data(), nullptr, n->leak.data(), n->threshold.data(), n->grad_x.data(), n->v.data()};
    return {[=] {
                if (feature_major) kernels.lif_forward_feature_major(job, 0, kNeurons, n->scratch.data());
                else kernels.lif_forward_time_major(job, 0, kBatch * kNeurons, n->scratch.data());
            },
            kSteps * kBatch * kNeurons, [=] {
                print("v", n->v);
                print("y", n->grad_x);
            }};
}

Case lif_backward(const Kernels& kernels, float rate, bool feature_major) {
    auto n = std::make_shared<Neurons>(rate);
    const LifBackward job{n->shape, 4.0f, false, n->x.data(), nullptr, n->leak.data(), n->threshold.data(), n->grad_y.data(),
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

// ---- input currents -------------------------------------------------------------------------------------------------

struct Stream {
    static constexpr int64_t kDelays = 4, kVocabSize = 256, kWidth = 64;
    Array<int32_t> history;
    Array<float> embedding, mix, u, grad_embedding, grad_mix, tables;

    Stream()
        : embedding(Random(11).normals(kVocabSize * kWidth, 1.0f)), mix(Random(12).normals(kDelays * kWidth, 1.0f)),
          u(Random(13).normals(kWidth * kTokens, 1.0f)), grad_embedding(embedding.size()), grad_mix(mix.size()),
          tables(static_cast<size_t>(kDelays * (kVocabSize + 1) * kChannels)) {
        Random random(14);
        for (int64_t i = 0; i < kTokens + (kDelays - 1) * kBatch; ++i) history.push_back(static_cast<int32_t>(random.next_below(kVocabSize + 1)));
    }
    Currents currents() const { return {kDelays, kVocabSize, kWidth, kBatch, kTokens, history.data(), embedding.data(), mix.data()}; }
};

Case currents_forward(const Kernels& kernels) {
    auto s = std::make_shared<Stream>();
    return {[=] {
                for (int64_t c = 0; c < Stream::kWidth; c += kChannels) kernels.currents_forward(s->currents(), c, s->u.data(), s->tables.data());
            },
            Stream::kWidth * kTokens, [=] { print("u", s->u); }};
}

Case currents_backward(const Kernels& kernels) {
    auto s = std::make_shared<Stream>();
    return {[=] {
                for (int64_t c = 0; c < Stream::kWidth; c += kChannels)
                    kernels.currents_backward(s->currents(), c, s->u.data(), s->grad_embedding.data(), s->grad_mix.data(), s->tables.data());
            },
            Stream::kWidth * kTokens, [=] { print("grad_embedding", s->grad_embedding), print("grad_mix", s->grad_mix); }};
}

// ---- event-driven step ----------------------------------------------------------------------------------------------

// One block of neurons and the output layer, with n-gram, word and line tables and the copy head.
struct Network {
    static constexpr int kWidth = 128, kHidden = 512, kDelays = 4, kGroups = 8, kEventTokens = 8;
    static constexpr int kNgramRows = 64, kMaxMatch = 3, kSpan = 5;
    const Array<float> leak = Array<float>(kHidden, 0.9f);
    const Array<float> scale = Array<float>(kHidden, 0.02f);
    const Array<float> bias = Array<float>(kVocab);
    const Array<float> rows = Random(16).normals(kNgramRows * kWidth / 2, 0.5f);
    const Array<float> weight = Array<float>(kMaxMatch + 1, 0.7f);
    const Array<float> decay = Array<float>(kSpan, 0.9f);
    const EventNgrams ngrams[3] = {{3, kNgramRows, 0, kWidth / 2, rows.data()},
                                   {kByWord, kNgramRows, kWidth / 2, kWidth / 2, rows.data()},
                                   {kByLine, kMaxWord, 0, 8, rows.data()}};
    const CopyHead copy_head{kMaxMatch, kSpan, weight.data(), decay.data(), 1.0f, 1.0f};
    const int to_hidden[1] = {0}, to_both[2] = {1, 2}, to_readout[1] = {2};
    Array<float> threshold, embedding, delay_mix, weights[3];
    Array<uint16_t> slots[3];
    BlockRows blocks[4]{};
    EventPopulation populations[3]{};
    EventProjection projections[3]{};
    EventNetwork network{};

    Array<int32_t> text;
    Array<int32_t> tokens = Array<int32_t>(kMaxWord, -1);
    Array<float> potentials = Array<float>(2 * kWidth + kHidden + kVocab);
    Array<float> logits = Array<float>(kVocab);
    Array<int64_t> spikes = Array<int64_t>(3);
    Array<uint8_t> context = Array<uint8_t>(2 * kSpan);
    Array<uint8_t> match_lengths = Array<uint8_t>(kSpan + 8);
    Array<uint8_t> scratch;

    Network(WeightDType dtype, float rate, Random random = Random(15))
        : threshold(kHidden, rate < 0.1f ? 1.6f : 0.8f), embedding(random.normals(kVocab * kWidth, 0.5f)),
          delay_mix(random.normals(kDelays * kWidth, 0.7f)) {
        const bool quantized = dtype != WeightDType::Float;
        const float* scales = quantized ? scale.data() : nullptr;
        projections[0] = {kHidden, 1, scales, 0, 0, 0, kGroups};
        projections[1] = {kWidth, kToStream, scales, 1, 1, 0, kGroups};
        projections[2] = {kVocab, kToReadout, scales, 1, 2, 0, kGroups};
        constexpr int inputs[3] = {kWidth, kHidden, kHidden + kWidth};
        constexpr int sizes[3] = {kWidth, kHidden, kWidth};
        for (int i = 0; i < 3; ++i) {
            const int length = projections[i].size / kGroups;
            const int row_bytes = dtype == WeightDType::Float ? 4 * length : dtype == WeightDType::Int8 ? length : length / 2;
            weights[i] = random.normals(inputs[i] * row_bytes / 4, 0.25f);  // integer weights reuse the bytes
            blocks[i] = {dtype, kGroups, length, row_bytes, inputs[i] / kGroups * row_bytes, reinterpret_cast<uint8_t*>(weights[i].data())};
            for (int n = 0; n < sizes[i]; ++n) slots[i].push_back(static_cast<uint16_t>(n * 37 % sizes[i]));
        }
        blocks[3] = blocks[2];  // the head's second source
        blocks[3].weights += kHidden / kGroups * blocks[3].row_bytes;
        populations[0] = {kWidth, leak.data(), threshold.data(), true, true, false, slots[0].data(), 1, to_hidden, blocks, 0, 0};
        populations[1] = {kHidden, leak.data(), threshold.data(), false, true, false, slots[1].data(), 2, to_both, blocks + 1, kWidth, 0};
        populations[2] = {kWidth, leak.data(), threshold.data(), true, false, false, slots[2].data(), 1, to_readout, blocks + 3, kWidth + kHidden, 0};
        network = {quantized, kWidth, kDelays, kMaxWord, embedding.data(), delay_mix.data(), 3, populations, projections,
                   leak.data(), bias.data(), 2 * kWidth + kHidden, kHidden, 0, 0, kHidden, kVocab, 3, ngrams, &copy_head};
        for (int i = 0; i < kEventTokens; ++i) text.push_back(static_cast<int32_t>(random.next_below(kVocab)));
        scratch.resize(event_scratch_size(network));
    }
    void step(const Kernels& kernels, int position) {
        kernels.step_events(network, {position, text[position], 0, tokens.data(), potentials.data(), spikes.data(), context.data(),
                                      match_lengths.data(), nullptr, logits.data(), scratch.data()});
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
    cases["lif_forward_feature_major"] = [=](const Kernels& kernels) { return lif_forward(kernels, rate, true); };
    cases["lif_forward_time_major"] = [=](const Kernels& kernels) { return lif_forward(kernels, rate, false); };
    cases["lif_backward_feature_major"] = [=](const Kernels& kernels) { return lif_backward(kernels, rate, true); };
    cases["lif_backward_time_major"] = [=](const Kernels& kernels) { return lif_backward(kernels, rate, false); };
    cases["fast_weights_forward"] = fast_weights_forward;
    cases["fast_weights_backward"] = fast_weights_backward;
    cases["currents_forward"] = currents_forward;
    cases["currents_backward"] = currents_backward;
    cases["events_float"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Float, rate); };
    cases["events_int8"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Int8, rate); };
    cases["events_int4"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Int4, rate); };
}

}  // namespace driver
