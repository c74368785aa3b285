// Training kernels of leaky integrate-and-fire (LIF) neurons, for arrays stored as [L steps, B batch rows, N neurons].
// Start with `forward` and `backward`. Their `job` holds the arrays (see lif.hpp), and [first, last) are lanes.
//
// At each step, the potential becomes u = leak * v + x. If u reaches the threshold, the neuron sends an event y and v
// resets to 0. Otherwise v = u. The backward pass first recomputes u, and then walks back through the steps.
//
// The index of a lane (see lif.hpp) is row * N + neuron. Steps depend on each other, so a SIMD vector (Floats) holds
// kVecSize lanes. The kernels take one *block* of 256 consecutive lanes through all steps, so that its state stays in
// L1 cache.
//
// With `streaming`, outputs that are larger than the cache bypass it. `firing` selects binary or graded events at
// compile time.
//
// The file is compiled once per instruction set. Like torch, it uses fused multiply-add where the CPU has it. Rounding
// like torch matters, because the last bit of a potential can decide whether a neuron fires.
#include "lif.hpp"
#include "lif_steps.hpp"

namespace spikemesh::ISA {

// Scratch memory of one block of lanes. `steps` [L, lanes] holds u, which the backward pass overwrites with grad_x.
// Every other array has one float per lane. `v` and `grad` carry the potential and grad_x from one step to the next.
struct Block {
    float *leak, *threshold, *v, *grad, *grad_leak, *grad_threshold, *zeros, *steps;

    INLINE_MEMBER explicit Block(float* scratch)
        : leak(scratch),
          threshold(leak + kBlockLanes),
          v(threshold + kBlockLanes),
          grad(v + kBlockLanes),
          grad_leak(grad + kBlockLanes),
          grad_threshold(grad_leak + kBlockLanes),
          zeros(grad_threshold + kBlockLanes),
          steps(zeros + kBlockLanes) {
        std::memset(zeros, 0, kBlockLanes * sizeof(float));
    }

    // Returns the block's slice of an optional array, or a shared array of zeros if `data` is null. Clearing a buffer
    // for each block instead would cost 10% of the run time.
    INLINE_MEMBER const float* or_zeros(const float* data, int64_t lane) const { return data ? data + lane : zeros; }
};

// Calls visit(offset, neuron, count) for each run of lanes that map to consecutive neurons. `offset` is relative to the
// block.
template <class Visit>
INLINE void for_each_run(int64_t num_neurons, int64_t lane, int64_t num_lanes, const Visit& visit) {
    for (int64_t offset = 0, neuron = lane % num_neurons; offset < num_lanes; neuron = 0) {
        const int64_t count = min(num_neurons - neuron, num_lanes - offset);
        visit(offset, neuron, count);
        offset += count;
    }
}

INLINE void copy(const float* from, int64_t count, float* to) {
    std::memcpy(to, from, static_cast<size_t>(count) * sizeof(float));
}

template <class Job>
INLINE void load_neurons(const Job& job, int64_t lane, int64_t num_lanes, const Block& block) {
    for_each_run(job.shape.num_neurons, lane, num_lanes, [&](int64_t offset, int64_t neuron, int64_t count) {
        copy(job.leak + neuron, count, block.leak + offset);
        copy(job.threshold + neuron, count, block.threshold + offset);
    });
}

// Passes a compile-time int to a generic lambda.
template <int number>
struct IntTag {
    static constexpr int value = number;
};

// Calls visit(first lane, number of vectors, lanes per vector). Two vectors are interleaved where possible, to hide
// latency.
template <class Visit>
INLINE void for_each_vector(int64_t num_lanes, const Visit& visit) {
    int64_t offset = 0;
    for (; offset + 2 * kVecSize <= num_lanes; offset += 2 * kVecSize) visit(offset, IntTag<2>{}, int64_t{kVecSize});
    for (; offset < num_lanes; offset += kVecSize)
        visit(offset, IntTag<1>{}, min(num_lanes - offset, int64_t{kVecSize}));
}

// Calls visit(steps done, steps in this group) for groups of up to four steps. Within a group, the state of a vector
// stays in registers.
template <class Visit>
INLINE void for_each_step_group(int64_t num_steps, const Visit& visit) {
    int64_t done = 0;
    for (; done + 4 <= num_steps; done += 4) visit(done, IntTag<4>{});
    if (num_steps & 2) {
        visit(done, IntTag<2>{});
        done += 2;
    }
    if (num_steps & 1) visit(done, IntTag<1>{});
}

// Prefetches data for later, a few cache lines for each vector processed now. It fetches all lanes of one time step
// before it moves to the next step, because memory delivers a few long runs much faster than many scattered lines.
struct Prefetcher {
    const float* address;
    int64_t step, offset = 0;  // in floats: the stride between steps, and the position within the current step

