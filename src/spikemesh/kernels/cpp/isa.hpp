// Common definitions for sources that are compiled once per instruction set. The macro ISA names their namespace.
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
INLINE T min(T a, T b) { return b < a ? b : a; }
template <class T>
INLINE T max(T a, T b) { return a < b ? b : a; }

}  // namespace
}  // namespace spikemesh::ISA
