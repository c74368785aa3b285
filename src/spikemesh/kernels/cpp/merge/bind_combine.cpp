// Python bindings of `combine`, which merges tensors elementwise, and `scan`, which computes statistics of one tensor.
// They take the tensors as raw bytes, check all sizes, and release the GIL while running. kernels/merge/combine.py
// wraps them. In and Out are flat NumPy arrays, and `require` raises ValueError.
#include <nanobind/stl/optional.h>
#include <nanobind/stl/vector.h>

#include <optional>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "combine.hpp"
#include "../dispatch.hpp"
#include "dtypes.hpp"
#include "methods.hpp"

namespace spikemesh {
namespace {

// `weights` are the inputs' integer coefficients, and `divisor` divides the result of the method SUM. `base` is the
// tensor that the inputs were fine-tuned from. Most methods skip values that equal the base, except where `mask` is
// set. Weights are limited to 28 bits, so that a weight times a float32 is exact in a double. Returns the fields of
// CombineStats.
nb::tuple combine(int method, const std::vector<In<uint8_t>>& inputs, const std::vector<int64_t>& weights,
                  int64_t divisor, std::optional<In<uint8_t>> base, std::optional<In<uint8_t>> mask, int dtype,
                  int out_dtype, Out<uint8_t> out) {
    const Format in = get_format(dtype);
    const Format result = get_format(out_dtype);
    require(method >= 0 && method < kNumMethods, "unknown merge method");
    require(in.size && result.size, "unknown dtype");
    require(!inputs.empty() && inputs.size() <= kMaxInputs, "expected 1 to 256 inputs");
    require(inputs.size() == weights.size(), "expected one weight per input");
    require(out.size() % result.size == 0, "the size of `out` is not a multiple of its dtype size");
    CombineJob job{};
    job.size = static_cast<int64_t>(out.size()) / result.size;
    const size_t in_bytes = static_cast<size_t>(job.size) * in.size;
    std::vector<const uint8_t*> pointers;
    int64_t total = 0;
    for (size_t i = 0; i < inputs.size(); ++i) {
        require(inputs[i].size() == in_bytes, "expected each input to have as many elements as `out`");
        require(weights[i] > 0 && weights[i] <= kMaxWeight, "expected weights between 1 and 2**28");
        total += weights[i];
        pointers.push_back(inputs[i].data());
    }
    require(divisor > 0 && divisor <= kMaxWeight - total,
            "expected a positive divisor, with weights + divisor <= 2**28");
    require(!base || base->size() == in_bytes, "expected `base` to have as many elements as `out`");
    require(!mask || mask->size() == static_cast<size_t>(job.size), "expected one mask byte per coordinate");
    job.method = method;
    job.num_inputs = static_cast<int>(inputs.size());
    job.inputs = pointers.data();
    job.weights = weights.data();
    job.divisor = divisor;
    job.base = base ? base->data() : nullptr;
    job.mask = mask ? mask->data() : nullptr;
    job.dtype = dtype;
    job.out_dtype = out_dtype;
    job.out = out.data();
    CombineStats stats;
    run_without_gil([&] { DISPATCH(combine)(job, stats); });
    nb::list first_nonfinite;
    for (int i = 0; i < job.num_inputs; ++i) first_nonfinite.append(stats.first_nonfinite[i]);
    return nb::make_tuple(stats.active, stats.nonzero, stats.underflowed, stats.first_overflow, first_nonfinite,
                          stats.first_nonfinite_base);
}

nb::tuple scan(In<uint8_t> data, int dtype) {
    const Format format = get_format(dtype);
    require(format.size && data.size() % format.size == 0, "expected a whole number of elements of a known dtype");
    ScanResult result;
    run_without_gil(
        [&] { DISPATCH(scan)(data.data(), dtype, static_cast<int64_t>(data.size()) / format.size, result); });
    return nb::make_tuple(result.nonzero, result.non_finite, result.smallest, result.largest);
}

}  // namespace

void bind_combine(nb::module_& m) {
    m.def("combine", &combine, nb::arg("method"), nb::arg("inputs"), nb::arg("weights"), nb::arg("divisor"),
          nb::arg("base").none(), nb::arg("mask").none(), nb::arg("dtype"), nb::arg("out_dtype"), nb::arg("out"));
    m.def("scan", &scan, nb::arg("data"), nb::arg("dtype"));
}

}  // namespace spikemesh
