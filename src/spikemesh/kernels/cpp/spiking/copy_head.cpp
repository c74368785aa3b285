// Training kernels of the copy head (see copy_head.hpp). They are compiled once per instruction set.
//
// The copy head finds *matches*: earlier positions where the text ended in the same bytes as it does now. Each match
// has a weight that depends on its length and distance, and raises the logit of the byte that followed it.
#include "copy_head_steps.hpp"

namespace spikemesh::ISA {
namespace {

// Calls visit(step, latest, num_distances) for each of the last num_steps tokens. latest[d] is the token d steps back,
// and `num_distances` is the largest distance that can be searched.
template <class Visit>
INLINE void for_each_step(const CopyHead& copy_head, const TokenHistory& history, uint8_t* match_lengths, const Visit& visit) {
    std::memset(match_lengths, 0, static_cast<size_t>(copy_head.span) + 8);
    const int64_t first = history.length - history.num_steps;
    // A match length depends only on the last max_match tokens, so start that many tokens before the first output.
    for (int64_t t = first > copy_head.max_match ? first - copy_head.max_match : 0; t < history.length; ++t) {
        const uint8_t* latest = history.tokens + (history.length - 1 - t);
        const int64_t num_distances = t < copy_head.span ? t : copy_head.span;
        update_matches(latest, num_distances, copy_head.max_match, match_lengths);
        if (t >= first) visit(t - first, latest, num_distances);
    }
}

}  // namespace

void copy_head_forward(const CopyHead& copy_head, const TokenHistory& history, float* out, int64_t stride, uint8_t* match_lengths) {
    for_each_step(copy_head, history, match_lengths, [&](int64_t step, const uint8_t* latest, int64_t num_distances) {
        float* logits = out + step * stride;
        std::memset(logits, 0, kByteValues * sizeof(float));
        add_copy_logits(copy_head, latest, match_lengths, 0, num_distances, logits);
    });
}

// The output is logits[x] = gain * n[x] / d. Here n[x] is the total weight of the matches followed by byte x, and d is
// the constant `prior` plus the total weight of all matches. Let m be the sum over x of grad[x] * n[x] / d. If a match
// is followed by byte x, the gradient of the match's weight is gain / d * (grad[x] - m).
void copy_head_backward(const CopyHead& copy_head, const TokenHistory& history, const float* grad, int64_t stride,
                        CopyHeadGradients& gradients, uint8_t* match_lengths) {
    for_each_step(copy_head, history, match_lengths, [&](int64_t step, const uint8_t* latest, int64_t num_distances) {
        const float* grad_logits = grad + step * stride;
        double sums[kByteValues] = {};
        const double total = sum_followers(copy_head, latest, match_lengths, 0, num_distances, sums);
        if (total == 0) return;
        const double denominator = static_cast<double>(copy_head.prior) + total, scale = static_cast<double>(copy_head.gain) / denominator;
        double mean = 0;
        for (int x = 0; x < kByteValues; ++x) mean += static_cast<double>(grad_logits[x]) * sums[x];
        mean /= denominator;
        gradients.gain += mean;
        gradients.prior -= scale * mean;
        for_each_match(match_lengths, num_distances, [&](int64_t i) {
            const double grad_weight = scale * (static_cast<double>(grad_logits[latest[i]]) - mean);
            gradients.weight[match_lengths[i]] += grad_weight * static_cast<double>(copy_head.decay[i]);
            gradients.decay[i] += grad_weight * static_cast<double>(copy_head.weight[match_lengths[i]]);
        });
    });
}

}  // namespace spikemesh::ISA
