// Run-time selection of the instruction set.
//
// Kernels are compiled once per instruction set, each into its own namespace. By default, the best set that the CPU
// supports is used. The tests select each set in turn to check that the results are bit-identical.
// `make install` compiles only one set, which the macro SPIKEMESH_ONLY_SET names.
#pragma once
#include <atomic>
#include <vector>

namespace spikemesh {

enum class InstructionSet { generic, avx2, avx512 };

// Returns the instruction sets that were compiled and that this CPU supports, best first.
inline std::vector<InstructionSet> supported_sets() {
    std::vector<InstructionSet> sets;
#if defined(SPIKEMESH_X86)
    __builtin_cpu_init();
    const bool avx2 = __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma") && __builtin_cpu_supports("bmi2");
    if (avx2 && __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
        __builtin_cpu_supports("avx512cd") && __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl"))
        sets.push_back(InstructionSet::avx512);
    if (avx2) sets.push_back(InstructionSet::avx2);
#endif
    sets.push_back(InstructionSet::generic);
#if defined(SPIKEMESH_ONLY_SET)
    for (const InstructionSet set : sets)
        if (set == InstructionSet::SPIKEMESH_ONLY_SET) return {set};
    return {};  // kernels/dispatch.py then refuses to load.
#else
    return sets;
#endif
}

inline std::atomic<InstructionSet>& selected_set() {
    static std::atomic<InstructionSet> set{supported_sets().front()};
    return set;
}

inline InstructionSet instruction_set() { return selected_set().load(std::memory_order_relaxed); }

inline const char* to_name(InstructionSet set) {
    return set == InstructionSet::avx512 ? "avx512" : set == InstructionSet::avx2 ? "avx2" : "generic";
}

// `DISPATCH(combine)` evaluates to the function `combine` in the namespace of the selected instruction set.
#if defined(SPIKEMESH_ONLY_SET)
#define DISPATCH(function) (::spikemesh::SPIKEMESH_ONLY_SET::function)
#elif defined(SPIKEMESH_X86)
#define DISPATCH(function)                                                       \
    (instruction_set() == InstructionSet::avx512 ? ::spikemesh::avx512::function \
     : instruction_set() == InstructionSet::avx2 ? ::spikemesh::avx2::function   \
                                                 : ::spikemesh::generic::function)
#else
#define DISPATCH(function) (::spikemesh::generic::function)
#endif

}  // namespace spikemesh
