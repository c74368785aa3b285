// Quantizes the values of a delta to 4 bits.
//
// Each value is approximated by level * unit. Its 4-bit *code* selects the level from a codebook of 16 integers. Each
// *group* of 64 values shares a *scale* byte, which encodes the unit as a tiny float. The quantizer tries a few scales
// per group and keeps the one with the lowest squared error. To find a value's nearest level, it compares the value's
// *cell*, 256 + 2 * value / unit, with the codebook's thresholds. Levels lie in -128..127, so this formula maps them
// and the midpoints between them to integers in 0..511.
//
// A comparison of SIMD vectors gives -1 in each lane where it is true and 0 elsewhere, so subtracting it counts.
//
// The code works in float32 and follows the tests' NumPy reference operation by operation, with identical results.
#include "delta.hpp"

#include <cmath>
#include <cstring>

#include "../isa.hpp"

namespace spikemesh::ISA {
namespace {

constexpr int kVecSize = kRegisterBytes / 4;
typedef float Floats __attribute__((vector_size(kRegisterBytes)));
typedef int32_t Ints __attribute__((vector_size(kRegisterBytes)));  // also used as masks (all ones means true)
typedef uint8_t Bytes __attribute__((vector_size(kVecSize)));
typedef float Floats4 __attribute__((vector_size(16)));

constexpr int kNumVectors = kGroupSize / kVecSize;
// The scales to try, relative to the smallest one that clips no value. A smaller scale clips the largest values, but
// rounds the others more finely. Must match SCALE_CANDIDATES in the tests' reference.
constexpr int kCandidates[] = {0, -1, 1, -2, -3};

// Returns the smallest scale whose unit is at least x, or a value >= kNumScales if there is none. The scale 8 * e + m
// has the unit (8 + m) * 2^e, which is a float with the exponent e + 3 and three mantissa bits. The function therefore
// rounds away the other 20 mantissa bits of x upward, and subtracts 3 and the float's bias of 127 from the exponent.
static int find_scale(float x) {
    if (x <= 8.0f) return 0;
    uint32_t bits;
    std::memcpy(&bits, &x, sizeof bits);
    return static_cast<int>((bits + 0xfffff) >> 20) - ((127 + 3) << 3);
}

// ---- finding the nearest level --------------------------------------------------------------------------------------

// The codebook in two layouts: packed into vectors for shuffle-based lookup, and with one broadcast entry per vector
// for CPUs that lack such shuffles.
struct LevelSearch {
    Floats values[kNumCodes / kVecSize], thresholds[kNumCodes / kVecSize];
    Floats steps[kNumCodes], splat_thresholds[kNumCodes];  // steps[c] = level c minus level c - 1

