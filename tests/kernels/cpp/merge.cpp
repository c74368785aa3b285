// Driver cases for the merge kernels. They cover every merge method and the commonly merged dtypes.
#include <cstring>
#include <memory>

#include "driver.hpp"
#include "merge/dtypes.hpp"
#include "merge/methods.hpp"

namespace driver {
namespace {

constexpr int64_t kSize = 32'768;  // coordinates

struct Scenario {
    Method method;
    int dtype;
    int num_inputs;
    bool has_base;
    bool equal_weights;
};

// Returns random raw elements. A third of them equal the base, or zero if there is no base.
std::vector<uint8_t> random_elements(const Scenario& scenario, Random& random, const std::vector<uint8_t>* base) {
    const size_t size = static_cast<size_t>(spikemesh::dtype_size(scenario.dtype));
    std::vector<uint8_t> data(kSize * size);
    for (size_t at = 0; at < data.size(); at += size) {
        const float x = random.normal();
        uint32_t bits;
        std::memcpy(&bits, &x, 4);
        if (scenario.dtype == BF16) bits >>= 16;
        if (scenario.dtype == F16) bits = static_cast<uint32_t>(random.next_below(0x5800) | random.next_below(2) << 15);
        if (scenario.dtype == F8_E4M3)
            bits = static_cast<uint32_t>(random.next_below(0x7f) | random.next_below(2) << 7);
        const bool same = random.chance(0.33f);
        if (!same)
            std::memcpy(&data[at], &bits, size);
        else if (base)
            std::memcpy(&data[at], &(*base)[at], size);
    }
    return data;
}

struct Buffers {
    std::vector<uint8_t> base, out;
    std::vector<std::vector<uint8_t>> inputs;
    std::vector<const uint8_t*> pointers;
    std::vector<int64_t> weights;
    CombineJob job{};
    CombineStats stats;
    ScanResult scan;
};

std::shared_ptr<Buffers> make_buffers(const Scenario& scenario) {
    auto buffers = std::make_shared<Buffers>();
    Random random(3);
    buffers->out.resize(kSize * static_cast<size_t>(spikemesh::dtype_size(scenario.dtype)));
    if (scenario.has_base) buffers->base = random_elements(scenario, random, nullptr);
    for (int i = 0; i < scenario.num_inputs; ++i) {
        buffers->inputs.push_back(random_elements(scenario, random, scenario.has_base ? &buffers->base : nullptr));
        buffers->weights.push_back(scenario.equal_weights ? 1 : 1 + random.next_below(9));
    }
    for (const auto& input : buffers->inputs) buffers->pointers.push_back(input.data());
    buffers->job = {scenario.method,
                    scenario.num_inputs,
                    buffers->pointers.data(),
                    buffers->weights.data(),
                    3,
                    scenario.has_base ? buffers->base.data() : nullptr,
                    nullptr,
                    scenario.dtype,
                    scenario.dtype,
                    buffers->out.data(),
                    kSize};
    return buffers;
}

Case combine(const Scenario& scenario, const Kernels& kernels) {
    const auto buffers = make_buffers(scenario);
    return {[=] { kernels.combine(buffers->job, buffers->stats); }, kSize * scenario.num_inputs,
            [=] {
                print("out", buffers->out);
                const CombineStats& stats = buffers->stats;
                print("stats",
                      std::vector<int64_t>{stats.active, stats.nonzero, stats.underflowed, stats.first_overflow});
            }};
}

Case scan(const Kernels& kernels) {
    const auto buffers = make_buffers({MEAN, BF16, 1, false, true});
    return {[=] { kernels.scan(buffers->inputs[0].data(), BF16, kSize, buffers->scan); }, kSize,
            [=] {
                print("found", std::vector<double>{buffers->scan.smallest, buffers->scan.largest,
                                                   static_cast<double>(buffers->scan.nonzero)});
            }};
}

}  // namespace

void add_merge(Cases& cases) {
    const std::map<std::string, Scenario> scenarios = {
        {"combine_pair_f32", {ACTIVE_MEAN, F32, 2, false, true}},
        {"combine_pair_bf16", {ACTIVE_MEAN, BF16, 2, false, true}},
        {"combine_mean_f32", {MEAN, F32, 3, false, false}},
        {"combine_sum_f16", {SUM, F16, 3, true, false}},
        {"combine_trimmed_f32", {TRIMMED_MEAN, F32, 5, true, false}},
        {"combine_sign_bf16", {SIGN_ELECT, BF16, 3, true, false}},
        {"combine_largest_f32", {MAX_MAGNITUDE, F32, 3, true, false}},
        {"combine_mean_f8", {ACTIVE_MEAN, F8_E4M3, 3, false, false}},
    };
    for (const auto& [name, scenario] : scenarios)
        cases[name] = [scenario = scenario](const Kernels& kernels) { return combine(scenario, kernels); };
    cases["scan"] = scan;
}

}  // namespace driver
