// Python bindings of the random number generator for a new model's sparsity masks and weights (see rng.hpp). Each call
// fills a range of rows of one tensor. `tensor` is a hash of the tensor's name, and `purpose` gives masks and weights
// separate random streams.
#include <algorithm>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../threads.hpp"
#include "rng.hpp"

namespace spikemesh {
namespace {

constexpr int64_t kMaxColumns = int64_t{1} << 31;

// Calls work(row, stream, worker) for `num_rows` rows. `row` starts at 0, and `stream` is the random stream of the
// tensor row first_row + row.
template <class Work>
void for_each_row(uint64_t seed, uint32_t tensor, uint32_t purpose, int64_t first_row, int64_t num_rows,
                  int num_threads, const Work& work) {
    parallel_for(num_rows, num_threads, [&](int64_t row, int worker) {
        work(row, RandomStream{seed, tensor, static_cast<uint32_t>(first_row + row), purpose}, worker);
    });
}

void require_rows(int64_t first_row, int64_t num_rows, int num_threads) {
    require(first_row >= 0 && num_rows >= 0 && first_row + num_rows <= int64_t{1} << 32, "expected row indices in [0, 2**32)");
    require(num_threads > 0, "expected at least one thread");
}

void sample_column_rows(uint64_t seed, uint32_t tensor, uint32_t purpose, int64_t first_row, int64_t num_rows,
                        int64_t num_columns, Out<int32_t> out, int num_threads) {
    require_rows(first_row, num_rows, num_threads);
    require(num_columns >= 0 && num_columns < kMaxColumns, "expected num_columns in [0, 2**31)");
    if (num_rows == 0) return require(out.size() == 0, "expected `out` to hold a whole number of rows");
    require(out.size() % static_cast<size_t>(num_rows) == 0, "expected `out` to hold a whole number of rows");
    const int64_t fan_in = static_cast<int64_t>(out.size()) / num_rows, words = (num_columns + 63) / 64;
    require(fan_in <= num_columns, "fan_in must not exceed num_columns");
    num_threads = static_cast<int>(std::min<int64_t>(num_threads, num_rows));
    const Scratch<uint64_t> taken(words, num_threads);
    for (int worker = 0; worker < num_threads; ++worker) std::fill_n(taken.for_worker(worker), words, 0);
    run_without_gil([&] {
        for_each_row(seed, tensor, purpose, first_row, num_rows, num_threads, [&](int64_t row, const RandomStream& stream, int worker) {
            sample_columns(stream, num_columns, fan_in, taken.for_worker(worker), out.data() + row * fan_in);
        });
    });
}

void sample_normal_rows(uint64_t seed, uint32_t tensor, uint32_t purpose, int64_t first_row, int64_t num_rows,
                        double std, Out<float> out, int num_threads) {
    require_rows(first_row, num_rows, num_threads);
    if (num_rows == 0) return require(out.size() == 0, "expected `out` to hold a whole number of rows");
    require(out.size() % static_cast<size_t>(num_rows) == 0, "expected `out` to hold a whole number of rows");
    const int64_t count = static_cast<int64_t>(out.size()) / num_rows;
    run_without_gil([&] {
        for_each_row(seed, tensor, purpose, first_row, num_rows, num_threads, [&](int64_t row, const RandomStream& stream, int) {
            sample_normals(stream, count, std, out.data() + row * count);
        });
    });
}

}  // namespace

void bind_rng(nb::module_& m) {
    m.def("sample_columns", &sample_column_rows, nb::arg("seed"), nb::arg("tensor"), nb::arg("purpose"),
          nb::arg("first_row"), nb::arg("num_rows"), nb::arg("num_columns"), nb::arg("out"), nb::arg("num_threads"));
    m.def("sample_normals", &sample_normal_rows, nb::arg("seed"), nb::arg("tensor"), nb::arg("purpose"),
          nb::arg("first_row"), nb::arg("num_rows"), nb::arg("std"), nb::arg("out"), nb::arg("num_threads"));
}

}  // namespace spikemesh
