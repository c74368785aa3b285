// Emulates AVX-512 on a CPU that has only AVX2. `make test-avx512` includes this header before every source. That tests
// the results of the AVX-512 kernels, with their own tile sizes and branches, but not their speed or real machine code.
#pragma once
#define __builtin_cpu_supports(feature) true

#if defined(AS_AVX512)
#include <immintrin.h>

#define SIMDE_ENABLE_NATIVE_ALIASES
#include <simde/x86/avx512.h>

#define __AVX512F__ 1

// Intrinsics that SIMDe 0.7.4 lacks or implements with double rounding.
namespace stand_in {

template <class Result, class Lane>
static inline Result by_lane(Lane lane) {
    Result result{};
    for (unsigned i = 0; i < sizeof result / sizeof result[0]; ++i) result[i] = lane(i);
    return result;
}

template <class Vector>
static inline Vector fused(Vector a, Vector b, Vector c) {
    return by_lane<Vector>([&](int i) { return std::fma(a[i], b[i], c[i]); });
}

static inline __m512 from_halves(__m256i x) {
    return by_lane<__v16sf>([&](int i) { return _cvtsh_ss(((__v16hu)x)[i]); });
}

static inline __m256i to_halves(__m512 x) {
    return (__m256i)by_lane<__v16hu>([&](int i) { return _cvtss_sh(x[i], _MM_FROUND_TO_NEAREST_INT); });
}

static inline __m256 half_of(__m512 x, int which) {
    return by_lane<__v8sf>([&](int i) { return x[8 * which + i]; });
}

static inline int largest(__m512i x) {
    int most = INT32_MIN;
    for (int i = 0; i < 16; ++i) most = ((__v16si)x)[i] > most ? ((__v16si)x)[i] : most;
    return most;
}

static inline void stream(float* to, __m512 x) {
    if (reinterpret_cast<uintptr_t>(to) % sizeof x) __builtin_trap();  // the real instruction faults too
    __builtin_memcpy(to, &x, sizeof x);
}

}  // namespace stand_in

#define _load_mask32(from) (*(from))
#define _mm512_cvtepi32_epi16(x) ((__m256i) __builtin_convertvector((__v16su)(x), __v16hu))
#define _mm512_cvtepu16_epi32(x) ((__m512i) __builtin_convertvector((__v16hu)(x), __v16su))
#define _mm512_cvtph_ps stand_in::from_halves
#define _mm512_cvtps_ph(x, rounding) stand_in::to_halves(x)
#define _mm512_extractf32x8_ps stand_in::half_of
#define _mm512_fmadd_pd stand_in::fused<__v8df>
#define _mm512_fmadd_ps stand_in::fused<__v16sf>
#define _mm512_rcp14_ps(x) ((__m512)((__v16su)(1.0f / (x)) >> 9 << 9))
#define _mm512_reduce_max_epi32 stand_in::largest
#define _mm512_stream_ps stand_in::stream
#endif
