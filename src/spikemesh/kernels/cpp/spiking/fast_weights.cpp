// Training kernels of the fast weights, an associative memory that is updated at every token (see fast_weights.hpp).
//
// Each *head* of the memory stores one *row* of 32 values for each of 64 keys. Its input x [97] at a token is a score
// per key, 32 values and a gate. The highest-scoring key in each of eight groups *wins*:
//
//     error = value[t] - mean(rows[winners[t - 1]])
//     rows[winners[t - 1]] = kRowDecay * rows[winners[t - 1]] + error / (1 + (1 + gate[t])^2)
//     y[t] = 2 * mean(rows[winners[t]])
//
// A head's state is its rows [64, 32], followed by the 0/1 flags `won` [64] of the latest winners, which start at zero.
// x is [L tokens, heads, 97] and y is [L, heads, 32].
//
// The file is compiled once per instruction set, without fused multiply-add.
#include "fast_weights.hpp"

#include <cstring>

#include "../isa.hpp"
#include "vectors.hpp"

namespace spikemesh::ISA {
namespace {

// The winning key of each group.
struct Winners {
    int keys[kKeyGroups];
};

// Returns the index of the largest of eight values. Ties go to the first.
INLINE int argmax8(const float* x) {
#if defined(__AVX2__)
    const __m256 values = _mm256_loadu_ps(x);
    // Swapping halves, then pairs (0x4E), then neighbors (0xB1) spreads the maximum to all lanes.
    __m256 maximum = _mm256_max_ps(values, _mm256_permute2f128_ps(values, values, 1));
    maximum = _mm256_max_ps(maximum, _mm256_shuffle_ps(maximum, maximum, 0x4E));
    maximum = _mm256_max_ps(maximum, _mm256_shuffle_ps(maximum, maximum, 0xB1));
    // With a NaN, no lane may equal the maximum. Setting bit 7 keeps the returned index in range in that case.
    return __builtin_ctz(static_cast<unsigned>(_mm256_movemask_ps(_mm256_cmp_ps(values, maximum, _CMP_EQ_OQ))) | 128);
#else
    int best = 0;
    for (int i = 1; i < kKeysPerGroup; ++i) best = x[i] > x[best] ? i : best;
    return best;
#endif
}

INLINE Winners find_winners(const float* x) {
    Winners winners;
    for (int g = 0; g < kKeyGroups; ++g) winners.keys[g] = g * kKeysPerGroup + argmax8(x + g * kKeysPerGroup);
    return winners;
}

// Sums the winners' rows, in group order, for the vector of values that starts at v.
INLINE Floats sum_rows(const float* rows, const Winners& winners, int v) {
    Floats sum = load(rows + winners.keys[0] * kHeadDim + v);
    for (int g = 1; g < kKeyGroups; ++g) sum += load(rows + winners.keys[g] * kHeadDim + v);
    return sum;
}

// Returns the fraction of the error (see compute_error) that is added to the rows.
INLINE float write_strength(float gate) { return 1.0f / (1.0f + (1.0f + gate) * (1.0f + gate)); }

// Computes the values in x [97] minus the mean row of the previous winners.
INLINE void compute_error(const float* rows, const Winners& last, const float* x, float* error) {
    for (int v = 0; v < kHeadDim; v += kVecSize)
        store(error + v, load(x + kNumKeys + v) - sum_rows(rows, last, v) / float{kKeyGroups});
}

INLINE void write_rows(const float* error, float strength, const Winners& last, float* rows) {
    for (int v = 0; v < kHeadDim; v += kVecSize) {
        const Floats update = load(error + v) * strength;
        for (const int key : last.keys)
            store(rows + key * kHeadDim + v, load(rows + key * kHeadDim + v) * kRowDecay + update);
    }
}

INLINE void read_rows(const float* rows, const Winners& current, float* y) {
    for (int v = 0; v < kHeadDim; v += kVecSize) store(y + v, sum_rows(rows, current, v) * (2.0f / kKeyGroups));
}

// Advances one head by a token: x [97] -> y [32].
INLINE void step_fast_weights(const float* x, float* state, float* y) {
    float *rows = state, *won = state + kNumKeys * kHeadDim;
    const Winners last = find_winners(won);
    const Winners current = find_winners(x);
    if (won[last.keys[0]] != 0) {  // skipped at the first token
        float error[kHeadDim];
        compute_error(rows, last, x, error);
        write_rows(error, write_strength(x[kNumKeys + kHeadDim]), last, rows);
    }
    std::memset(won, 0, kNumKeys * sizeof(float));
    for (const int key : current.keys) won[key] = 1;
    read_rows(rows, current, y);
}

constexpr int kRowVectors = kHeadDim / kVecSize;  // vectors per row

// Computes out[key] = dot(first[key], a) + dot(second[key], b) for every key.
INLINE void dot_rows(const float* first, const float* a, const float* second, const float* b, float* out) {
    Floats a_vectors[kRowVectors], b_vectors[kRowVectors];
    for (int i = 0; i < kRowVectors; ++i) {
        a_vectors[i] = load(a + i * kVecSize);
        b_vectors[i] = load(b + i * kVecSize);
    }
    for (int key = 0; key < kNumKeys; key += 4) {
        Floats sums[4]{};
        for (int k = 0; k < 4; ++k)
            for (int i = 0; i < kRowVectors; ++i) {
                const int index = (key + k) * kHeadDim + i * kVecSize;
                sums[k] += load(first + index) * a_vectors[i] + load(second + index) * b_vectors[i];
            }
        const Floats4 totals = reduce_sum4(sums);
        std::memcpy(out + key, &totals, sizeof totals);
    }
}

// What the backward pass saves about one forward step.
struct StepRecord {
    float* rows;   // [8, 32]: the updated rows, as they were before the update
    float* error;  // [32]
    int32_t* won;  // [8]: the winning keys

