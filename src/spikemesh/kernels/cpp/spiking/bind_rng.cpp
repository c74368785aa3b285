// Python binding of the random number generator for a new model's shuffles and weights (see rng.hpp).
#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../threads.hpp"
#include "rng.hpp"

namespace spikemesh {
namespace {

// Fills `num_rows` rows of one tensor, starting at `first_row`. `tensor` is a hash of the tensor's name.
void sample_normal_rows(uint64_t seed, uint32_t tensor, int64_t first_row, int64_t num_rows, double std, Out<float> out,
                        int num_threads) {
    require(first_row >= 0 && num_rows >= 0 && first_row + num_rows <= int64_t{1} << 32, "expected row indices in [0, 2**32)");
    require(num_threads > 0, "expected at least one thread");
    if (num_rows == 0) return require(out.size() == 0, "expected `out` to hold a whole number of rows");
    require(out.size() % static_cast<size_t>(num_rows) == 0, "expected `out` to hold a whole number of rows");
    const int64_t count = static_cast<int64_t>(out.size()) / num_rows;
    run_without_gil([&] {
        parallel_for(num_rows, num_threads, [&](int64_t row, int) {
            const RandomStream stream{seed, tensor, static_cast<uint32_t>(first_row + row)};
            sample_normals(stream, count, std, out.data() + row * count);
        });
    });
}

}  // namespace

void bind_rng(nb::module_& m) {
    m.def("sample_normals", &sample_normal_rows, nb::arg("seed"), nb::arg("tensor"), nb::arg("first_row"), nb::arg("num_rows"),
          nb::arg("std"), nb::arg("out"), nb::arg("num_threads"));
}

}  // namespace spikemesh
