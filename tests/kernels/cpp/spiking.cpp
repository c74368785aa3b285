// Driver cases for the training and inference kernels, at about the size of the demo model.
#include <cstring>
#include <memory>
#include <stdexcept>

#include "driver.hpp"

namespace driver {
namespace {

// ---- neurons --------------------------------------------------------------------------------------------------------

constexpr int64_t kSteps = 128;
constexpr int64_t kBatch = 8;
constexpr int64_t kNeurons = 256;
constexpr int64_t kTokens = kSteps * kBatch;
constexpr EventScale kBinary{1, 1.0f}, kGraded{127, 0.125f};

struct Neurons {
    LifShape shape{kSteps, kBatch, kNeurons};
    Array<float> x, grad_y, grad_x, v, leak, threshold, scratch;
    Array<double> grad_leak, grad_threshold;

    Neurons()
        : x(Random(9).normals(kSteps * kBatch * kNeurons, 1.0f)),
          grad_y(Random(10).normals(kSteps * kBatch * kNeurons, 1.0f)),
          grad_x(x.size()),
          v(kBatch * kNeurons),
          leak(kNeurons),
          scratch(static_cast<size_t>(std::max(lif_scratch_size(kSteps, false), lif_scratch_size(kSteps, true)))),
          grad_leak(kNeurons),
          grad_threshold(kNeurons) {
        for (float& value : leak) value = 0.9f;
        threshold = Array<float>(kNeurons, 1.5f);
    }
};

Case lif_forward(const Kernels& kernels, EventScale scale, bool feature_major) {
    auto n = std::make_shared<Neurons>();
    const LifForward job{n->shape,         scale,      n->x.data(), nullptr, n->leak.data(), n->threshold.data(),
                         n->grad_x.data(), n->v.data()};
    return {[=] {
                if (feature_major)
                    kernels.lif_forward_feature_major(job, 0, kNeurons, n->scratch.data());
                else
                    kernels.lif_forward_time_major(job, 0, kBatch * kNeurons, n->scratch.data());
            },
            kSteps * kBatch * kNeurons,
            [=] {
                print("v", n->v);
                print("y", n->grad_x);
            }};
}

Case lif_backward(const Kernels& kernels, EventScale scale, bool feature_major) {
    auto n = std::make_shared<Neurons>();
    const LifBackward job{n->shape,
                          scale,
                          4.0f,
                          n->x.data(),
                          nullptr,
                          n->leak.data(),
                          n->threshold.data(),
                          n->grad_y.data(),
                          nullptr,
                          n->grad_x.data(),
                          nullptr};
    return {[=] {
                const auto run = feature_major ? kernels.lif_backward_feature_major : kernels.lif_backward_time_major;
                run(job, 0, feature_major ? kNeurons : kBatch * kNeurons, n->scratch.data(), n->grad_leak.data(),
                    n->grad_threshold.data());
            },
            kSteps * kBatch * kNeurons,
            [=] {
                print("grad_x", n->grad_x), print("grad_leak", n->grad_leak),
                    print("grad_threshold", n->grad_threshold);
            }};
}

// ---- gated recurrence -----------------------------------------------------------------------------------------------

struct Memory {
    Array<float> x = Random(17).normals(kTokens, 1.0f);
    Array<float> keep = Array<float>(kTokens);
    Array<float> state = Random(18).normals(kBatch, 1.0f);
    Array<float> y = Random(19).normals(kTokens, 1.0f);
    Array<float> grad_y = Random(20).normals(kTokens, 1.0f);
    Array<float> grad_x = Array<float>(kTokens);
    Array<float> grad_keep = Array<float>(kTokens);
    Array<float> grad_state = Array<float>(kBatch);
    Recurrence inputs{kSteps, kBatch, x.data(), keep.data(), state.data()};

