// One step of the copy head (see copy_head.hpp), shared by training (copy_head.cpp) and inference (events.cpp).
//
// The copy head raises the logits of the bytes that followed *matches*: earlier positions where the text ended in the
// same bytes as it does now. match_lengths[d - 1] is the number of matching bytes at the position d tokens back.
#pragma once
#include <cstring>

#include "../isa.hpp"
#include "copy_head.hpp"

namespace spikemesh::ISA {
namespace {

// Updates the match lengths at the distances 1..num_distances. latest[0] is the new token, and latest[d] is the token d
// steps earlier.
INLINE void update_matches(const uint8_t* __restrict latest, int64_t num_distances, int max_match, uint8_t* __restrict match_lengths) {
    const uint8_t token = latest[0], limit = static_cast<uint8_t>(max_match);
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
        for (; word; word &= ~(uint64_t{255} << (__builtin_ctzll(word) & 56))) {
            const int64_t i = start + __builtin_ctzll(word) / 8;
            if (i < num_distances) visit(i);
        }
    }
}

// Adds the weight of each match longer than `min_match` to sums[byte that followed it], and returns the total weight.
// `sums` [256] must be zero on entry.
INLINE double sum_followers(const CopyHead& copy_head, const uint8_t* latest, const uint8_t* match_lengths, int min_match,
                            int64_t num_distances, double* sums) {
    double total = 0;
    for_each_match(match_lengths, num_distances, [&](int64_t i) {
        if (match_lengths[i] <= min_match) return;
        const double weight = static_cast<double>(copy_head.weight[match_lengths[i]] * copy_head.decay[i]);
        sums[latest[i]] += weight;
        total += weight;
    });
    return total;
}

// Adds the copy head's prediction for the token after latest[0] to `logits` [256].
INLINE void add_copy_logits(const CopyHead& copy_head, const uint8_t* latest, const uint8_t* match_lengths,
                            int min_match, int64_t num_distances, float* __restrict logits) {
    double sums[kByteValues] = {};
    const double total = sum_followers(copy_head, latest, match_lengths, min_match, num_distances, sums);
    if (total == 0) return;
    const double scale = static_cast<double>(copy_head.gain) / (static_cast<double>(copy_head.prior) + total);
    for (int x = 0; x < kByteValues; ++x) logits[x] += static_cast<float>(scale * sums[x]);
}

}  // namespace
}  // namespace spikemesh::ISA
