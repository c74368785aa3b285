// Training kernels of leaky integrate-and-fire (LIF) neurons, for arrays stored as [N neurons, L steps, B batch rows].
// Start with `forward` and `backward`. Their `job` holds the arrays (see lif.hpp), and [first, last) are neurons.
//
// At each step, the potential becomes u = leak * v + x. If u reaches the threshold, the neuron sends an event y and v
// resets to 0. Otherwise v = u. The backward pass first recomputes u, and then walks back through the steps.
//
// The index of a lane (see lif.hpp) is neuron * B + row. Steps depend on each other, so a SIMD vector (Floats) holds
// kVecSize lanes. The kernels take one *tile* of four vectors through all steps, with its state in registers. At one
// step, only the B lanes of a neuron are adjacent in memory. A vector is therefore loaded from one address if B is a
// multiple of kVecSize, from two if B is a multiple of half that, and otherwise from a copy of the tile.
//
// With `streaming`, outputs that are larger than the cache bypass it. `firing` selects binary or graded events at
// compile time.
//
// The file is compiled once per instruction set. Like torch, it uses fused multiply-add where the CPU has it. Rounding
// like torch matters, because the last bit of a potential can decide whether a neuron fires.
#include "lif.hpp"
#include "lif_steps.hpp"

namespace spikemesh::ISA {

// Vectors per tile. Each step must wait for the previous one, so several vectors are interleaved to keep the CPU busy.
constexpr int kVectors = 4;
constexpr int64_t kTileLanes = kVectors * kVecSize;
static_assert(kTileLanes <= kMaxTileLanes);

// ---- tiles of lanes -------------------------------------------------------------------------------------------------

// Up to kTileLanes consecutive lanes. `neuron` and `row` identify the first one.
struct Tile {
    int64_t lane, count;
    int64_t neuron, row;
};

INLINE Tile make_tile(const LifShape& shape, int64_t lane, int64_t end) {
    return {lane, min(end - lane, kTileLanes), lane / shape.batch_size, lane % shape.batch_size};
}

// Calls visit(offset, neuron, row, count) for each run of lanes that share a neuron. `offset` is relative to the tile.
template <class Visit>
INLINE void for_each_run(const LifShape& shape, const Tile& tile, const Visit& visit) {
    int64_t neuron = tile.neuron;
    int64_t row = tile.row;
    for (int64_t offset = 0; offset < tile.count; row = 0, ++neuron) {
        const int64_t count = min(tile.count - offset, shape.batch_size - row);
        visit(offset, neuron, row, count);
        offset += count;
    }
}

// Returns whether the tile is full and all of its lanes belong to one neuron.
INLINE bool is_single_neuron(const LifShape& shape, const Tile& tile) {
    return tile.count == kTileLanes && tile.row + kTileLanes <= shape.batch_size;
}

// Copies a per-neuron parameter to each lane of the tile. Unused lanes get `padding`.
INLINE void broadcast_parameter(const LifShape& shape, const Tile& tile, const float* parameter, float padding,
                                Floats* out) {
    if (is_single_neuron(shape, tile)) {
        for (int i = 0; i < kVectors; ++i) out[i] = splat(parameter[tile.neuron]);
        return;
    }
    float lane[kTileLanes];
    for (int64_t l = tile.count; l < kTileLanes; ++l) lane[l] = padding;
    for_each_run(shape, tile, [&](int64_t offset, int64_t neuron, int64_t, int64_t count) {
        for (int64_t l = 0; l < count; ++l) lane[offset + l] = parameter[neuron];
    });
    std::memcpy(out, lane, sizeof lane);
}

// Adds each lane's value to its neuron's entry in `out`.
INLINE void reduce_to_neurons(const LifShape& shape, const Tile& tile, const Floats* values, double* out) {
    if (is_single_neuron(shape, tile)) {
        for (int i = 0; i < kVectors; ++i) out[tile.neuron] += reduce_sum(values[i]);
        return;
    }
    float lane[kTileLanes];
    std::memcpy(lane, values, sizeof lane);
    for_each_run(shape, tile, [&](int64_t offset, int64_t neuron, int64_t, int64_t count) {
        for (int64_t l = 0; l < count; ++l) out[neuron] += lane[offset + l];
    });
}

// Loads the tile's part of an array with one float per lane. Null `data` and unused lanes give zeros.
INLINE void load_lanes(const Tile& tile, const float* data, Floats* out) {
    if (data && tile.count == kTileLanes) {
        std::memcpy(out, data + tile.lane, kTileLanes * sizeof(float));
        return;
    }
    float lane[kTileLanes] = {};
    if (data) std::memcpy(lane, data + tile.lane, static_cast<size_t>(tile.count) * sizeof(float));
    std::memcpy(out, lane, sizeof lane);
}

INLINE void store_lanes(const Tile& tile, const Floats* values, float* data) {
    if (tile.count == kTileLanes)
        std::memcpy(data + tile.lane, values, kTileLanes * sizeof(float));
    else
        std::memcpy(data + tile.lane, values, static_cast<size_t>(tile.count) * sizeof(float));
}

// ---- addressing -----------------------------------------------------------------------------------------------------

// A vector is loaded from `parts` addresses. `parts` is 2 when one neuron's batch rows fill only half a vector.
constexpr int64_t kHalf = kVecSize / 2;

// A tile's values at all steps: the addresses of its vectors at step 0, and the stride between steps.
template <class Float, int parts>
struct TileView {
    Float* ptr[kVectors * parts];
    int64_t step;
};

template <int parts, class Float>
INLINE Floats read(const TileView<Float, parts>& steps, int i, int64_t t) {
    const int64_t offset = t * steps.step;
    return parts == 1 ? load(steps.ptr[i] + offset)
                      : load_halves(steps.ptr[2 * i] + offset, steps.ptr[2 * i + 1] + offset);
}

template <bool streaming, int parts>
INLINE void write(const TileView<float, parts>& steps, int i, int64_t t, Floats x) {
    const int64_t offset = t * steps.step;
    if (streaming)
        stream_store(steps.ptr[i] + offset, x);
    else if (parts == 1)
        store(steps.ptr[i] + offset, x);
    else
        store_halves(steps.ptr[2 * i] + offset, steps.ptr[2 * i + 1] + offset, x);
}

// Returns the number of addresses that each vector of the tile is loaded from. Returns 0 if a vector would need more
// than two addresses, in which case the tile is copied to scratch memory.
INLINE int count_parts(const LifShape& shape, const Tile& tile) {
    if (tile.count < kTileLanes) return 0;
    if (shape.num_steps == 1 || shape.batch_size % kVecSize == 0) return 1;
    return shape.batch_size % kHalf == 0 ? 2 : 0;
}

// Returns the offset of a neuron's batch row at step 0.
INLINE int64_t row_offset(const LifShape& shape, int64_t neuron, int64_t row) {
    return neuron * shape.num_steps * shape.batch_size + row;
}

template <int parts, class Float>
INLINE TileView<Float, parts> view_in_place(const LifShape& shape, const Tile& tile, Float* data) {
    TileView<Float, parts> steps{{}, shape.batch_size};
    if (shape.num_steps == 1 || is_single_neuron(shape, tile)) {
        Float* first = data + row_offset(shape, tile.neuron, tile.row);
        for (int i = 0; i < kVectors * parts; ++i) steps.ptr[i] = first + i * (kVecSize / parts);
        return steps;
    }
    for (int i = 0; i < kVectors * parts; ++i) {
        const int64_t lane = tile.lane + i * (kVecSize / parts);
        steps.ptr[i] = data + row_offset(shape, lane / shape.batch_size, lane % shape.batch_size);
    }
    return steps;
}

template <class Float>
INLINE TileView<Float, 1> view_scratch(Float* scratch) {
    TileView<Float, 1> steps{{}, kTileLanes};
    for (int i = 0; i < kVectors; ++i) steps.ptr[i] = scratch + i * kVecSize;
    return steps;
}

// Copies `count` lanes at every step. With a compile-time count, each copy is a single move.
template <int count>
INLINE void copy_run(const float* from, int64_t from_step, float* to, int64_t to_step, int64_t num_steps) {
    for (int64_t t = 0; t < num_steps; ++t) std::memcpy(to + t * to_step, from + t * from_step, count * sizeof(float));
}

static void copy_run_dynamic(int64_t count, const float* from, int64_t from_step, float* to, int64_t to_step,
                             int64_t num_steps) {
    switch (count) {
        case 1: return copy_run<1>(from, from_step, to, to_step, num_steps);
        case 2: return copy_run<2>(from, from_step, to, to_step, num_steps);
        case 4: return copy_run<4>(from, from_step, to, to_step, num_steps);
        case 8: return copy_run<8>(from, from_step, to, to_step, num_steps);
    }
    for (int64_t t = 0; t < num_steps; ++t)
        for (int64_t l = 0; l < count; ++l) to[t * to_step + l] = from[t * from_step + l];
}

// Copies the tile from `data` [N, L, B] to `scratch` [L, kTileLanes]. `scatter` copies it back.
static void gather(const LifShape& shape, const Tile& tile, const float* data, float* scratch) {
    const int64_t num_steps = shape.num_steps;
    if (tile.count < kTileLanes) std::memset(scratch, 0, static_cast<size_t>(num_steps * kTileLanes) * sizeof(float));
    for_each_run(shape, tile, [&](int64_t offset, int64_t neuron, int64_t row, int64_t count) {
        copy_run_dynamic(count, data + row_offset(shape, neuron, row), shape.batch_size, scratch + offset, kTileLanes,
                         num_steps);
    });
}

static void scatter(const LifShape& shape, const Tile& tile, const float* scratch, float* data) {
    for_each_run(shape, tile, [&](int64_t offset, int64_t neuron, int64_t row, int64_t count) {
        copy_run_dynamic(count, scratch + offset, kTileLanes, data + row_offset(shape, neuron, row), shape.batch_size,
                         shape.num_steps);
    });
}

// ---- forward --------------------------------------------------------------------------------------------------------

struct NeuronParams {
    Floats leak[kVectors], threshold[kVectors];
};

INLINE NeuronParams load_neurons(const LifShape& shape, const Tile& tile, const float* leak, const float* threshold) {
    NeuronParams neurons;
    broadcast_parameter(shape, tile, leak, 0.0f, neurons.leak);
    broadcast_parameter(shape, tile, threshold, 1.0f, neurons.threshold);
    return neurons;
}

template <Firing firing, bool streaming, int x_parts, int y_parts>
INLINE void forward_steps(const NeuronParams& neurons, EventScale scale, int64_t num_steps,
                          const TileView<const float, x_parts>& x, Floats* v, const TileView<float, y_parts>& y) {
    for (int64_t t = 0; t < num_steps; ++t)
        for (int i = 0; i < kVectors; ++i) {
            const Floats u = read(x, i, t) + neurons.leak[i] * v[i];
            write<streaming>(y, i, t, compute_event<firing>(u, neurons.threshold[i], scale));
            v[i] = zero_if_fired(u, u, neurons.threshold[i]);
        }
}

template <Firing firing, bool streaming>
static void forward(const LifForward& job, int64_t first, int64_t last, float* scratch) {
    const LifShape& shape = job.shape;
    const int64_t num_steps = shape.num_steps;
    const int64_t end = last * shape.batch_size;
    for (int64_t lane = first * shape.batch_size; lane < end; lane += kTileLanes) {
        const Tile tile = make_tile(shape, lane, end);
        const NeuronParams neurons = load_neurons(shape, tile, job.leak, job.threshold);
        Floats v[kVectors];
        load_lanes(tile, job.v0, v);
        const int parts = count_parts(shape, tile);
        if (parts == 1) {
            forward_steps<firing, streaming>(neurons, job.scale, num_steps, view_in_place<1>(shape, tile, job.x), v,
                                             view_in_place<1>(shape, tile, job.y));
        } else if (parts == 2) {
            forward_steps<firing, false>(neurons, job.scale, num_steps, view_in_place<2>(shape, tile, job.x), v,
                                         view_in_place<2>(shape, tile, job.y));
        } else {
            gather(shape, tile, job.x, scratch);
            forward_steps<firing, false>(neurons, job.scale, num_steps, view_scratch<const float>(scratch), v,
                                         view_scratch(scratch));
            scatter(shape, tile, scratch, job.y);
        }
        store_lanes(tile, v, job.v);
    }
}

void lif_forward_feature_major(const LifForward& job, int64_t first, int64_t last, float* scratch) {
    const bool streaming = should_stream(job.shape, job.shape.batch_size, job.y);
    const auto kernel = dispatch_firing(
        job, [&](auto firing) { return streaming ? forward<firing.value, true> : forward<firing.value, false>; });
    kernel(job, first, last, scratch);
}

// ---- backward -------------------------------------------------------------------------------------------------------

// Vectors that the backward pass processes together. With two, all loop state stays in registers.
constexpr int kPair = 2;
static_assert(kVectors % kPair == 0);

struct Sums {
    Floats leak[kVectors] = {}, threshold[kVectors] = {};
};

// Manual prefetching is needed, because more neurons are read in parallel than the hardware prefetcher can track.
constexpr int64_t kPrefetchDistance = 256;  // in floats

// Recomputes the potentials u[t] of two vectors, starting at vector `first`. The forward pass does not store them.
template <int parts>
INLINE void recompute(const NeuronParams& neurons, int first, int64_t num_steps, const TileView<const float, parts>& x,
                      const Floats* v0, float* potentials) {
    Floats v[kPair];
    for (int i = 0; i < kPair; ++i) v[i] = v0[first + i];
    for (int64_t t = 0; t < num_steps; ++t)
        for (int i = 0; i < kPair; ++i) {
            __builtin_prefetch(x.ptr[(first + i) * parts] + t * x.step + kPrefetchDistance);
            const Floats u = read(x, first + i, t) + neurons.leak[first + i] * v[i];
            store(potentials + (t * kPair + i) * kVecSize, u);
            v[i] = zero_if_fired(u, u, neurons.threshold[first + i]);
        }
}

// Backpropagates two vectors through time. `grad_v` holds the gradient of the final potential on entry, and the
// gradient of the initial potential on return. The local `leak` and `threshold` sum the gradients of these parameters.
template <Firing firing, bool streaming, int parts>
INLINE void backward_pair(const NeuronParams& neurons, int first, int64_t num_steps, const Surrogate& surrogate,
                          const float* potentials, const Floats* v0, const TileView<const float, parts>& grad_y,
                          const TileView<float, parts>& grad_x, Floats* grad_v, Sums& sums) {
    if (num_steps == 0) return;
    Floats grad[kPair], leak[kPair] = {}, threshold[kPair] = {};
    for (int i = 0; i < kPair; ++i) grad[i] = grad_v[first + i];
    const auto step = [&](int64_t t, auto last) {
        for (int i = 0; i < kPair; ++i) {
            __builtin_prefetch(grad_y.ptr[(first + i) * parts] + t * grad_y.step - kPrefetchDistance);
            backward_step<firing, last.value>(load(potentials + (t * kPair + i) * kVecSize), read(grad_y, first + i, t),
                                              neurons.leak[first + i], neurons.threshold[first + i], surrogate, grad[i],
                                              leak[i], threshold[i]);
            write<streaming>(grad_x, first + i, t, grad[i]);
        }
    };
    step(num_steps - 1, BoolTag<true>{});
    for (int64_t t = num_steps - 2; t >= 0; --t) step(t, BoolTag<false>{});
    for (int i = 0; i < kPair; ++i) {
        // u[0] = leak * v0 + x[0], which gives the gradient of v0 and one more term for the leak.
        grad_v[first + i] = neurons.leak[first + i] * grad[i];
        sums.leak[first + i] = leak[i] + grad[i] * v0[first + i];
        sums.threshold[first + i] = threshold[i];
    }
}

// Runs the backward pass of one tile.
template <Firing firing, bool streaming, int parts>
INLINE void backward_tile(const LifBackward& job, const Tile& tile, const TileView<const float, parts>& x,
                          const TileView<const float, parts>& grad_y, const TileView<float, parts>& grad_x,
                          float* potentials, double* grad_leak, double* grad_threshold) {
    const LifShape& shape = job.shape;
    const NeuronParams neurons = load_neurons(shape, tile, job.leak, job.threshold);
    const Surrogate surrogate = make_surrogate(job.surrogate_slope, job.scale);
    Floats v0[kVectors], grad_v[kVectors];
    Sums sums;
    load_lanes(tile, job.v0, v0);
    load_lanes(tile, job.grad_v, grad_v);
    for (int first = 0; first < kVectors; first += kPair) {
        recompute(neurons, first, shape.num_steps, x, v0, potentials);
        backward_pair<firing, streaming>(neurons, first, shape.num_steps, surrogate, potentials, v0, grad_y, grad_x,
                                         grad_v, sums);
    }
    if (job.grad_v0) store_lanes(tile, grad_v, job.grad_v0);
    reduce_to_neurons(shape, tile, sums.leak, grad_leak);
    reduce_to_neurons(shape, tile, sums.threshold, grad_threshold);
}

template <Firing firing, bool streaming>
static void backward(const LifBackward& job, int64_t first, int64_t last, float* scratch, double* grad_leak,
                     double* grad_threshold) {
    const LifShape& shape = job.shape;
    const int64_t end = last * shape.batch_size;
    const int64_t size = kTileLanes * shape.num_steps;
    float *const potentials = scratch, *const x = scratch + size, *const grad = scratch + 2 * size;
    for (int64_t lane = first * shape.batch_size; lane < end; lane += kTileLanes) {
        const Tile tile = make_tile(shape, lane, end);
        const int parts = count_parts(shape, tile);
        if (parts == 1) {
            backward_tile<firing, streaming>(
                job, tile, view_in_place<1>(shape, tile, job.x), view_in_place<1>(shape, tile, job.grad_y),
                view_in_place<1>(shape, tile, job.grad_x), potentials, grad_leak, grad_threshold);
        } else if (parts == 2) {
            backward_tile<firing, false>(
                job, tile, view_in_place<2>(shape, tile, job.x), view_in_place<2>(shape, tile, job.grad_y),
                view_in_place<2>(shape, tile, job.grad_x), potentials, grad_leak, grad_threshold);
        } else {
            gather(shape, tile, job.x, x);
            gather(shape, tile, job.grad_y, grad);
            backward_tile<firing, false>(job, tile, view_scratch<const float>(x), view_scratch<const float>(grad),
                                         view_scratch(grad), potentials, grad_leak, grad_threshold);
            scatter(shape, tile, grad, job.grad_x);
        }
    }
}

void lif_backward_feature_major(const LifBackward& job, int64_t first, int64_t last, float* scratch, double* grad_leak,
                                double* grad_threshold) {
    const bool streaming = should_stream(job.shape, job.shape.batch_size, job.grad_x);
    const auto kernel = dispatch_firing(
        job, [&](auto firing) { return streaming ? backward<firing.value, true> : backward<firing.value, false>; });
    kernel(job, first, last, scratch, grad_leak, grad_threshold);
}

}  // namespace spikemesh::ISA
