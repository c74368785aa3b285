// Shared definitions of the kernel driver: inputs that are bit-identical on every CPU, and the output format.
#pragma once
#include <cstdint>
#include <cstddef>
#include <cstdio>
#include <functional>
#include <map>
#include <new>
#include <string>
#include <type_traits>
#include <vector>

#include "delta/delta.hpp"
#include "merge/combine.hpp"
#include "spiking/conv.hpp"
#include "spiking/copy_head.hpp"
#include "spiking/lif.hpp"
#include "spiking/recurrence.hpp"
#include "spiking/runtime.h"

namespace driver {

using namespace spikemesh;

// Kernels holds a function pointer for each kernel of one instruction set.
// clang-format off
#define FOR_KERNELS(X)                                                                                              \
    X(combine) X(scan) X(select_largest) X(quantize) X(encode_positions) X(decode_sections) X(accumulate)           \
    X(count_magnitudes) X(sum_squares) X(encode_sums) X(decode_sums) X(conv_forward) X(conv_backward) X(runtime)    \
    X(lif_forward_feature_major) X(lif_backward_feature_major) X(lif_forward_time_major) X(lif_backward_time_major) \
    X(recurrence_forward) X(recurrence_backward) X(copy_head_forward) X(copy_head_backward)
// clang-format on
struct Kernels {
#define MEMBER(name) std::decay_t<decltype(generic::name)> name;
    FOR_KERNELS(MEMBER)
#undef MEMBER
};

// Aligns to cache lines, as torch does. Alignment affects which code path a kernel takes.
template <class T>
struct AlignedAllocator {
    using value_type = T;
    AlignedAllocator() = default;
    template <class U>
    AlignedAllocator(const AlignedAllocator<U>&) {}
    T* allocate(size_t count) { return static_cast<T*>(::operator new(count * sizeof(T), std::align_val_t{64})); }
    void deallocate(T* data, size_t) { ::operator delete(data, std::align_val_t{64}); }
    bool operator==(const AlignedAllocator&) const { return true; }
    bool operator!=(const AlignedAllocator&) const { return false; }
};
template <class T>
using Array = std::vector<T, AlignedAllocator<T>>;

// SplitMix64 (Steele et al. 2014).
class Random {
public:
    explicit Random(uint64_t seed) : state_(seed) {}
    uint64_t bits() {
        uint64_t z = state_ += 0x9e3779b97f4a7c15;
        z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
        z = (z ^ z >> 27) * 0x94d049bb133111eb;
        return z ^ z >> 31;
    }
    int64_t next_below(int64_t limit) { return static_cast<int64_t>(bits() >> 11) % limit; }
    float uniform() { return static_cast<float>(bits() >> 40) * 0x1p-24f; }  // in [0, 1)
    bool chance(float p) { return uniform() < p; }
    float normal() { return (uniform() + uniform() + uniform() + uniform() - 2.0f) * 1.75f; }  // approximately normal

    Array<float> normals(int64_t size, float scale) {
        Array<float> result(static_cast<size_t>(size));
        for (float& x : result) x = normal() * scale;
        return result;
    }

private:
    uint64_t state_;
};

// One call of a kernel, with the amount of work that it does and a way to print its results.
struct Case {
    std::function<void()> kernel;
    int64_t work;                         // in the units of test_instructions.py
    std::function<void()> write = [] {};  // prints the results with `print`
};

// Prints the line "name dtype count", followed by the raw bytes.
template <class T>
void print(const char* name, const T* data, size_t count) {
    const char dtype = T(0.5) != T(0) ? 'f' : T(-1) < T(0) ? 'i' : 'u';
    std::printf("%s %c%zu %zu\n", name, dtype, sizeof(T), count);
    std::fwrite(data, sizeof(T), count, stdout);
}
template <class T, class Allocator>
void print(const char* name, const std::vector<T, Allocator>& data) {
    print(name, data.data(), data.size());
}

using Cases = std::map<std::string, std::function<Case(const Kernels&)>>;  // keyed by kernel name

void add_delta(Cases& cases);
void add_merge(Cases& cases);
void add_spiking(Cases& cases);

}  // namespace driver
