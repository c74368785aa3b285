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

// Random synapse lists for events.hpp, each padded to an even length.
struct Lists {
    Array<uint32_t> starts{0};
    Array<uint16_t> indices;
    Array<float> floats;
    Array<uint8_t> bytes;
    Array<float> scale;

    Lists(Random& random, int pre, int post, bool pull) : scale(static_cast<size_t>(post), 0.02f) {
        for (int list = 0; list < (pull ? post : pre); ++list) {
            for (int other = 0; other < (pull ? pre : post); ++other)
                if (random.chance(0.07f)) indices.push_back(static_cast<uint16_t>(other));
            if (indices.size() % 2) indices.push_back(0);
            starts.push_back(static_cast<uint32_t>(indices.size()));
        }
        floats = random.normals(static_cast<int64_t>(indices.size()), 0.25f);
        for (size_t i = 0; i < indices.size(); ++i) bytes.push_back(static_cast<uint8_t>(random.next_below(256)));
    }
    SynapseLists view(WeightDType dtype) const {
        const void* weights = dtype == WeightDType::Float ? static_cast<const void*>(floats.data()) : bytes.data();
        return {static_cast<int>(starts.size()) - 1, starts.data(), indices.data(), weights};
    }
};

struct Network {
    static constexpr int kWidth = 128, kHidden = 512, kDelays = 4, kAxons = 2, kEventTokens = 8;
    Array<float> leak, threshold, embedding, delay_mix, bias;
    Lists in, out, head;
    const int to_hidden[1] = {0}, to_both[2] = {1, 2}, to_readout[1] = {2};
    EventPopulation populations[3]{};
    EventProjection projections[3]{};
    static constexpr int kNgramRows = 64, kMaxMatch = 3, kSpan = 5;
    const Array<float> rows = Random(16).normals(kNgramRows * kWidth / 2, 0.5f), weight = Array<float>(kMaxMatch + 1, 0.7f);
    const Array<float> decay = Array<float>(kSpan, 0.9f);
    const EventNgrams ngrams[3] = {{3, kNgramRows, 0, kWidth / 2, rows.data()},
                                   {kByWord, kNgramRows, kWidth / 2, kWidth / 2, rows.data()},
                                   {kByLine, kMaxWord, 0, 8, rows.data()}};
    const CopyHead copy_head{kMaxMatch, kSpan, weight.data(), decay.data(), 1.0f, 1.0f};
    EventNetwork network{};
    Array<uint8_t> context, match_lengths;
    Array<int32_t> token, tokens;
    Array<float> potentials, logits;
    Array<uint32_t> delay_buffer;
    Array<int64_t> spikes = Array<int64_t>(3);
    Array<uint8_t> scratch;
    Array<float> weights[3];
    Array<uint16_t> slots[3];
    BlockRows blocks[4]{};