    Memory() {
        Random random(22);
        for (float& value : keep) value = random.uniform();
    }
};

Case recurrence_forward(const Kernels& kernels) {
    auto m = std::make_shared<Memory>();
    return {[=] { kernels.recurrence_forward(m->inputs, m->y.data()); }, kTokens, [=] { print("y", m->y); }};
}

Case recurrence_backward(const Kernels& kernels) {
    auto m = std::make_shared<Memory>();
    return {[=] {
                kernels.recurrence_backward(m->inputs, m->y.data(), m->grad_y.data(), m->grad_x.data(),
                                            m->grad_keep.data(), m->grad_state.data());
            },
            kTokens,
            [=] {
                print("grad_x", m->grad_x);
                print("grad_keep", m->grad_keep);
                print("grad_state", m->grad_state);
            }};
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
    return {[=] { kernels.conv_forward(c->shape, c->x.data(), c->weight.data(), c->y.data()); }, kTokens,
            [=] { print("y", c->y); }};
}

Case conv_backward(const Kernels& kernels) {
    auto c = std::make_shared<Channel>();
    return {[=] {
                kernels.conv_backward(c->shape, c->x.data(), c->weight.data(), c->y.data(), c->grad_x.data(),
                                      c->grad_weight.data());
            },
            kTokens, [=] { print("grad_x", c->grad_x), print("grad_weight", c->grad_weight); }};
}

// ---- copy head ------------------------------------------------------------------------------------------------------

constexpr int kVocabSize = 1024;

// One sequence, whose window is full. Its tokens are drawn from 200 different ones.
struct Votes {
    static constexpr int kMaxMatch = 8;
    static constexpr int kWindow = 1024;
    Array<float> weight = Array<float>(kMaxMatch + 1, 1.5f);
    Array<float> decay = Array<float>(kWindow, 0.5f);
    Array<uint16_t> tokens = Array<uint16_t>(kWindow + kSteps);
    Array<float> logits = Random(14).normals(kSteps * kVocabSize, 2.0f);
    Array<float> grad_output = Random(15).normals(kSteps * kVocabSize, 1.0f);
    Array<float> output = Array<float>(logits.size());
    Array<double> grad_weight = Array<double>(weight.size());
    Array<float> grad_decay = Array<float>(kWindow);

    Array<uint8_t> match_lengths = Array<uint8_t>(kWindow);
    Array<float> by_token = Array<float>(kVocabSize);
    Array<uint16_t> voted = Array<uint16_t>(kWindow);
    Array<float> lists = Array<float>(3 * kWindow);

    CopyHead head{kMaxMatch, kWindow, kVocabSize, weight.data(), decay.data(), 0.8f, 0.7f};
    TokenHistory history{tokens.data(), kWindow + kSteps, kSteps, kVocabSize};
    CopyHeadGradients gradients{grad_weight.data(), grad_decay.data(), 0, 0};
    CopyHeadScratch scratch{match_lengths.data(), by_token.data(),    voted.data(), &lists[0],
                            &lists[kWindow],      &lists[2 * kWindow]};

    Votes() {
        Random random(16);
        for (uint16_t& token : tokens) token = static_cast<uint16_t>(kEndOfText + 1 + random.next_below(200));
    }
};

Case copy_head_forward(const Kernels& kernels) {
    auto v = std::make_shared<Votes>();
    return {[=] { kernels.copy_head_forward(v->head, v->history, v->logits.data(), v->output.data(), v->scratch); },
            kSteps, [=] { print("output", v->output); }};
}

Case copy_head_backward(const Kernels& kernels) {
    auto v = std::make_shared<Votes>();
    return {[=] {
                kernels.copy_head_backward(v->head, v->history, v->logits.data(), v->grad_output.data(),
                                           v->output.data(), v->gradients, v->scratch);
            },
            kSteps,
            [=] {
                print("grad_logits", v->output);
                print("grad_weight", v->grad_weight);
                print("grad_decay", v->grad_decay);
            }};
}

// ---- the C runtime --------------------------------------------------------------------------------------------------

enum Format : uint32_t { kFloat, kInt8, kInt4 };

// A model file (docs/design/model-file.md) with one gated block, graded events, a recurrence, the copy head
// and one merge. Its tensors overlap, which keeps it small.
class ModelFile {
public:
    // The tensors overlap, but the runtime requires room for all of them.
    explicit ModelFile(Format format) : format_(format), data_(kWeights + 3 * kWidth * kVocabSize) {
        std::fill(&data_[kScales], &data_[kLeaks], 0.02f);
        std::fill(&data_[kLeaks], &data_[kThresholds], -1.7f);
        std::fill(&data_[kThresholds], &data_[kWeights], 0.6f);
        // The integer formats read these bytes too.
        const Array<float> weights = Random(21).normals(kWidth * kVocabSize, 0.25f);
        std::copy(weights.begin(), weights.end(), &data_[kWeights]);

        index_ = {0x6B697073, 3, format, kVocabSize, kWidth, kWidth, kHidden, 1, 4, 8, 127, 1, 1, kMemory, 3};
        index_.insert(index_.end(), {1, 'a' << 16 | 'b', 0});  // the tokenizer
        add_weights();                                         // the embedding
        add_tensor(kWeights);                                  // the convolution
        add_neurons(kWidth);
        add_weights();            // w_in
        add_weights();            // w_memory
        add_tensor(kThresholds);  // the biases of its gates
        add_neurons(kHidden + kMemory);
        add_weights();  // w_out
        add_tensor(kWeights);
        add_neurons(0);
        add_weights();
        for (int parameter = 0; parameter < 4; ++parameter) add_tensor(kThresholds);  // the copy head
        std::memcpy(&data_[kIndex], index_.data(), index_.size() * sizeof(uint32_t));
    }
    const void* data() const { return data_.data(); }
    size_t size() const { return data_.size() * sizeof(float); }

private:
    static constexpr uint32_t kWidth = 128;
    static constexpr uint32_t kHidden = 512;
    static constexpr uint32_t kMemory = 32;
    // Positions in `data_`. Its first 8 bytes are the length of the JSON header, which is 0.
    static constexpr uint32_t kIndex = 2;
    static constexpr uint32_t kScales = 1024;
    static constexpr uint32_t kLeaks = 2048;
    static constexpr uint32_t kThresholds = 3072;
    static constexpr uint32_t kWeights = 4096;

