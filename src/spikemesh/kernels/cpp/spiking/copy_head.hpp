// The copy head predicts the next byte from *matches*: earlier positions where the text ended in the same bytes as it
// does now. A match that is n bytes long and lies d tokens back has the score weight[n] * decay[d - 1], and
//
//     logit[x] = gain * (total score of the matches followed by byte x) / (prior + total score of all matches)
//
// Earlier positions are indexed by their distance from the current token. When a token arrives, the match length at a
// distance grows by one if the token equals the byte at that distance, and resets to zero otherwise. Each token
// therefore takes only one pass over the array of match lengths.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

constexpr int kByteValues = 256;
constexpr int kMaxMatchLength = 255;  // in bytes

struct CopyHead {
    int max_match;        // K: match lengths are capped at this many bytes
    int64_t span;         // D: number of distances
    const float* weight;  // [K + 1]: weight of a match by length; entry 0 is unused
    const float* decay;   // [D]: decay factor at the distances 1, 2, ...
    float prior, gain;
};

// The tokens of one sequence, newest first. The history as of the previous token therefore starts at tokens + 1.
struct TokenHistory {
    const uint8_t* tokens;
    int64_t length, num_steps;  // all tokens, and the most recent ones that get an output
};

// Gradients, accumulated over the sequences of a batch.
struct CopyHeadGradients {
    double* weight;  // [K + 1]
    double* decay;   // [D]
    double prior, gain;
};

// copy_head_forward writes the logits `out` [num_steps, 256], with `stride` floats between rows. copy_head_backward
// reads `grad` in the same layout. `match_lengths` is a scratch buffer of D + 8 bytes, because it is read 8 bytes at a
// time. The macro declares both kernels once per instruction set.
#define SPIKEMESH_DECLARE(isa)                                                                                         \
    namespace isa {                                                                                                    \
    void copy_head_forward(const CopyHead& copy_head, const TokenHistory& history, float* out, int64_t stride,         \
                           uint8_t* match_lengths);                                                                    \
    void copy_head_backward(const CopyHead& copy_head, const TokenHistory& history, const float* grad, int64_t stride, \
                            CopyHeadGradients& gradients, uint8_t* match_lengths);                                     \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
