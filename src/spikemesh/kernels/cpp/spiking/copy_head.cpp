// Training kernels of the copy head. copy_head.hpp has the equations. They are compiled once per instruction set.
#include "copy_head.hpp"

#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

constexpr float kMaxExponent = 30;  // Limiting the exponent to this keeps the product with the votes finite.
constexpr float kMinVote = 1e-20f;  // No vote is smaller, so a total of 0 means that a token has not been listed yet.

// A NaN gives -kMaxExponent, so `exponential` can always convert the result to an integer.
INLINE float limit_exponent(float x) {
    x = x > -kMaxExponent ? x : -kMaxExponent;
    return x < kMaxExponent ? x : kMaxExponent;
}

// Unlike the C library's functions, these two can be vectorized. runtime/spikemesh.c explains them.
INLINE float exponential(float x) {
    const float exponent = x * 1.44269504f;
    const int32_t biased_n = static_cast<int32_t>(exponent + 127.5f);
    const float r = exponent - static_cast<float>(biased_n - 127);
    const float low = 1.0f + 0.693146978f * r;
    const float middle = 0.240222421f + 0.0555073374f * r;
    const float high = 0.00967151266f + 0.00132647269f * r;
    const float square = r * r;
    const int32_t bits = biased_n << 23;
    float power;
    std::memcpy(&power, &bits, sizeof power);
    return (low + square * (middle + square * high)) * power;
}

INLINE float logarithm(float x) {
    uint32_t bits;
    std::memcpy(&bits, &x, sizeof bits);
    const uint32_t n = (bits - 0x3F3504F3u) >> 23;
    bits -= n << 23;
    float m;
    std::memcpy(&m, &bits, sizeof m);
    const float z = (m - 1.0f) / (m + 1.0f);
    const float square = z * z;
    const float series = z * (2.0f + square * (2.0f / 3 + square * (2.0f / 5 + square * (2.0f / 7))));
    return static_cast<float>(static_cast<int32_t>(n)) * 0.693147181f + series;
}

// Calls visit(step, recent, num_recent) for each of the last L tokens. recent[age] is a token that votes at that step.
template <class Visit>
INLINE void for_each_step(const CopyHead& head, const TokenHistory& history, uint8_t* __restrict match_lengths,
                          const Visit& visit) {
    std::memset(match_lengths, 0, static_cast<size_t>(head.window));
    const uint8_t longest_to_extend = static_cast<uint8_t>(head.max_match - 1);
    const int64_t first = history.length - history.num_steps;
    int64_t document_length = 0;
    for (int64_t t = 0; t < history.length; ++t) {
        const uint16_t* __restrict recent = history.tokens + (history.length - 1 - t);
        const uint16_t token = recent[0];
        document_length = token == kEndOfText ? 0 : document_length + 1;
        if (t < first - head.max_match) continue;  // A match length depends only on the last K tokens.

        const int num_recent = document_length < head.window ? static_cast<int>(document_length) : head.window;
        // Nothing precedes the document's first token, so its match length is 0.
        const int num_preceded = document_length > head.window ? head.window : num_recent - 1;
        for (int age = 0; age < num_preceded; ++age) {
            const uint8_t kept = match_lengths[age] < longest_to_extend ? match_lengths[age] : longest_to_extend;
            match_lengths[age] = recent[age + 1] == token ? static_cast<uint8_t>(kept + 1) : 0;
        }
        if (num_recent > 0 && num_preceded < num_recent) match_lengths[num_preceded] = 0;
        if (t >= first) visit(t - first, recent, num_recent);
    }
}

// Lists the tokens that have votes, with their totals and their logits. Returns their number.
INLINE int count_votes(const CopyHead& head, const uint16_t* recent, int num_recent, const float* logits,
                       const CopyHeadScratch& scratch) {
    int num_voted = 0;
    for (int age = 0; age < num_recent; ++age) {
        const uint16_t token = recent[age];
        scratch.voted[num_voted] = token;
        num_voted += scratch.by_token[token] == 0;  // A branch could not be predicted.
        scratch.by_token[token] += head.weight[scratch.match_lengths[age]] * head.decay[age] + kMinVote;
    }
    for (int i = 0; i < num_voted; ++i) {
        scratch.votes[i] = scratch.by_token[scratch.voted[i]];
        scratch.logits[i] = logits[scratch.voted[i]];
        scratch.by_token[scratch.voted[i]] = 0;
    }
    return num_voted;
}

}  // namespace

