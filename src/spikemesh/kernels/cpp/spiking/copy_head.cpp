// Training kernels of the copy head (see copy_head.hpp). They are compiled once per instruction set.
//
// The copy head finds *matches*: earlier positions where the text ended in the same bytes as it does now. Each match
// has a weight that depends on its length and distance, and raises the logit of the byte that followed it.
// match_lengths[d - 1] is the number of matching bytes at the position d tokens back, capped at `max_match`. The weight
// of that match is weight[length] * decay[d - 1], and `span` is the largest d.
//
// Tokens are stored newest first. The byte that followed the match at distance d is therefore latest[d - 1].
#include "copy_head.hpp"

#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

// Updates the match lengths at the distances 1..num_distances. latest[0] is the new token, and latest[d] is the token d
// steps earlier.
INLINE void update_matches(const uint8_t* __restrict latest, int64_t num_distances, int max_match,
                           uint8_t* __restrict match_lengths) {
    const uint8_t token = latest[0];
    const uint8_t limit = static_cast<uint8_t>(max_match);
    for (int64_t i = 0; i < num_distances; ++i) {
        const uint8_t extended = match_lengths[i] < limit ? static_cast<uint8_t>(match_lengths[i] + 1) : limit;
        match_lengths[i] = latest[i + 1] == token ? extended : 0;
    }
}

// Calls visit(i) for each i at which match_lengths[i] is nonzero, in ascending order. It reads eight bytes at a time,
// so it may read up to seven bytes past the end.
template <class Visit>
INLINE void for_each_match(const uint8_t* match_lengths, int64_t num_distances, const Visit& visit) {
    for (int64_t start = 0; start < num_distances; start += 8) {
        uint64_t word = 0;
        std::memcpy(&word, match_lengths + start, 8);
        // ctz & 56 rounds down to a multiple of 8, so each pass clears the lowest nonzero byte.
        for (; word; word &= ~(uint64_t{255} << (__builtin_ctzll(word) & 56))) {
            const int64_t i = start + __builtin_ctzll(word) / 8;
            if (i < num_distances) visit(i);
        }
    }
}

// Adds the weight of each match to sums[byte that followed it], and returns the total weight.
// `sums` [256] must be zero on entry.
INLINE double sum_followers(const CopyHead& copy_head, const uint8_t* latest, const uint8_t* match_lengths,
                            int64_t num_distances, double* sums) {
    double total = 0;
    for_each_match(match_lengths, num_distances, [&](int64_t i) {
        const double weight = static_cast<double>(copy_head.weight[match_lengths[i]] * copy_head.decay[i]);
        sums[latest[i]] += weight;
        total += weight;
    });
    return total;
}

// Adds the copy head's prediction for the token after latest[0] to `logits` [256].
INLINE void add_copy_logits(const CopyHead& copy_head, const uint8_t* latest, const uint8_t* match_lengths,
                            int64_t num_distances, float* __restrict logits) {
    double sums[kByteValues] = {};
    const double total = sum_followers(copy_head, latest, match_lengths, num_distances, sums);
    if (total == 0) return;
    const double scale = static_cast<double>(copy_head.gain) / (static_cast<double>(copy_head.prior) + total);
    for (int x = 0; x < kByteValues; ++x) logits[x] += static_cast<float>(scale * sums[x]);
}

// Calls visit(step, latest, num_distances) for each of the last num_steps tokens. latest[d] is the token d steps back,
// and `num_distances` is the largest distance that can be searched.
template <class Visit>
INLINE void for_each_step(const CopyHead& copy_head, const TokenHistory& history, uint8_t* match_lengths,
                          const Visit& visit) {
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

void copy_head_forward(const CopyHead& copy_head, const TokenHistory& history, float* out, int64_t stride,
                       uint8_t* match_lengths) {
    for_each_step(copy_head, history, match_lengths, [&](int64_t step, const uint8_t* latest, int64_t num_distances) {
        float* logits = out + step * stride;
        std::memset(logits, 0, kByteValues * sizeof(float));
        add_copy_logits(copy_head, latest, match_lengths, num_distances, logits);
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
        const double total = sum_followers(copy_head, latest, match_lengths, num_distances, sums);
        if (total == 0) return;
        const double denominator = static_cast<double>(copy_head.prior) + total;
        const double scale = static_cast<double>(copy_head.gain) / denominator;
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
