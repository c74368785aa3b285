// The floating-point dtypes of checkpoint files. The merge kernels compute in double, which represents every value of
// these dtypes exactly.
#pragma once
#include <cstdint>
#include <cstring>

namespace spikemesh {

// Must match the codes in kernels/merge/dtypes.py.
enum DType : int { F64 = 0, F32 = 1, F16 = 2, BF16 = 3, F8_E4M3 = 4, F8_E5M2 = 5 };

struct Format {
    int size;          // bytes
    int precision;     // significand bits, including the implicit bit
    int min_exponent;  // exponent of the smallest normal number
    double largest;    // largest finite value
};

static constexpr int dtype_size(int dtype) {
    return dtype == F64 ? 8 : dtype == F32 ? 4 : dtype == F16 || dtype == BF16 ? 2 : 1;
}

static inline Format get_format(int dtype) {
    switch (dtype) {
        case F64: return {8, 53, -1022, 0x1.fffffffffffffp1023};
        case F32: return {4, 24, -126, 0x1.fffffep127};
        case F16: return {2, 11, -14, 65504.0};
        case BF16: return {2, 8, -126, 0x1.fep127};
        case F8_E4M3: return {1, 4, -6, 448.0};
        case F8_E5M2: return {1, 3, -14, 57344.0};
        default: return {0, 0, 0, 0.0};
    }
}

static inline uint64_t to_bits(double x) {
    uint64_t bits;
    std::memcpy(&bits, &x, 8);
    return bits;
}

}  // namespace spikemesh
