// CPU training kernels of the fast weights, a layer of the model that recalls what followed a similar token earlier in
// the sequence. It is an associative memory that is updated at every token. bind_fast_weights.cpp calls the kernels.
//
// The memory consists of independent *heads*. A head has 64 keys in groups of eight, and stores a row of 32 values per
// key. At each token it receives 97 inputs, in this order: a score per key, 32 values to store, and a gate that
// controls the write strength. The highest-scoring key of each group *wins*. The head moves the rows of the previous
// token's winners toward the values (the delta rule), and then reads the rows of the current winners:
//
//     error = value[t] - mean(rows[winners[t - 1]])
//     rows[winners[t - 1]] = kRowDecay * rows[winners[t - 1]] + error / (1 + (1 + gate[t])^2)
//     y[t] = 2 * mean(rows[winners[t]])
//
// The *state* of a head is its rows, followed by a 0/1 flag per key that marks the latest winners. It starts at zero.
//
// Shapes: L tokens, B batch, H heads.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

// Must match kernels/spiking/fast_weights.py.
constexpr int kKeyGroups = 8;
constexpr int kKeysPerGroup = 8;
constexpr int kNumKeys = kKeyGroups * kKeysPerGroup;
constexpr int kHeadDim = 32;
constexpr int kHeadInputs = kNumKeys + kHeadDim + 1;  // per head and token: keys, values and one gate
constexpr int kHeadStateSize = kNumKeys * kHeadDim + kNumKeys;
constexpr float kRowDecay = 63.0f / 64;  // keeps the rows bounded, since a write corrects only their mean

// The arrays are x [L, B, H, 97], y [L, B, H, 32] and states [B, H, kHeadStateSize].
struct FastWeightsShape {
    int64_t num_steps, num_heads;  // L, B * H
};

// Declares the kernels once per instruction set. `head` is in [0, B * H). x, y and their gradients are the whole
// arrays, whereas the states and their gradients point to that head's kHeadStateSize floats.
//
// fast_weights_forward: Runs one head over all tokens and updates `state` in place.
//
// fast_weights_backward: Backpropagates through one head. `grad_state` holds the gradient of the final state on entry,
// and the gradient of `initial_state` on return. Choosing a winner is not differentiable. In place of the gradient of a
// key's score, `grad_x` therefore receives the gradient of that key's 0/1 winner flag. The caller passes it
// on to the scores as if the flags were a softmax over each group.
#define SPIKEMESH_DECLARE(isa)                                                                                      \
    namespace isa {                                                                                                 \
    void fast_weights_forward(const FastWeightsShape& shape, int64_t head, const float* x, float* state, float* y); \
    void fast_weights_backward(const FastWeightsShape& shape, int64_t head, const float* x,                         \
                               const float* initial_state, const float* grad_y, float* grad_state, float* grad_x,   \
                               float* scratch);                                                                     \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

// The forward pass saves nothing, so the backward pass replays it and then undoes it step by step. It needs scratch
// floats for one state, plus one record per step: the 8 rows that the step overwrote, its error, and its 8 winners.
constexpr int64_t kStepRecordSize = kKeyGroups * kHeadDim + kHeadDim + kKeyGroups;
INLINE int64_t fast_weights_scratch_size(int64_t num_steps) { return kHeadStateSize + kStepRecordSize * num_steps; }

}  // namespace spikemesh
