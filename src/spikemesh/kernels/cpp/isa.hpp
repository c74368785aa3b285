// Common definitions for the kernels, which are compiled once per instruction set so that one binary is fast on every
// CPU. The build sets the macro ISA to generic, avx2 or avx512, which names the namespace of each copy.
#pragma once

#ifndef ISA
#error "Define ISA as the namespace to compile into, for example -DISA=generic"
#endif

#if defined(__SSE2__)
#include <immintrin.h>
#endif

#include "inline.hpp"

namespace spikemesh::ISA {
namespace {

// Size of a SIMD register. Avoid vector types that are wider than this. The compiler compares such vectors one element
// at a time, and keeps their running sums on the stack instead of in registers.
#if defined(__AVX512F__)
constexpr int kRegisterBytes = 64;
#elif defined(__AVX2__)
constexpr int kRegisterBytes = 32;
#else
constexpr int kRegisterBytes = 16;
#endif

// Replacements for std::min and std::max. The linker could share one compiled copy of those templates between
// instruction sets, and that copy might not run on an older CPU (see inline.hpp).
template <class T>
INLINE T min(T a, T b) {
    return b < a ? b : a;
}
template <class T>
INLINE T max(T a, T b) {
    return a < b ? b : a;
}

// Returns the elements of `table` at `indices`, which must be in range. Clang lacks GCC's __builtin_shuffle, so it gets
// a loop that its optimizer turns into shuffles.
template <class Vector, class Indices>
INLINE Vector shuffle(Vector table, Indices indices) {
#if defined(__clang__)
    constexpr int kSize = sizeof table / sizeof table[0];
    Vector result{};
#pragma unroll
    for (int i = 0; i < kSize; ++i) result[i] = table[indices[i]];
    return result;
#else
    return __builtin_shuffle(table, indices);
#endif
}

// The same for a table that consists of two vectors.
template <class Vector, class Indices>
INLINE Vector shuffle(Vector first, Vector second, Indices indices) {
#if defined(__clang__)
    constexpr int kSize = sizeof first / sizeof first[0];
    const Indices within = indices & (kSize - 1);
    return indices < kSize ? shuffle(first, within) : shuffle(second, within);
#else
    return __builtin_shuffle(first, second, indices);
#endif
}

}  // namespace
}  // namespace spikemesh::ISA
