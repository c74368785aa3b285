// Python bindings of the copy head, a layer that predicts the next byte from earlier occurrences (matches) of the most
// recent bytes. kernels/spiking/copy_head.py wraps them. A match of n bytes that lies d tokens back has the score
// weight[n] * decay[d - 1], and
//
//     logit[x] = gain * (total score of the matches followed by byte x) / (prior + total score of all matches)
//
// The kernels handle one sequence at a time. They read their scratch buffer `match_lengths` 8 bytes at a time, so it
// has 8 spare bytes.
//
// Shapes: T tokens of history, L tokens that get logits (the last L of the history), B batch.
#include <algorithm>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "copy_head.hpp"

namespace spikemesh {
namespace {

CopyHead make_copy_head(const In<float>& weight, const In<float>& decay, float prior, float gain) {
    const int max_match = static_cast<int>(weight.size()) - 1;
    require(max_match > 0 && max_match <= kMaxMatchLength, "expected 2 to 256 weights, one per match length");
    require(decay.size() > 0, "expected at least one distance");
    return {max_match, static_cast<int64_t>(decay.size()), weight.data(), decay.data(), prior, gain};
}

// Validates `tokens` [T, B] and stores each sequence newest first, as the kernels expect. Negative tokens are padding
// and may appear only at the start of a sequence.
class Histories {
public:
    Histories(const In<int64_t>& tokens, int64_t batch_size, int64_t num_steps)
        : batch_size_(batch_size), num_steps_(num_steps) {
        require(batch_size > 0 && num_steps > 0 && tokens.size() % static_cast<size_t>(batch_size) == 0,
                "expected nonempty `tokens` of shape [T, B]");
        length_ = static_cast<int64_t>(tokens.size()) / batch_size;
        require(num_steps <= length_, "expected a token for each step");
        tokens_.resize(tokens.size());
        for (int64_t row = 0; row < batch_size; ++row) {
            int64_t num_valid = length_;
            while (num_valid > num_steps && tokens.data()[(length_ - num_valid) * batch_size + row] < 0) --num_valid;
            for (int64_t i = 0; i < num_valid; ++i) {
                const int64_t token = tokens.data()[(length_ - 1 - i) * batch_size + row];
                require(token >= 0 && token < kByteValues, "expected tokens in 0..255, with padding only at the start");
                tokens_[static_cast<size_t>(row * length_ + i)] = static_cast<uint8_t>(token);
            }
            num_valid_.push_back(num_valid);
        }
    }
    TokenHistory operator[](int64_t row) const {
        return {tokens_.data() + row * length_, num_valid_[static_cast<size_t>(row)], num_steps_};
    }
    int64_t batch_size() const { return batch_size_; }
    int64_t num_steps() const { return num_steps_; }

private:
    int64_t batch_size_, num_steps_, length_ = 0;
    std::vector<uint8_t> tokens_;
    std::vector<int64_t> num_valid_;
};

template <class Array>
void require_logits(const Array& array, const Histories& histories) {
    require(static_cast<int64_t>(array.size()) == histories.num_steps() * histories.batch_size() * kByteValues,
            "expected logits of shape [L, B, 256]");
}

void copy_head_forward(In<int64_t> tokens, In<float> weight, In<float> decay, float prior, float gain,
                       Out<float> logits, int64_t batch_size, int64_t num_steps) {
    const CopyHead copy_head = make_copy_head(weight, decay, prior, gain);
    const Histories histories(tokens, batch_size, num_steps);
    require_logits(logits, histories);
    std::vector<uint8_t> match_lengths(decay.size() + 8);
    run_without_gil([&] {
        for (int64_t row = 0; row < batch_size; ++row)
            DISPATCH(copy_head_forward)(copy_head, histories[row], logits.data() + row * kByteValues,
                                        batch_size * kByteValues, match_lengths.data());
    });
}

void copy_head_backward(In<int64_t> tokens, In<float> weight, In<float> decay, float prior, float gain, In<float> grad,
                        Out<float> grad_weight, Out<float> grad_decay, Out<float> grad_scalars, int64_t batch_size,
                        int64_t num_steps) {
    const CopyHead copy_head = make_copy_head(weight, decay, prior, gain);
    const Histories histories(tokens, batch_size, num_steps);
    require_logits(grad, histories);
    require(grad_weight.size() == weight.size() && grad_decay.size() == decay.size() && grad_scalars.size() == 2,
            "gradient and parameter sizes differ");
    std::vector<uint8_t> match_lengths(decay.size() + 8);
    std::vector<double> by_length(weight.size()), by_distance(decay.size());
    CopyHeadGradients gradients{by_length.data(), by_distance.data(), 0, 0};
    run_without_gil([&] {
        for (int64_t row = 0; row < batch_size; ++row)
            DISPATCH(copy_head_backward)(copy_head, histories[row], grad.data() + row * kByteValues,
                                         batch_size * kByteValues, gradients, match_lengths.data());
    });
    const auto to_float = [](double x) { return static_cast<float>(x); };
    std::transform(by_length.begin(), by_length.end(), grad_weight.data(), to_float);
    std::transform(by_distance.begin(), by_distance.end(), grad_decay.data(), to_float);
    grad_scalars.data()[0] = to_float(gradients.prior);
    grad_scalars.data()[1] = to_float(gradients.gain);
}

}  // namespace

void bind_copy_head(nb::module_& m) {
    m.def("copy_head_forward", &copy_head_forward);
    m.def("copy_head_backward", &copy_head_backward);
}

}  // namespace spikemesh