    // `bursts` also enables the n-gram, word and line tables and the copy head.
    Network(WeightDType dtype, bool pull, bool bursts, float rate, Random random = Random(15))
        : leak(kHidden, 0.9f), threshold(kHidden, rate < 0.1f ? 1.6f : 0.8f), embedding(random.normals(kVocab * kWidth, 0.5f)),
          delay_mix(random.normals(kDelays * kWidth, 0.7f)), bias(kVocab), in(random, kWidth, kHidden, pull),
          out(random, kHidden, kWidth + kVocab, pull), head(random, kWidth, kVocab, pull) {
        const float* scale = dtype == WeightDType::Float ? nullptr : in.scale.data();  // the longest of the three; all have the same values
        projections[0] = {kHidden, 1, scale, 0, 0, 0};
        projections[1] = {kWidth, kToStream, scale, 1, 1, 0};
        projections[2] = {kVocab, kToReadout, scale, 1, 2, 0};
        const float *leaks = leak.data(), *thresholds = threshold.data();
        populations[0] = {kWidth, leaks, thresholds, true, bursts, false, kAxons, in.view(dtype), 1, to_hidden, 0, 0, 0, 0};
        populations[1] = {kHidden, leaks, thresholds, false, bursts, false, 1, out.view(dtype), 2, to_both, kWidth, 0, 0, 0};
        populations[2] = {kWidth, leaks, thresholds, true, false, false, 1, head.view(dtype), 1, to_readout, kWidth + kHidden, 0, 0, 0};
        network = {dtype, pull, kWidth, kDelays, kMaxWord, embedding.data(), delay_mix.data(), 3, populations, projections,
                   leak.data(), bias.data(), 2 * kWidth + kHidden, kHidden, 0, 0, kHidden, kVocab, 0, nullptr, nullptr};
        if (bursts) {
            network.num_ngrams = 3;
            network.ngrams = ngrams;
            network.copy_head = &copy_head;
        }
        populations[1].sum_offset = compute_sum_offset(network, kWidth + kVocab, projections[2]);
        populations[2].sum_offset = compute_sum_offset(network, kVocab, projections[2]);
        const size_t lanes = pull ? kLanes : 1;
        for (size_t i = 0; i < lanes * kEventTokens; ++i) token.push_back(static_cast<int32_t>(random.next_below(kVocab)));
        tokens = Array<int32_t>(lanes * kMaxWord, -1);
        potentials.resize(lanes * (2 * kWidth + kHidden + kVocab));
        logits.resize(lanes * kVocab);
        delay_buffer.resize(2 * kAxons * kWidth);
        context.resize(lanes * 2 * kSpan), match_lengths.resize(lanes * (kSpan + 8));
        scratch.resize(event_scratch_size(network));
    }
    // Replaces the lists with blocks of 8 groups.
    void use_blocks(Random random = Random(17)) {
        constexpr int kGroups = 8, inputs[3] = {kWidth, kHidden, kHidden + kWidth};
        const WeightDType dtype = network.weights;
        for (int i = 0; i < 3; ++i) {
            const int length = projections[i].size / kGroups;
            const int row_bytes = dtype == WeightDType::Float ? 4 * length : dtype == WeightDType::Int8 ? length : length / 2;
            weights[i] = random.normals(inputs[i] * row_bytes / 4, 0.25f);  // integer weights reuse the bytes
            blocks[i] = {dtype, kGroups, length, row_bytes, inputs[i] / kGroups * row_bytes, reinterpret_cast<uint8_t*>(weights[i].data())};
            projections[i].num_groups = kGroups;
            for (int n = 0; n < populations[i].size; ++n) slots[i].push_back(static_cast<uint16_t>(n * 37 % populations[i].size));
            populations[i].slots = slots[i].data();
            populations[i].blocks = blocks + (i == 2 ? 3 : i);
        }
        blocks[3] = blocks[2];  // the head's second source
        blocks[3].weights += kHidden / kGroups * blocks[3].row_bytes;
    }
    int lanes() const { return network.pull ? kLanes : 1; }
    void step(const Kernels& kernels, int position) {
        kernels.step_events(network, {lanes(), position, token.data() + position * lanes(), ~0u, 0, tokens.data(), potentials.data(),
                                      delay_buffer.data(), spikes.data(), context.data(), match_lengths.data(), nullptr, logits.data(),
                                      scratch.data()});
    }
};

Case events(const Kernels& kernels, WeightDType dtype, bool pull, bool bursts, float rate, bool blocks = false) {
    auto n = std::make_shared<Network>(dtype, pull, bursts, rate);
    if (blocks) n->use_blocks();
    return {[=] {
                for (int position = 0; position < Network::kEventTokens; ++position) n->step(kernels, position);
            },
            n->lanes() * Network::kEventTokens, [=] {
                print("logits", n->logits), print("potentials", n->potentials), print("spikes", n->spikes);
            }};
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
    const std::map<std::string, WeightDType> kinds = {{"float", WeightDType::Float}, {"int8", WeightDType::Int8}, {"int4", WeightDType::Int4}};
    for (const auto& [name, dtype] : kinds) {
        cases["push_" + name] = [=, dtype = dtype](const Kernels& kernels) { return events(kernels, dtype, false, false, rate); };
        cases["pull_" + name] = [=, dtype = dtype](const Kernels& kernels) { return events(kernels, dtype, true, false, rate); };
        cases["push_blocks_" + name] = [=, dtype = dtype](const Kernels& kernels) { return events(kernels, dtype, false, true, rate, true); };
    }
    cases["push_bursts"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Float, false, true, rate); };
    cases["pull_bursts"] = [=](const Kernels& kernels) { return events(kernels, WeightDType::Float, true, true, rate); };
}

}  // namespace driver
