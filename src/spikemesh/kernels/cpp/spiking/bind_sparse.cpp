// Python bindings of the products of a sparse weight matrix with activations (see sparse.hpp). All arrays are flat.
//
// A *synapse* is a stored weight, and a *pattern* holds the positions of all synapses. A pattern is validated once,
// when it is constructed.
#include <nanobind/stl/optional.h>
#include <nanobind/stl/unique_ptr.h>

#include <algorithm>
#include <atomic>
#include <memory>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "sparse.hpp"
#include "../threads.hpp"

namespace spikemesh {
namespace {

constexpr int64_t kThreadWork = 1 << 18;  // minimum synapses * tokens per thread

// The kernels sum each row in blocks of kSumInputs inputs. This function returns the index of the first synapse of each
// block in each row, followed by the total number of synapses.
template <class Index>
std::vector<int32_t> compute_bounds(const int64_t* starts, int64_t num_rows, const Index* inputs, int64_t num_inputs) {
    const int64_t sums = num_sums(num_inputs);
    std::vector<int32_t> bounds(static_cast<size_t>(num_rows * sums) + 1);
    for (int64_t r = 0; r < num_rows; ++r) {
        int64_t s = starts[r];
        for (int64_t k = 0; k < sums; ++k) {
            bounds[static_cast<size_t>(r * sums + k)] = static_cast<int32_t>(s);
            while (s < starts[r + 1] && inputs[s] < (k + 1) * kSumInputs) ++s;
        }
    }
    bounds.back() = static_cast<int32_t>(starts[num_rows]);
    return bounds;
}

// The positions of the synapses, in two orders. The row-by-row order uses the `columns` array that Python owns. The
// column-by-column order is built here, because the input gradient multiplies by the transposed matrix.
class SparsityPattern {
  public:
    virtual ~SparsityPattern() = default;
    virtual Synapses by_rows(const float* values) const = 0;
    virtual Synapses by_columns(const float* values) const = 0;
    virtual std::vector<float> to_column_order(const float* values) const = 0;  // reorders the values by column

    const int64_t num_columns, num_rows, num_synapses;

  protected:
    SparsityPattern(int64_t num_columns, int64_t num_rows, int64_t num_synapses)
        : num_columns(num_columns), num_rows(num_rows), num_synapses(num_synapses) {}
};

// `Index` is the type of row and column indices. It has 16 bits where possible to save memory, because an index is
// stored for every weight.
template <class Index>
class IndexedPattern : public SparsityPattern {
  public:
    IndexedPattern(In<int64_t> starts, In<Index> columns, int64_t num_columns)
        : SparsityPattern(num_columns, static_cast<int64_t>(starts.size()) - 1, static_cast<int64_t>(columns.size())), columns_(columns) {
        check(starts.data());
        row_bounds_ = compute_bounds(starts.data(), num_rows, columns_.data(), num_columns);
        transpose();
    }

    Synapses by_rows(const float* values) const override {
        return {num_columns, num_rows, num_sums(num_columns), row_bounds_.data(), columns_.data(), kNarrow, values};
    }
    Synapses by_columns(const float* values) const override {
        return {num_rows, num_columns, num_sums(num_rows), column_bounds_.data(), rows_.data(), kNarrow, values};
    }
    std::vector<float> to_column_order(const float* values) const override {
        std::vector<float> result(rows_.size());
        for_each_synapse([&](size_t index, int64_t, int64_t synapse) { result[index] = values[synapse]; });
        return result;
    }

  private:
    void check(const int64_t* starts) const {
        constexpr int64_t max_size = kNarrow ? 1 << 16 : INT32_MAX;
        require(num_rows >= 0 && num_columns >= 0, "expected nonempty `starts` and num_columns >= 0");
        require(std::max(num_rows, num_columns) <= max_size && num_synapses <= INT32_MAX,
                "the pattern is too large: sizes must be below 2**31, and 16-bit indices allow 2**16 rows and columns");
        const Index* columns = columns_.data();
        require(starts[0] == 0 && starts[num_rows] == num_synapses, "expected starts from 0 to the number of synapses");
        for (int64_t r = 0; r < num_rows; ++r) {
            require(starts[r] <= starts[r + 1] && starts[r + 1] <= num_synapses, "expected ascending `starts`");
            for (int64_t s = starts[r]; s < starts[r + 1]; ++s) {
                require(static_cast<int64_t>(columns[s]) >= 0 && columns[s] < num_columns, "a column is out of range");
                require(s == starts[r] || columns[s - 1] < columns[s], "expected strictly ascending columns in each row");
            }
        }
    }

