// One step of one head of the fast weights, an associative memory (see fast_weights.hpp). Training (fast_weights.cpp)
// and inference (events.cpp) share this code, so their results are bit-identical.
//
// A head stores one row of 32 values for each of 64 keys. Its input x [97] holds a score per key, 32 values and a gate.
// In each group of eight keys, the highest-scoring key *wins*. A step moves the rows of the previous winners toward the
// input values, and then reads the rows of the current winners.
#pragma once
#include <cstring>

#include "../isa.hpp"
#include "fast_weights.hpp"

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

// The piece of a row that fits in one SIMD register.
constexpr int kPart = kRegisterBytes / 4;
typedef float Part __attribute__((vector_size(kRegisterBytes)));
INLINE Part load_part(const float* data) {
    Part part;
    std::memcpy(&part, data, sizeof part);
    return part;
}
INLINE void store_part(float* data, Part part) { std::memcpy(data, &part, sizeof part); }

// Sums the winners' rows, in group order, for the vector of values that starts at v.
INLINE Part sum_rows(const float* rows, const Winners& winners, int v) {
    Part sum = load_part(rows + winners.keys[0] * kHeadDim + v);
    for (int g = 1; g < kKeyGroups; ++g) sum += load_part(rows + winners.keys[g] * kHeadDim + v);
    return sum;
}

// Returns the fraction of the error (see compute_error) that is added to the rows.
INLINE float write_strength(float gate) { return 1.0f / (1.0f + (1.0f + gate) * (1.0f + gate)); }

// Computes the values in x [97] minus the mean row of the previous winners.
INLINE void compute_error(const float* rows, const Winners& last, const float* x, float* error) {
    for (int v = 0; v < kHeadDim; v += kPart) store_part(error + v, load_part(x + kNumKeys + v) - sum_rows(rows, last, v) / float{kKeyGroups});
}

INLINE void write_rows(const float* error, float strength, const Winners& last, float* rows) {
    for (int v = 0; v < kHeadDim; v += kPart) {
        const Part update = load_part(error + v) * strength;
        for (const int key : last.keys) store_part(rows + key * kHeadDim + v, load_part(rows + key * kHeadDim + v) * kRowDecay + update);
    }
}

INLINE void read_rows(const float* rows, const Winners& current, float* y) {
    for (int v = 0; v < kHeadDim; v += kPart) store_part(y + v, sum_rows(rows, current, v) * (2.0f / kKeyGroups));
}

// Advances one head by a token: x [97] -> y [32].
INLINE void step_fast_weights(const float* x, float* state, float* y) {
    float *rows = state, *won = state + kNumKeys * kHeadDim;
    const Winners last = find_winners(won), current = find_winners(x);
    if (won[last.keys[0]] != 0) {  // skipped at the first token
        float error[kHeadDim];
        compute_error(rows, last, x, error);
        write_rows(error, write_strength(x[kNumKeys + kHeadDim]), last, rows);
    }
    std::memset(won, 0, kNumKeys * sizeof(float));
    for (const int key : current.keys) won[key] = 1;
    read_rows(rows, current, y);
}

}  // namespace
}  // namespace spikemesh::ISA
