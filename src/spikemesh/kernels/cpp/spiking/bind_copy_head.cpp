// Python bindings of the copy head, which raises the logits of recent tokens. copy_head.hpp has the equations, and
// kernels/spiking/copy_head.py wraps these functions. The kernels handle one sequence at a time.
//
// Shapes: T tokens of history, L tokens that get logits (the last L of the history), B batch, V vocabulary.
#include <algorithm>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "copy_head.hpp"

namespace spikemesh {
namespace {

constexpr int kMaxSize = 1 << 16;  // of the vocabulary and of the window

CopyHead make_copy_head(const In<float>& weight, const In<float>& decay, float gain, float damping, int vocab_size) {
    require(weight.size() >= 2 && weight.size() <= kMaxMatchLength + 1,
            "expected 2 to 256 weights, one per match length");
    require(decay.size() > 0 && decay.size() <= kMaxSize, "expected 1 to 65536 decays, one per age");
    require(vocab_size > kEndOfText && vocab_size <= kMaxSize, "expected a vocabulary of 257 to 65536 tokens");
    const int max_match = static_cast<int>(weight.size()) - 1;
    return {max_match, static_cast<int>(decay.size()), vocab_size, weight.data(), decay.data(), gain, damping};
}

// Validates `tokens` [T, B] and the size of the logits [L, B, V]. Stores each sequence newest first, for the kernels.
class Histories {
public:
    Histories(const In<int64_t>& tokens, size_t num_logits, int64_t batch_size, int vocab_size) {
        const auto num_tokens = static_cast<int64_t>(tokens.size());
        require(batch_size > 0 && num_tokens > 0 && num_tokens % batch_size == 0,
                "expected nonempty `tokens` of shape [T, B]");
        length_ = num_tokens / batch_size;
        stride_ = batch_size * vocab_size;
        num_steps_ = static_cast<int64_t>(num_logits) / stride_;
        require(num_steps_ * stride_ == static_cast<int64_t>(num_logits), "expected logits of shape [L, B, V]");
        require(num_steps_ <= length_, "expected a token for each step");
        tokens_.reserve(tokens.size());
        for (int64_t row = 0; row < batch_size; ++row) {
            for (int64_t t = length_ - 1; t >= 0; --t) {
                const int64_t token = tokens.data()[t * batch_size + row];
                require(token >= 0 && token < vocab_size, "expected tokens from 0 to V - 1");
                tokens_.push_back(static_cast<uint16_t>(token));
            }
        }
    }
    TokenHistory operator[](int64_t row) const {
        return {tokens_.data() + row * length_, length_, num_steps_, stride_};
    }

private:
    int64_t length_ = 0;
    int64_t num_steps_ = 0;
    int64_t stride_ = 0;
    std::vector<uint16_t> tokens_;
};

// Owns the memory of a `CopyHeadScratch`.
class HeadScratch {
public:
    explicit HeadScratch(const CopyHead& head)
        : window_(static_cast<size_t>(head.window)),
          match_lengths_(window_),
          by_token_(static_cast<size_t>(head.vocab_size)),
          voted_(window_),
          lists_(3 * window_) {}

    CopyHeadScratch view() {
        float* lists = lists_.data();
        return {match_lengths_.data(), by_token_.data(), voted_.data(), lists, lists + window_, lists + 2 * window_};
    }

private:
    size_t window_;
    std::vector<uint8_t> match_lengths_;
    std::vector<float> by_token_;
    std::vector<uint16_t> voted_;
    std::vector<float> lists_;
};

void copy_head_forward(In<float> logits, In<int64_t> tokens, In<float> weight, In<float> decay, float gain,
                       float damping, Out<float> output, int64_t batch_size, int vocab_size) {
    const CopyHead head = make_copy_head(weight, decay, gain, damping, vocab_size);
    const Histories histories(tokens, logits.size(), batch_size, vocab_size);
    require(output.size() == logits.size(), "expected an output of the shape of the logits");
    HeadScratch scratch(head);
    run_without_gil([&] {
        for (int64_t row = 0; row < batch_size; ++row) {
            const int64_t start = row * vocab_size;
            DISPATCH(copy_head_forward)(head, histories[row], logits.data() + start, output.data() + start,
                                        scratch.view());
        }
    });
}

void copy_head_backward(In<float> logits, In<int64_t> tokens, In<float> weight, In<float> decay, float gain,
                        float damping, In<float> grad_output, Out<float> grad_logits, Out<float> grad_weight,
                        Out<float> grad_decay, Out<float> grad_scalars, int64_t batch_size, int vocab_size) {
    const CopyHead head = make_copy_head(weight, decay, gain, damping, vocab_size);
    const Histories histories(tokens, logits.size(), batch_size, vocab_size);
    require(grad_output.size() == logits.size() && grad_logits.size() == logits.size() &&
                grad_weight.size() == weight.size() && grad_decay.size() == decay.size() && grad_scalars.size() == 2,
            "expected each gradient to have the size of its input");
    HeadScratch scratch(head);
    std::vector<double> by_length(weight.size());
    std::fill_n(grad_decay.data(), decay.size(), 0.0f);
    CopyHeadGradients gradients{by_length.data(), grad_decay.data(), 0, 0};
    run_without_gil([&] {
        for (int64_t row = 0; row < batch_size; ++row) {
            const int64_t start = row * vocab_size;
            DISPATCH(copy_head_backward)(head, histories[row], logits.data() + start, grad_output.data() + start,
                                         grad_logits.data() + start, gradients, scratch.view());
        }
    });
    const auto to_float = [](double x) { return static_cast<float>(x); };
    std::transform(by_length.begin(), by_length.end(), grad_weight.data(), to_float);
    grad_scalars.data()[0] = to_float(gradients.gain);
    grad_scalars.data()[1] = to_float(gradients.damping);
}

}  // namespace

void bind_copy_head(nb::module_& m) {
    m.def("copy_head_forward", &copy_head_forward);
    m.def("copy_head_backward", &copy_head_backward);
}

}  // namespace spikemesh