    void transpose() {
        column_starts_.assign(static_cast<size_t>(num_columns) + 1, 0);
        rows_.resize(columns_.size());
        for (size_t s = 0; s < columns_.size(); ++s) ++column_starts_[static_cast<size_t>(columns_.data()[s]) + 1];
        for (size_t c = 0; c < static_cast<size_t>(num_columns); ++c) column_starts_[c + 1] += column_starts_[c];
        for_each_synapse([&](size_t index, int64_t row, int64_t) { rows_[index] = static_cast<Index>(row); });
        column_bounds_ = compute_bounds(column_starts_.data(), num_columns, rows_.data(), num_rows);
    }

    // Calls visit(index in column order, row, index in row order) for each synapse.
    template <class Visit>
    void for_each_synapse(const Visit& visit) const {
        std::vector<int64_t> next(column_starts_.begin(), column_starts_.end() - 1);
        const int64_t sums = num_sums(num_columns);
        for (int64_t r = 0; r < num_rows; ++r)
            for (int64_t s = row_bounds_[static_cast<size_t>(r * sums)]; s < row_bounds_[static_cast<size_t>((r + 1) * sums)]; ++s)
                visit(static_cast<size_t>(next[static_cast<size_t>(columns_.data()[s])]++), r, s);
    }

    static constexpr bool kNarrow = sizeof(Index) == 2;
    In<Index> columns_;
    std::vector<int32_t> row_bounds_, column_bounds_;
    std::vector<Index> rows_;
    std::vector<int64_t> column_starts_;
};

std::unique_ptr<SparsityPattern> make_pattern_16(In<int64_t> starts, In<uint16_t> columns, int64_t num_columns) {
    return std::make_unique<IndexedPattern<uint16_t>>(starts, columns, num_columns);
}

std::unique_ptr<SparsityPattern> make_pattern_32(In<int64_t> starts, In<int32_t> columns, int64_t num_columns) {
    return std::make_unique<IndexedPattern<int32_t>>(starts, columns, num_columns);
}

template <class Array>
void require_size(const Array& array, int64_t size) {
    require(static_cast<int64_t>(array.size()) == size, "array sizes do not match");
}

int limit_threads(int num_threads, int64_t work, int64_t num_items) {
    require(num_threads > 0, "expected at least one thread");
    return static_cast<int>(std::max<int64_t>(std::min({static_cast<int64_t>(num_threads), work / kThreadWork, num_items}), 1));
}

// Splits the rows into `pieces` ranges and calls work(range, worker) for each.
template <class Work>
void for_each_row_range(int64_t num_rows, int64_t pieces, int num_threads, const Work& work) {
    pieces = std::min(pieces, num_rows);
    run_without_gil([&] {
        parallel_for(pieces, num_threads, [&](int64_t piece, int worker) {
            work(Range{num_rows * piece / pieces, num_rows * (piece + 1) / pieces}, worker);
        });
    });
}

bool pack_spikes(const SparsityPattern& pattern, In<float> x, int64_t num_tokens, int64_t first, Out<uint8_t> bits, int num_threads) {
    require(num_tokens > 0 && x.size() % static_cast<size_t>(num_tokens) == 0, "expected an array of shape [features, tokens]");
    const int64_t num_features = static_cast<int64_t>(x.size()) / num_tokens, num_columns = pattern.num_columns;
    require(first >= 0 && first + num_features <= num_columns, "the feature range is outside the pattern's columns");
    require_size(bits, num_blocks(num_tokens) * num_columns * kBlockBytes);
    num_threads = limit_threads(num_threads, num_features * num_tokens, num_features);
    std::atomic<bool> binary{true};
    for_each_row_range(num_features, 4 * num_threads, num_threads, [&](Range range, int) {
        if (!DISPATCH(pack_spikes)(x.data(), num_tokens, range, first + range.first, num_columns, bits.data())) binary = false;
    });
    return binary;
}

// Computes a product, giving each thread blocks of kTileTokens tokens.
void run_multiply(const Synapses& synapses, const Activations& input, float* y, int num_threads) {
    const int64_t num_tiles = (input.num_tokens + kTileTokens - 1) / kTileTokens;
    const int64_t work = synapses.bounds[synapses.num_rows * synapses.num_sums] * input.num_tokens;
    num_threads = limit_threads(num_threads, work, num_tiles);
    const Scratch<float> scratch(scratch_size(synapses), num_threads);
    run_without_gil([&] {
        parallel_for(num_tiles, num_threads, [&](int64_t item, int worker) {
            const Range tokens{item * kTileTokens, std::min((item + 1) * kTileTokens, input.num_tokens)};
            DISPATCH(multiply)(synapses, input, tokens, y, scratch.for_worker(worker));
        });
    });
}

// Computes the weight gradient, giving each thread a range of rows. Each thread makes its own scratch copy of the
// inputs.
void run_correlate(const Synapses& synapses, const Activations& input, const float* grad_y, float* grad_values, int num_threads) {
    const int64_t work = synapses.bounds[synapses.num_rows * synapses.num_sums] * input.num_tokens;
    num_threads = limit_threads(num_threads, work, synapses.num_rows);
    const Scratch<float> scratch(scratch_size(synapses), num_threads);
    for_each_row_range(synapses.num_rows, num_threads, num_threads, [&](Range rows, int worker) {
        DISPATCH(correlate)(synapses, input, grad_y, rows, grad_values, scratch.for_worker(worker));
    });
}

Activations spike_input(const SparsityPattern& pattern, const In<uint8_t>& bits, int64_t num_tokens) {
    const int planes = num_planes(static_cast<int64_t>(bits.size()), pattern.num_columns, num_tokens);
    require(planes > 0, "array sizes do not match");
    return {num_tokens, nullptr, bits.data(), planes};
}

Activations float_input(int64_t num_features, const In<float>& x, int64_t num_tokens) {
    require_size(x, num_features * num_tokens);
    return {num_tokens, x.data(), nullptr, 0};
}

void multiply_spikes(const SparsityPattern& pattern, In<float> values, In<uint8_t> bits, int64_t num_tokens,
                     Out<float> y, int num_threads) {
    require_size(values, pattern.num_synapses);
    require_size(y, pattern.num_rows * num_tokens);
    run_multiply(pattern.by_rows(values.data()), spike_input(pattern, bits, num_tokens), y.data(), num_threads);
}

void multiply(const SparsityPattern& pattern, In<float> values, In<float> x, int64_t num_tokens, Out<float> y, int num_threads) {
    require_size(values, pattern.num_synapses);
    require_size(y, pattern.num_rows * num_tokens);
    run_multiply(pattern.by_rows(values.data()), float_input(pattern.num_columns, x, num_tokens), y.data(), num_threads);
}

void multiply_transposed(const SparsityPattern& pattern, In<float> values, In<float> x, int64_t num_tokens,
                         Out<float> y, int num_threads) {
    require_size(values, pattern.num_synapses);
    require_size(y, pattern.num_columns * num_tokens);
    const std::vector<float> transposed = pattern.to_column_order(values.data());
    run_multiply(pattern.by_columns(transposed.data()), float_input(pattern.num_rows, x, num_tokens), y.data(), num_threads);
}

void correlate_spikes(const SparsityPattern& pattern, In<float> grad_y, In<uint8_t> bits, int64_t num_tokens,
                      Out<float> grad_values, int num_threads) {
    require_size(grad_y, pattern.num_rows * num_tokens);
    require_size(grad_values, pattern.num_synapses);
    run_correlate(pattern.by_rows(nullptr), spike_input(pattern, bits, num_tokens), grad_y.data(), grad_values.data(), num_threads);
}

void correlate(const SparsityPattern& pattern, In<float> grad_y, In<float> x, int64_t num_tokens,
               Out<float> grad_values, int num_threads) {
    require_size(grad_y, pattern.num_rows * num_tokens);
    require_size(grad_values, pattern.num_synapses);
    run_correlate(pattern.by_rows(nullptr), float_input(pattern.num_columns, x, num_tokens), grad_y.data(), grad_values.data(), num_threads);
}

}  // namespace

void bind_sparse(nb::module_& m) {
    nb::class_<SparsityPattern>(m, "NativeSparsityPattern")
        .def("pack_spikes", &pack_spikes)
        .def("multiply_spikes", &multiply_spikes)
        .def("multiply", &multiply)
        .def("multiply_transposed", &multiply_transposed)
        .def("correlate_spikes", &correlate_spikes)
        .def("correlate", &correlate);
    m.def("SparsityPattern", &make_pattern_16, nb::arg("starts"), nb::arg("columns").noconvert(), nb::arg("num_columns"));
    m.def("SparsityPattern", &make_pattern_32, nb::arg("starts"), nb::arg("columns"), nb::arg("num_columns"));
}

}  // namespace spikemesh
