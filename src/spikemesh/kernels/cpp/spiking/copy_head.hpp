// The copy head raises the logits of the tokens that have recently occurred in a document. Each of them votes for
// itself with the strength weight[n] * decay[age]. Its *match length* n says how many of the tokens before it equal the
// latest ones, and its *age* is the number of tokens after it. With votes[x] as the total for the token x:
//
//     output[x] = logit[x] + gain * log(1 + votes[x] * exp(-damping * logit[x]))
//
// When a token arrives, the match length at an age grows by one if the token of that age equals it, and resets to zero
// otherwise. Each token therefore takes only one pass over the match lengths.
//
// Shapes: V vocabulary, K maximum match length, W window, L tokens that get an output.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

constexpr int kEndOfText = 256;
constexpr int kMaxMatchLength = 255;

struct CopyHead {
    int max_match;        // K
    int window;           // W: only tokens of a smaller age vote
    int vocab_size;       // V
    const float* weight;  // [K + 1]
    const float* decay;   // [W]
    float gain;
    float damping;
};

// The tokens of one sequence, newest first. The history as of the previous token therefore starts at tokens + 1.
struct TokenHistory {
    const uint16_t* tokens;
    int64_t length;
    int64_t num_steps;  // L
    int64_t stride;     // the number of floats from one step's logits to the next step's
};

// Memory for the kernels. Only a few hundred different tokens have votes, so the kernels list them.
struct CopyHeadScratch {
    uint8_t* match_lengths;  // [W], by age
    float* by_token;         // [V], which must be zeros, and is left as zeros
    uint16_t* voted;         // [W]: the list
    float* votes;            // [W], in the order of the list, like the next two
    float* logits;
    float* grads;
};

// The gradients of the parameters, to which each sequence adds.
struct CopyHeadGradients {
    double* weight;  // [K + 1]
    float* decay;    // [W]
    double gain;
    double damping;
};

// `logits`, `output`, `grad_output` and `grad_logits` are [L, V]. The macro declares both kernels once per instruction
// set.
#define SPIKEMESH_DECLARE(isa)                                                                                    \
    namespace isa {                                                                                               \
    void copy_head_forward(const CopyHead& head, const TokenHistory& history, const float* logits, float* output, \
                           const CopyHeadScratch& scratch);                                                       \
    void copy_head_backward(const CopyHead& head, const TokenHistory& history, const float* logits,               \
                            const float* grad_output, float* grad_logits, CopyHeadGradients& gradients,           \
                            const CopyHeadScratch& scratch);                                                      \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