    void add_tensor(uint32_t position) { index_.insert(index_.end(), {4 * (position - kIndex), 0}); }
    void add_weights() {
        add_tensor(kWeights);
        if (format_ != kFloat) add_tensor(kScales);
    }
    void add_neurons(uint32_t num_shuffled) {
        add_tensor(kLeaks);
        add_tensor(kThresholds);
        for (uint32_t n = 0; n < num_shuffled; ++n) index_.push_back(n * 37 % num_shuffled);
    }

    Format format_;
    Array<float> data_;
    std::vector<uint32_t> index_;
};

Case run_model(const Kernels& kernels, Format format) {
    const auto file = std::make_shared<ModelFile>(format);
    const char* error = nullptr;
    const std::shared_ptr<sm_model> model(kernels.runtime->open(file->data(), file->size(), &error),
                                          kernels.runtime->close);
    if (!model) throw std::runtime_error(error);
    const auto logits = std::make_shared<const float*>();
    const std::vector<int> tokens = {kEndOfText, 257, ' ', 257, '\n', 'a', 257, ' '};
    return {[=, file = file] {
                for (const int token : tokens) *logits = kernels.runtime->step(model.get(), token, false);
            },
            static_cast<int64_t>(tokens.size()), [=] { print("logits", *logits, kVocabSize); }};
}

}  // namespace

void add_spiking(Cases& cases) {
    cases["lif_forward_feature_major"] = [](const Kernels& kernels) { return lif_forward(kernels, kBinary, true); };
    cases["lif_forward_time_major"] = [](const Kernels& kernels) { return lif_forward(kernels, kBinary, false); };
    cases["lif_backward_feature_major"] = [](const Kernels& kernels) { return lif_backward(kernels, kBinary, true); };
    cases["lif_backward_time_major"] = [](const Kernels& kernels) { return lif_backward(kernels, kBinary, false); };
    cases["lif_forward_graded"] = [](const Kernels& kernels) { return lif_forward(kernels, kGraded, true); };
    cases["lif_backward_graded"] = [](const Kernels& kernels) { return lif_backward(kernels, kGraded, true); };
    cases["recurrence_forward"] = recurrence_forward;
    cases["recurrence_backward"] = recurrence_backward;
    cases["conv_forward"] = conv_forward;
    cases["conv_backward"] = conv_backward;
    cases["copy_head_forward"] = copy_head_forward;
    cases["copy_head_backward"] = copy_head_backward;
    cases["runtime_float"] = [](const Kernels& kernels) { return run_model(kernels, kFloat); };
    cases["runtime_int8"] = [](const Kernels& kernels) { return run_model(kernels, kInt8); };
    cases["runtime_int4"] = [](const Kernels& kernels) { return run_model(kernels, kInt4); };
}

}  // namespace driver
