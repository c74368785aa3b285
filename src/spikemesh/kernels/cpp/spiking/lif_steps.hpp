// Single steps of leaky integrate-and-fire (LIF) neurons on one SIMD vector, shared by the kernels for both memory
// layouts (see lif.hpp). `u` is the membrane potential before the reset.
#pragma once
#include "lif.hpp"
#include "vectors.hpp"

namespace spikemesh::ISA {

// How a neuron fires: never, at most once per step, or once per multiple of the threshold.
enum class Firing { never, once, bursts };
constexpr int kMaxBurst = 3;

template <Firing firing>
struct FiringTag {
    static constexpr Firing value = firing;
};

// Returns choose(tag), where the tag gives the job's firing mode as a compile-time constant.
template <class Job, class Choose>
INLINE auto dispatch_firing(const Job& job, const Choose& choose) {
    return !job.threshold ? choose(FiringTag<Firing::never>{}) : job.bursts ? choose(FiringTag<Firing::bursts>{}) : choose(FiringTag<Firing::once>{});
}

template <Firing firing>
INLINE Floats count_spikes(Floats u, Floats threshold) {
    Floats spikes = u >= threshold ? splat(1.0f) : Floats{};
    if (firing == Firing::bursts)
        for (int k = 2; k <= kMaxBurst; ++k) spikes += u >= splat(static_cast<float>(k)) * threshold ? splat(1.0f) : Floats{};
    return spikes;
}

// Passes a compile-time bool to a generic lambda.
template <bool flag>
struct BoolTag {
    static constexpr bool value = flag;
};

// Returns x, with zeros in the lanes that fired.
template <Firing firing>
INLINE Floats zero_if_fired(Floats x, Floats u, Floats threshold) {
    return firing != Firing::never ? u >= threshold ? Floats{} : x : x;
}

INLINE Floats max(Floats a, Floats b) { return a > b ? a : b; }

// Returns the argument of the surrogate gradient, normally u - threshold. For bursts, it returns the distance of u from
// the interval [threshold, 3.5 * threshold]. The gradient is thus constant over the range in which the spike count
// grows.
template <Firing firing>
INLINE Floats distance_to_threshold(Floats u, Floats threshold) {
    if (firing != Firing::bursts) return u - threshold;
    return max(max(threshold - u, u - (kMaxBurst + 0.5f) * threshold), Floats{});
}

// The arctangent surrogate gradient. With a = surrogate_slope and d = u - threshold:
//
//     ds/du = (a / 2) / (1 + (pi / 2 * a * d)**2) = 1 / (floor + (slope * d)**2)
struct Surrogate {
    Floats slope, floor;
};

INLINE Surrogate make_surrogate(float surrogate_slope) {
    return {splat(3.14159265358979323846f * __builtin_sqrtf(surrogate_slope / 2)), splat(2 / surrogate_slope)};
}

// Backpropagates through one token.
//
// `grad_y` is the gradient of the spikes, or of u for neurons that never fire. On entry, `grad` is the gradient of the
// next token's input current. For the `last` token, it is the gradient of the final potential instead. On return,
// `grad` is the gradient of this token's input current. `sum_leak` and `sum_threshold` accumulate the parameter
// gradients.
template <Firing firing, bool last>
INLINE void backward_step(Floats u, Floats grad_y, Floats leak, Floats threshold, const Surrogate& surrogate,
                          Floats& grad, Floats& sum_leak, Floats& sum_threshold) {
    if (firing != Firing::never) {
        const Floats distance = distance_to_threshold<firing>(u, threshold) * surrogate.slope;
        grad_y = fast_divide(grad_y, distance * distance + surrogate.floor);
        sum_threshold -= firing == Firing::bursts ? grad_y * max(count_spikes<firing>(u, threshold), splat(1.0f)) : grad_y;
    }
    const Floats carried = zero_if_fired<firing>(grad, u, threshold);
    if (!last) sum_leak += carried * u;
    grad = last ? grad_y + carried : grad_y + leak * carried;
}

// Returns whether to write `out` with non-temporal stores. That pays off only if the output is larger than the cache
// and each run of `run_length` floats covers whole cache lines. Streaming half a line is slower than a normal store.
INLINE bool should_stream(const LifShape& shape, int64_t run_length, const float* out) {
    constexpr int64_t line = 64, min_bytes = 32 << 20;  // bytes
    const int64_t size = shape.num_steps * shape.batch_size * shape.num_neurons * static_cast<int64_t>(sizeof(float));
    return reinterpret_cast<uintptr_t>(out) % line == 0 && run_length % (line / static_cast<int64_t>(sizeof(float))) == 0 && size >= min_bytes;
}

}  // namespace spikemesh::ISA
