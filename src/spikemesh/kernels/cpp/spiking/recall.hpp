// What followed earlier, where the text agreed with its last bytes, as a part of the logits; snn/copy_head.py has the equations.
//
// Earlier places are told apart by their distance. As many bytes agree there as one token ago, and one more if the byte that
// came is the one so far back; otherwise none. So a token takes one pass over the distances, and nothing moves.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

constexpr int kByteValues = 256;
constexpr int kMostAgreeing = 255;  // bytes that are told apart

struct Recall {
    int longest;           // K: bytes that are compared
    int64_t span;          // D: distances
    const float* weight;   // [K + 1]: of a place where so many bytes agree; the first is not read
    const float* decayed;  // [D]: what is left of a place at distance 1, 2 ..
    float prior, gain;
};

// A text, the latest token first, so that one token ago it began one place later.
struct KnownText {
    const uint8_t* tokens;
    int64_t length, num_steps;  // of all, and of those at its end for which something is recalled
};

// Gradients add up over texts.
struct RecallGradients {
    double* weight;   // [K + 1]
    double* decayed;  // [D]
    double prior, gain;
};

// recall_forward   recalled [L, 256], its rows `stride` floats apart; `agreed` is scratch of D + 8 bytes
// recall_backward  from `grad`, which lies likewise
#define SPIKEMESH_DECLARE(isa)                                                                                                       \
    namespace isa {                                                                                                                  \
    void recall_forward(const Recall& recall, const KnownText& text, float* recalled, int64_t stride, uint8_t* agreed);              \
    void recall_backward(const Recall& recall, const KnownText& text, const float* grad, int64_t stride, RecallGradients& gradients, \
                         uint8_t* agreed);                                                                                           \
    }
SPIKEMESH_DECLARE(generic)
SPIKEMESH_DECLARE(avx2)
SPIKEMESH_DECLARE(avx512)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
