// Forced inlining for code that is compiled once per instruction set.
//
// A function defined in a header is compiled for every instruction set, such as AVX2 and AVX-512. If it is not inlined,
// the linker keeps only the first copy that it finds, which may use instructions that an older CPU lacks. Shared
// functions must therefore always be inlined: use INLINE for free functions and INLINE_MEMBER for member functions.
//
// For the same reason, code compiled per instruction set must not call templates or inline functions of the standard
// library.
//
// tests/kernels/test_symbols.py enforces these rules.
#pragma once

#define INLINE_MEMBER inline __attribute__((always_inline))
#define INLINE static INLINE_MEMBER

// Headers use this to declare their kernels in the namespace of each instruction set.
#define FOR_EACH_ISA(DECLARE) DECLARE(generic) DECLARE(avx2) DECLARE(avx512)