    explicit LevelSearch(const Codebook& levels) {
        std::memcpy(values, levels.values, sizeof values);
        std::memcpy(thresholds, levels.thresholds, sizeof thresholds);
        for (int code = 0; code < kNumCodes; ++code) {
            steps[code] = Floats{} + (levels.values[code] - (code ? levels.values[code - 1] : 0.0f));
            splat_thresholds[code] = Floats{} + levels.thresholds[code];
        }
    }
};

#if defined(__AVX512F__)
// With `shuffle`, clang would look up one element at a time.
INLINE Floats look_up(const Floats* table, Ints code) {
    return (Floats)_mm512_permutexvar_ps((__m512i)code, (__m512)table[0]);
}
#elif defined(__AVX2__)
INLINE Floats look_up(const Floats* table, Ints code) { return shuffle(table[0], table[1], code); }
#endif

// Returns the highest code whose threshold is at most `cell`: by binary search with AVX2, and otherwise by counting.
INLINE Ints nearest_code(const LevelSearch& search, Floats cell) {
#if defined(__AVX2__)
    Ints code = (cell >= search.splat_thresholds[8]) & 8;
    for (int step = 4; step; step /= 2) {
        const Ints candidate = code + step;
        code = cell >= look_up(search.thresholds, candidate) ? candidate : code;
    }
    return code;
#else
    Ints code{};
    for (int c = 1; c < kNumCodes; ++c) code -= cell >= search.splat_thresholds[c];
    return code;
#endif
}

INLINE Floats nearest_level(const LevelSearch& search, Floats cell) {
#if defined(__AVX2__)
    return look_up(search.values, nearest_code(search, cell));
#else
    Floats level = search.steps[0];  // sums of small integers are exact
    for (int c = 1; c < kNumCodes; ++c) level += (Floats)((cell >= search.splat_thresholds[c]) & (Ints)search.steps[c]);
    return level;
#endif
}

// ---- quantize -------------------------------------------------------------------------------------------------------

// Sums the squares of a group in a fixed order: (s0 + s1) + (s2 + s3). Partial sum s_i covers every fourth element from
// index i on, visiting each block of 16 back to front. The reference implementation uses the same order, so both
// implementations get the same rounding errors and choose the same scale.
INLINE float sum_of_squares(const Floats* differences) {
    Floats4 parts[kGroupSize / 4], total{};
    for (int v = 0; v < kNumVectors; ++v) {
        const Floats squares = differences[v] * differences[v];
        std::memcpy(parts + v * (kVecSize / 4), &squares, sizeof squares);
    }
    for (int i = 0; i < kGroupSize / 4; i += 4)
        total = (((total + parts[i + 3]) + parts[i + 2]) + parts[i + 1]) + parts[i];
    return (total[0] + total[1]) + (total[2] + total[3]);
}

INLINE float max_magnitude(const Floats* group) {
    Floats largest{};
    for (int v = 0; v < kNumVectors; ++v) {
        const Floats magnitude = (Floats)((Ints)group[v] & 0x7fffffff);
        largest = magnitude > largest ? magnitude : largest;
    }
    float result = 0.0f;
    for (int lane = 0; lane < kVecSize; ++lane) result = max(result, largest[lane]);
    return result;
}

// Quantizes one group, already multiplied by 2**shift. Returns false if a value is too large to represent even with the
// largest unit.
INLINE bool quantize_group(const LevelSearch& search, const Floats* group, float max_level, uint8_t* codes,
                           uint8_t* scale) {
    const int first = find_scale(max_magnitude(group) / max_level);
    if (first >= kNumScales) return false;
    float best_error = HUGE_VALF;
    int best = 0;
    for (const int offset : kCandidates) {
        const int candidate = min(max(first + offset, 0), kNumScales - 1);
        const float unit = static_cast<float>(scale_to_unit(candidate));
        const float cells_per_step = 2.0f / unit;
        Floats differences[kNumVectors];
        for (int v = 0; v < kNumVectors; ++v)
            differences[v] = nearest_level(search, group[v] * cells_per_step + 256.0f) * unit - group[v];
        const float error = sum_of_squares(differences);
        if (error < best_error) {
            best_error = error;
            best = candidate;
        }
    }
    const float cells_per_step = 2.0f / static_cast<float>(scale_to_unit(best));
    for (int v = 0; v < kNumVectors; ++v) {
        const Bytes group_codes =
            __builtin_convertvector(nearest_code(search, group[v] * cells_per_step + 256.0f), Bytes);
        std::memcpy(codes + v * kVecSize, &group_codes, sizeof group_codes);
    }
    *scale = static_cast<uint8_t>(best);
    return true;
}

}  // namespace

// Quantizes `values` * 2**shift, and writes one code per value and one scale per group. The shift converts weight
// changes to the integers in which nodes sum them. Returns false if a value is too large.
bool quantize(const float* values, int64_t size, const Codebook& levels, int shift, uint8_t* codes, uint8_t* scales) {
    const LevelSearch search(levels);
    const float max_level = min(-levels.values[0], levels.values[kNumCodes - 1]);
    const bool fits_float = shift >= -126 && shift <= 127;
    const float factor = fits_float ? __builtin_ldexpf(1.0f, shift) : 1.0f;
    for (int64_t start = 0; start < size; start += kGroupSize, ++scales) {
        const int64_t num = min<int64_t>(kGroupSize, size - start);
        float group[kGroupSize];
        std::memcpy(group, values + start, static_cast<size_t>(num) * sizeof *values);
        for (int64_t i = num; i < kGroupSize; ++i) group[i] = values[start + num - 1];  // pad with the last value
        for (float& x : group) x = fits_float ? x * factor : __builtin_ldexpf(x, shift);
        Floats vectors[kNumVectors];
        std::memcpy(vectors, group, sizeof vectors);
        uint8_t group_codes[kGroupSize];
        if (!quantize_group(search, vectors, max_level, group_codes, scales)) return false;
        std::memcpy(codes + start, group_codes, static_cast<size_t>(num));
    }
    return true;
}

}  // namespace spikemesh::ISA
