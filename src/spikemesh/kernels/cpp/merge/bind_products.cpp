// Python binding of `add_products`, which adds a low-rank (LoRA) update to a tile, or slice of consecutive elements, of
// a matrix. It takes the tile as raw bytes and releases the GIL while running. products.hpp describes the arguments.
#include <nanobind/stl/optional.h>

#include <optional>
#include <type_traits>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "dtypes.hpp"
#include "products.hpp"

namespace spikemesh {
namespace {

constexpr int64_t kMaxInteger = int64_t{1} << 28;

template <class Real>
nb::tuple add_products(In<uint8_t> base, int dtype, int64_t start, int64_t columns, In<Real> left, In<Real> right,
                       In<double> right_max, In<int64_t> weights, In<double> scales, int64_t divisor, Out<uint8_t> out,
                       int out_dtype, std::optional<Out<uint8_t>> predicted) {
    const Format in = get_format(dtype), result = get_format(out_dtype);
    require(in.size && result.size, "unknown dtype");
    require(out.size() % result.size == 0, "the size of `out` is not a multiple of its dtype size");
    const int64_t size = static_cast<int64_t>(out.size()) / result.size, num_terms = static_cast<int64_t>(weights.size());
    require(base.size() == static_cast<size_t>(size) * in.size, "expected `base` to have as many elements as `out`");
    require(!predicted || predicted->size() == base.size(), "expected `predicted` to have the size of `base`");
    require(columns > 0 && start >= 0, "expected start >= 0 and at least one column");
    require(scales.size() == weights.size() && right_max.size() == weights.size(), "expected one scale per term");
    require(right.size() == static_cast<size_t>(num_terms * columns), "expected a right factor of shape [terms, columns]");
    require(num_terms == 0 || (left.size() % num_terms == 0 && static_cast<int64_t>(left.size()) / num_terms * columns >= start + size),
            "expected a left factor [rows, terms] that covers the tile");
    require(divisor > 0 && divisor <= kMaxInteger, "expected a divisor between 1 and 2**28");
    for (size_t k = 0; k < weights.size(); ++k)
        require(weights.data()[k] >= -kMaxInteger && weights.data()[k] <= kMaxInteger, "expected |weight| <= 2**28");
    const LowRankFactors<Real> factors{left.data(), right.data(), right_max.data(), weights.data(),
                                       scales.data(), divisor, num_terms, columns};
    const MatrixTile region{base.data(), dtype, out.data(), out_dtype, predicted ? predicted->data() : nullptr, start, size};
    ProductStats stats;
    run_without_gil([&] {
        if constexpr (std::is_same_v<Real, float>)
            DISPATCH(add_products_f32)(region, factors, stats);
        else
            DISPATCH(add_products_f64)(region, factors, stats);
    });
    return nb::make_tuple(stats.nonzero, stats.exact_fallbacks, stats.first_nonfinite, stats.first_overflow);
}

template <class Real>
void bind(nb::module_& m, const char* name) {
    m.def(name, &add_products<Real>, nb::arg("base"), nb::arg("dtype"), nb::arg("start"), nb::arg("columns"),
          nb::arg("left"), nb::arg("right"), nb::arg("right_max"), nb::arg("weights"), nb::arg("scales"),
          nb::arg("divisor"), nb::arg("out"), nb::arg("out_dtype"), nb::arg("predicted").none());
}

}  // namespace

void bind_products(nb::module_& m) {
    bind<float>(m, "add_products_f32");
    bind<double>(m, "add_products_f64");
}

}  // namespace spikemesh
