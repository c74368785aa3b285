// SIMD helpers of the spiking kernels, for float vectors that fill exactly one register.
//
// Loops use kVecSize (floats per register) to decide how much they process at once, so that their running sums stay in
// registers. The compiler would split a wider vector type and keep its sums on the stack. This header is compiled once
// per instruction set, into the namespace that the macro ISA names.
#pragma once
#include <cstdint>
#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {

constexpr int kVecSize = kRegisterBytes / 4;

typedef float Floats __attribute__((vector_size(4 * kVecSize)));
typedef int32_t Ints __attribute__((vector_size(4 * kVecSize)));  // also used as masks (all ones means true)

// Copies x to all lanes. Subtracting zero keeps the sign of -0, which adding zero would not.
INLINE Floats splat(float x) { return x - Floats{}; }
INLINE Floats load(const float* data) {
    Floats x;
    std::memcpy(&x, data, sizeof x);
    return x;
}
INLINE void store(float* data, Floats x) { std::memcpy(data, &x, sizeof x); }

// Loads up to `count` floats and fills the remaining lanes with zeros.
INLINE Floats load_partial(const float* data, int64_t count) {
    if (count >= kVecSize) return load(data);
    Floats x{};
    std::memcpy(&x, data, static_cast<size_t>(count) * sizeof(float));
    return x;
}
INLINE void store_partial(float* data, Floats x, int64_t count) {
    if (count >= kVecSize) return store(data, x);
    std::memcpy(data, &x, static_cast<size_t>(count) * sizeof(float));
}

// Loads a vector from two half-vector addresses. It joins the halves in registers, because loading a vector from memory
// right after storing its two halves stalls the CPU.
INLINE Floats load_halves(const float* low, const float* high) {
#if defined(__AVX512F__)
    return (Floats)_mm512_insertf32x8(_mm512_castps256_ps512(_mm256_loadu_ps(low)), _mm256_loadu_ps(high), 1);
#elif defined(__AVX2__)
    return (Floats)_mm256_insertf128_ps(_mm256_castps128_ps256(_mm_loadu_ps(low)), _mm_loadu_ps(high), 1);
#else
    return Floats{low[0], low[1], high[0], high[1]};
#endif
}
INLINE void store_halves(float* low, float* high, Floats x) {
#if defined(__AVX512F__)
    _mm256_storeu_ps(low, _mm512_castps512_ps256((__m512)x));
    _mm256_storeu_ps(high, _mm512_extractf32x8_ps((__m512)x, 1));
#elif defined(__AVX2__)
    _mm_storeu_ps(low, _mm256_castps256_ps128((__m256)x));
    _mm_storeu_ps(high, _mm256_extractf128_ps((__m256)x, 1));
#else
    low[0] = x[0];
    low[1] = x[1];
    high[0] = x[2];
    high[1] = x[3];
#endif
}

// Returns x / y to within about one ulp, for nonzero y. With AVX-512, a reciprocal estimate and one Newton step are
// faster than 16 divisions.
INLINE Floats fast_divide(Floats x, Floats y) {
#if defined(__AVX512F__)
    const Floats r = (Floats)_mm512_rcp14_ps((__m512)y);
    return x * (r * (2.0f - y * r));
#else
    return x / y;
#endif
}

// Non-temporal store, for data that is not read again soon. It avoids fetching the cache line first. `data` must be
// aligned to a vector.
INLINE void stream_store(float* data, Floats x) {
#if defined(__AVX512F__)
    _mm512_stream_ps(data, (__m512)x);
#elif defined(__AVX__)
    _mm256_stream_ps(data, (__m256)x);
#elif defined(__SSE2__)
    _mm_stream_ps(data, (__m128)x);
#else
    store(data, x);
#endif
}

// ---- horizontal sums ------------------------------------------------------------------------------------------------

INLINE float reduce_sum(Floats x) {
    float lanes[kVecSize];
    std::memcpy(lanes, &x, sizeof lanes);
    for (int half = kVecSize / 2; half > 0; half /= 2)
        for (int l = 0; l < half; ++l) lanes[l] += lanes[l + half];
    return lanes[0];
}

}  // namespace spikemesh::ISA
