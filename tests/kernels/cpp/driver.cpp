// Runs one kernel on fixed inputs, without Python.
//
//     driver SET KERNEL
//
// It prints "work N" and then the results. Without arguments, it lists the instruction sets and kernels.
#include "driver.hpp"

using namespace driver;

// Callgrind counts the instructions inside this function, which it finds by name.
extern "C" __attribute__((noinline)) void run_measured(const std::function<void()>& kernel) { kernel(); }

namespace {

#define MEMBER_OF(name) SET::name,
const std::map<std::string, Kernels> kSets = {
#define SET generic
    {"generic", {FOR_KERNELS(MEMBER_OF)}},
#undef SET
#if defined(SPIKEMESH_X86)
#define SET avx2
    {"avx2", {FOR_KERNELS(MEMBER_OF)}},
#undef SET
#define SET avx512
    {"avx512", {FOR_KERNELS(MEMBER_OF)}},
#undef SET
#endif
};

int list(const Cases& cases) {
    for (const auto& [name, kernels] : kSets) std::printf("set %s\n", name.c_str());
    for (const auto& [name, make] : cases) std::printf("kernel %s\n", name.c_str());
    return 0;
}

}  // namespace

int main(int argc, char** argv) {
    Cases cases;
    add_delta(cases);
    add_merge(cases);
    add_spiking(cases);
    if (argc < 3) return list(cases);
    const auto set = kSets.find(argv[1]);
    const auto make = cases.find(argv[2]);
    if (set == kSets.end() || make == cases.end())
        return std::fprintf(stderr, "no such instruction set or kernel\n"), 2;
    const Case test_case = make->second(set->second);
    std::printf("work %lld\n", static_cast<long long>(test_case.work));
    run_measured(test_case.kernel);
    test_case.write();
}