    // Prefetches as many cache lines as `vectors` vectors occupy over `steps` steps.
    template <int vectors, int steps>
    INLINE_MEMBER void fetch() {
        constexpr int line = 64 / sizeof(float);
        constexpr int num_lines = (vectors * kVecSize * steps + line - 1) / line;
        for (int i = 0; i < num_lines; ++i) {
            __builtin_prefetch(address + offset);
            offset += line;
            if (steps > 1 && offset == kBlockLanes) {
                offset = 0;
                address += step;
            }
        }
    }
};

// ---- a group of steps -----------------------------------------------------------------------------------------------

// Stores `count` floats. With `streaming`, it bypasses the cache and `count` must be a whole vector.
template <bool streaming>
INLINE void write(float* data, Floats x, int64_t count) {
    streaming ? stream_store(data, x) : store_partial(data, x, count);
}

enum class Output { potentials, events };

// Advances the lanes from the potentials `v0` through `count` steps and writes potentials or events to `out`. The
// strides between steps are `step` for x and `out_step` for `out`.
template <Firing firing, Output output, bool streaming, int count>
INLINE void forward_steps(const Block& block, EventScale scale, int64_t num_lanes, const float* v0, const float* x,
                          int64_t step, float* out, int64_t out_step, Prefetcher prefetcher) {
    for_each_vector(num_lanes, [&](int64_t offset, auto vectors, int64_t lanes) {
        Floats leak[vectors.value], threshold[vectors.value], v[vectors.value];
        for (int i = 0; i < vectors.value; ++i) {
            const int64_t lane = offset + i * kVecSize;
            leak[i] = load(block.leak + lane);
            threshold[i] = load(block.threshold + lane);
            v[i] = load_partial(v0 + lane, lanes);
        }
        for (int t = 0; t < count; ++t)
            for (int i = 0; i < vectors.value; ++i) {
                const int64_t lane = offset + i * kVecSize;
                const Floats u = load_partial(x + t * step + lane, lanes) + leak[i] * v[i];
                write<streaming>(out + t * out_step + lane,
                                 output == Output::events ? compute_event<firing>(u, threshold[i], scale) : u, lanes);
                v[i] = zero_if_fired(u, u, threshold[i]);
            }
        for (int i = 0; i < vectors.value; ++i) store(block.v + offset + i * kVecSize, v[i]);
        prefetcher.fetch<vectors.value, count>();
    });
}

// Backpropagates through `count` steps. `last` is true if they include the final token. `grad_next` is the gradient
// from the following step. `buffer` holds the potentials on entry and the gradients of the currents on return.
template <Firing firing, bool last, int count>
INLINE void backward_steps(const Block& block, int64_t num_lanes, const Surrogate& surrogate, const float* grad_next,
                           const float* grad_y, int64_t step, float* buffer, Prefetcher prefetcher) {
    for_each_vector(num_lanes, [&](int64_t offset, auto vectors, int64_t lanes) {
        Floats leak[vectors.value], threshold[vectors.value], grad[vectors.value];
        Floats grad_leak[vectors.value] = {}, grad_threshold[vectors.value] = {};
        for (int i = 0; i < vectors.value; ++i) {
            const int64_t lane = offset + i * kVecSize;
            leak[i] = load(block.leak + lane);
            threshold[i] = load(block.threshold + lane);
            grad[i] = load_partial(grad_next + lane, lanes);
            if (!last) {
                grad_leak[i] = load(block.grad_leak + lane);
                grad_threshold[i] = load(block.grad_threshold + lane);
            }
        }
        for (int t = count - 1; t >= 0; --t)
            for (int i = 0; i < vectors.value; ++i) {
                const int64_t lane = offset + i * kVecSize;
                const Floats u = load(buffer + t * kBlockLanes + lane);
                const Floats grad_out = load_partial(grad_y + t * step + lane, lanes);
                if (last && t == count - 1)
                    backward_step<firing, true>(u, grad_out, leak[i], threshold[i], surrogate, grad[i], grad_leak[i],
                                                grad_threshold[i]);
                else
                    backward_step<firing, false>(u, grad_out, leak[i], threshold[i], surrogate, grad[i], grad_leak[i],
                                                 grad_threshold[i]);
                store(buffer + t * kBlockLanes + lane, grad[i]);
            }
        for (int i = 0; i < vectors.value; ++i) {
            const int64_t lane = offset + i * kVecSize;
            store(block.grad + lane, grad[i]);
            store(block.grad_leak + lane, grad_leak[i]);
            store(block.grad_threshold + lane, grad_threshold[i]);
        }
        prefetcher.fetch<vectors.value, count>();
    });
}

template <bool streaming>
INLINE void write_step(const float* values, int64_t num_lanes, float* out) {
    for_each_vector(num_lanes, [&](int64_t offset, auto vectors, int64_t lanes) {
        for (int i = 0; i < vectors.value; ++i)
            write<streaming>(out + offset + i * kVecSize, load(values + offset + i * kVecSize), lanes);
    });
}

// ---- forward and backward -------------------------------------------------------------------------------------------

template <Firing firing, bool streaming>
static void forward(const LifForward& job, int64_t first, int64_t last, float* scratch) {
    const int64_t num_steps = job.shape.num_steps;
    const int64_t step = job.shape.batch_size * job.shape.num_neurons;
    const Block block(scratch);
    for (int64_t lane = first; lane < last; lane += kBlockLanes) {
        const int64_t num_lanes = min(kBlockLanes, last - lane);
        load_neurons(job, lane, num_lanes, block);
        const float* v = block.or_zeros(job.v0, lane);
        for (int64_t t = 0; t < num_steps; ++t, v = block.v) {
            const float* x = job.x + t * step + lane;
            forward_steps<firing, Output::events, streaming, 1>(block, job.scale, num_lanes, v, x, step,
                                                                job.y + t * step + lane, step, {x + kBlockLanes, step});
        }
        copy(v, num_lanes, job.v + lane);
    }
}

template <Firing firing, bool streaming>
static void backward(const LifBackward& job, int64_t first, int64_t last, float* scratch, double* grad_leak,
                     double* grad_threshold) {
    const int64_t num_steps = job.shape.num_steps;
    const int64_t step = job.shape.batch_size * job.shape.num_neurons;
    const Surrogate surrogate = make_surrogate(job.surrogate_slope, job.scale);
    const Block block(scratch);
    for (int64_t lane = first; lane < last; lane += kBlockLanes) {
        const int64_t num_lanes = min(kBlockLanes, last - lane);
        load_neurons(job, lane, num_lanes, block);
        // Recompute the potentials, which the forward pass does not store. Meanwhile, prefetch grad_y. The second loop
        // then prefetches the currents of the next block.
        for_each_step_group(num_steps, [&](int64_t t, auto count) {
            const float *v0 = t == 0 ? block.or_zeros(job.v0, lane) : block.v, *x = job.x + t * step + lane;
            forward_steps<firing, Output::potentials, false, count.value>(block, job.scale, num_lanes, v0, x, step,
                                                                          block.steps + t * kBlockLanes, kBlockLanes,
                                                                          {job.grad_y + t * step + lane, step});
        });
        for_each_step_group(num_steps, [&](int64_t done, auto count) {
            const int64_t t = num_steps - done - count.value;
            const float* grad_y = job.grad_y + t * step + lane;
            float* buffer = block.steps + t * kBlockLanes;
            const Prefetcher prefetcher{job.x + t * step + lane + kBlockLanes, step};
            if (done == 0)
                backward_steps<firing, true, count.value>(block, num_lanes, surrogate, block.or_zeros(job.grad_v, lane),
                                                          grad_y, step, buffer, prefetcher);
            else
                backward_steps<firing, false, count.value>(block, num_lanes, surrogate, block.grad, grad_y, step,
                                                           buffer, prefetcher);
            for (int k = 0; k < count.value; ++k)
                write_step<streaming>(buffer + k * kBlockLanes, num_lanes, job.grad_x + (t + k) * step + lane);
        });
        if (num_steps == 0) {
            if (job.grad_v0) copy(block.or_zeros(job.grad_v, lane), num_lanes, job.grad_v0 + lane);
            continue;
        }
        // u[0] = leak * v0 + x[0], which gives one more term for the leak, and the gradient of v0.
        if (job.v0)
            for (int64_t offset = 0; offset < num_lanes; ++offset)
                block.grad_leak[offset] += block.grad[offset] * job.v0[lane + offset];
        if (job.grad_v0)
            for (int64_t offset = 0; offset < num_lanes; ++offset)
                job.grad_v0[lane + offset] = block.grad[offset] * block.leak[offset];
        for_each_run(job.shape.num_neurons, lane, num_lanes, [&](int64_t offset, int64_t neuron, int64_t count) {
            for (int64_t l = 0; l < count; ++l) grad_leak[neuron + l] += block.grad_leak[offset + l];
            for (int64_t l = 0; l < count; ++l) grad_threshold[neuron + l] += block.grad_threshold[offset + l];
        });
    }
}

void lif_forward_time_major(const LifForward& job, int64_t first, int64_t last, float* scratch) {
    const bool streaming = should_stream(job.shape, job.shape.num_neurons, job.y);
    const auto kernel = dispatch_firing(
        job, [&](auto firing) { return streaming ? forward<firing.value, true> : forward<firing.value, false>; });
    kernel(job, first, last, scratch);
}

void lif_backward_time_major(const LifBackward& job, int64_t first, int64_t last, float* scratch, double* grad_leak,
                             double* grad_threshold) {
    const bool streaming = should_stream(job.shape, job.shape.num_neurons, job.grad_x);
    const auto kernel = dispatch_firing(
        job, [&](auto firing) { return streaming ? backward<firing.value, true> : backward<firing.value, false>; });
    kernel(job, first, last, scratch, grad_leak, grad_threshold);
}

}  // namespace spikemesh::ISA