    INLINE_MEMBER StepRecord(float* scratch, int64_t t)
        : rows(scratch + kHeadStateSize + kStepRecordSize * t),
          error(rows + kKeyGroups * kHeadDim),
          won(reinterpret_cast<int32_t*>(error + kHeadDim)) {}
    INLINE_MEMBER Winners winners() const {
        Winners winners;
        std::memcpy(winners.keys, won, sizeof winners.keys);
        return winners;
    }
};

// Computes grad_rows[key] = decay * grad_rows[key] + grad_read for each winning key. This carries the gradient back
// through the row's decay and adds the gradient of reading the row.
INLINE void update_row_gradients(const Winners& winners, const float* grad_read, float decay, float* grad_rows) {
    for (int v = 0; v < kHeadDim; v += kVecSize) {
        const Floats part = load(grad_read + v);
        for (const int key : winners.keys)
            store(grad_rows + key * kHeadDim + v, load(grad_rows + key * kHeadDim + v) * decay + part);
    }
}

}  // namespace

void fast_weights_forward(const FastWeightsShape& shape, int64_t head, const float* x, float* state, float* y) {
    for (int64_t t = 0; t < shape.num_steps; ++t) {
        const int64_t index = t * shape.num_heads + head;
        step_fast_weights(x + index * kHeadInputs, state, y + index * kHeadDim);
    }
}

// Replays the forward pass, then visits the tokens in reverse, and restores the rows as it goes. `grad_state` holds the
// gradient of the final state on entry, and the gradient of the initial state on return.
//
// Choosing a winner is not differentiable, so `grad_x` gets the gradient of each key's 0/1 flag in place of its
// score's, even if the flag is 0. The flag at token t selects the key's row for y[t], and for the error and the write
// at t + 1:
//
//     grad_read = (2 * grad_y[t] - grad_error[t + 1]) / 8
//     grad_flag[key] = dot(rows[key], grad_read) + dot(grad_rows[key], update[t + 1]), where update = strength * error
void fast_weights_backward(const FastWeightsShape& shape, int64_t head, const float* x, const float* initial_state,
                           const float* grad_y, float* grad_state, float* grad_x, float* scratch) {
    float* rows = scratch;
    std::memcpy(rows, initial_state, kHeadStateSize * sizeof(float));
    const float* won = initial_state + kNumKeys * kHeadDim;
    const Winners first = find_winners(won);
    const bool starts_empty = won[first.keys[0]] == 0;
    Winners last = first;
    for (int64_t t = 0; t < shape.num_steps; ++t) {
        const float* x_t = x + (t * shape.num_heads + head) * kHeadInputs;
        const StepRecord step(scratch, t);
        for (int g = 0; g < kKeyGroups; ++g)
            std::memcpy(step.rows + g * kHeadDim, rows + last.keys[g] * kHeadDim, kHeadDim * sizeof(float));
        if (t > 0 || !starts_empty) {
            compute_error(rows, last, x_t, step.error);
            write_rows(step.error, write_strength(x_t[kNumKeys + kHeadDim]), last, rows);
        }
        last = find_winners(x_t);
        std::memcpy(step.won, last.keys, sizeof last.keys);
    }
    float *grad_rows = grad_state, *grad_won = grad_state + kNumKeys * kHeadDim;
    // Carried over from step t + 1: what that step added to the rows, and the gradient of what it read from the rows.
    float update[kHeadDim] = {}, grad_read[kHeadDim] = {};
    for (int64_t t = shape.num_steps - 1; t >= 0; --t) {
        const int64_t index = t * shape.num_heads + head;
        const float* x_t = x + index * kHeadInputs;
        float* grad = grad_x + index * kHeadInputs;
        const StepRecord step(scratch, t);
        const Winners winners = step.winners();
        const Winners written_keys = t > 0 ? StepRecord(scratch, t - 1).winners() : first;
        for (int v = 0; v < kHeadDim; ++v) grad_read[v] += grad_y[index * kHeadDim + v] * (2.0f / kKeyGroups);
        dot_rows(grad_rows, update, rows, grad_read, grad);
        if (t == shape.num_steps - 1)
            for (int key = 0; key < kNumKeys; ++key) grad[key] += grad_won[key];
        update_row_gradients(winners, grad_read, t < shape.num_steps - 1 ? kRowDecay : 1, grad_rows);
        if (t == 0 && starts_empty) {
            std::memset(grad + kNumKeys, 0, (kHeadDim + 1) * sizeof(float));
            std::memset(grad_won, 0, kNumKeys * sizeof(float));
            return;
        }
        // Backpropagate through this token's write, to its values and its gate.
        const float gate = x_t[kNumKeys + kHeadDim];
        const float strength = write_strength(gate);
        float grad_update[kHeadDim], grad_strength[kHeadDim];
        for (int v = 0; v < kHeadDim; v += kVecSize) store(grad_update + v, sum_rows(grad_rows, written_keys, v));
        for (int v = 0; v < kHeadDim; ++v) {
            grad_strength[v] = grad_update[v] * step.error[v];
            update[v] = step.error[v] * strength;
            grad[kNumKeys + v] = grad_update[v] * strength;
            grad_read[v] = grad[kNumKeys + v] / -kKeyGroups;
        }
        float total = 0;
        for (int v = 0; v < kHeadDim; ++v) total += grad_strength[v];
        grad[kNumKeys + kHeadDim] = total * -2.0f * (1.0f + gate) * strength * strength;
        for (int g = 0; g < kKeyGroups; ++g)
            std::memcpy(rows + written_keys.keys[g] * kHeadDim, step.rows + g * kHeadDim, kHeadDim * sizeof(float));
    }
    if (shape.num_steps == 0) return;
    // The flags of the initial state selected the rows of the first write.
    dot_rows(grad_rows, update, rows, grad_read, grad_won);
    update_row_gradients(first, grad_read, kRowDecay, grad_rows);
}

}  // namespace spikemesh::ISA