void copy_head_forward(const CopyHead& head, const TokenHistory& history, const float* logits, float* output,
                       const CopyHeadScratch& scratch) {
    const float gain = head.gain;
    const float damping = head.damping;
    for_each_step(head, history, scratch.match_lengths, [&](int64_t step, const uint16_t* recent, int num_recent) {
        float* row = output + step * history.stride;
        std::memcpy(row, logits + step * history.stride, static_cast<size_t>(head.vocab_size) * sizeof(float));
        const int num_voted = count_votes(head, recent, num_recent, row, scratch);
        const float* __restrict votes = scratch.votes;
        float* __restrict raised = scratch.logits;
        for (int i = 0; i < num_voted; ++i) {
            raised[i] += gain * logarithm(1.0f + votes[i] * exponential(limit_exponent(-damping * raised[i])));
        }
        for (int i = 0; i < num_voted; ++i) row[scratch.voted[i]] = raised[i];
    });
}

void copy_head_backward(const CopyHead& head, const TokenHistory& history, const float* logits,
                        const float* grad_output, float* grad_logits, CopyHeadGradients& gradients,
                        const CopyHeadScratch& scratch) {
    const float gain = head.gain;
    const float damping = head.damping;
    for_each_step(head, history, scratch.match_lengths, [&](int64_t step, const uint16_t* recent, int num_recent) {
        const float* logits_row = logits + step * history.stride;
        float* row = grad_logits + step * history.stride;
        std::memcpy(row, grad_output + step * history.stride, static_cast<size_t>(head.vocab_size) * sizeof(float));
        const int num_voted = count_votes(head, recent, num_recent, logits_row, scratch);
        for (int i = 0; i < num_voted; ++i) scratch.grads[i] = row[scratch.voted[i]];

        // The expensive loop has no sums, so that it can be vectorized. Its results replace its inputs.
        float* __restrict grad_votes = scratch.votes;
        float* __restrict grad_exponents = scratch.logits;
        float* __restrict grad_gains = scratch.grads;
        for (int i = 0; i < num_voted; ++i) {
            const float votes = grad_votes[i];
            const float exponent = -damping * grad_exponents[i];
            const float grad = grad_gains[i];
            const float limited = limit_exponent(exponent);
            const float factor = exponential(limited);
            const float sum = 1.0f + votes * factor;
            const float grad_vote = grad * gain * (factor / sum);
            grad_votes[i] = grad_vote;
            grad_exponents[i] = limited == exponent ? grad_vote * votes : 0.0f;
            grad_gains[i] = grad * logarithm(sum);
        }
        float grad_gain = 0;
        float grad_damping = 0;
        for (int i = 0; i < num_voted; ++i) {
            const uint16_t token = scratch.voted[i];
            row[token] -= damping * grad_exponents[i];
            grad_damping -= logits_row[token] * grad_exponents[i];
            grad_gain += grad_gains[i];
            scratch.by_token[token] = grad_votes[i];
        }
        gradients.gain += static_cast<double>(grad_gain);
        gradients.damping += static_cast<double>(grad_damping);

        float grad_unmatched = 0;  // Most match lengths are 0. Their sum stays in a register.
        for (int age = 0; age < num_recent; ++age) {
            const float grad_vote = scratch.by_token[recent[age]];
            const uint8_t length = scratch.match_lengths[age];
            gradients.decay[age] += grad_vote * head.weight[length];
            if (length == 0) {
                grad_unmatched += grad_vote * head.decay[age];
            } else {
                gradients.weight[length] += static_cast<double>(grad_vote * head.decay[age]);
            }
        }
        gradients.weight[0] += static_cast<double>(grad_unmatched);
        for (int i = 0; i < num_voted; ++i) scratch.by_token[scratch.voted[i]] = 0;
    });
}

}  // namespace spikemesh::ISA
