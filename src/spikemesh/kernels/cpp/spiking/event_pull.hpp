// Pull mode of event-driven inference, which advances 32 sequences (*lanes*) by one token. Each neuron gathers the
// input from its incoming synapses (stored weights) for all lanes at once.
//
// A *population* is a layer of neurons, and a *projection* is a sparse weight matrix that reads one or more
// populations. A neuron's spikes are stored as a 32-bit word with one bit per lane. Neurons with `bursts` emit up to
// three spikes, and use a second word for the high bit of the count. events.hpp describes the data structures.
//
// Shapes: D residual stream width, H heads of the fast-weight memory (see fast_weights.hpp).
#pragma once
#include <cstring>

#include "event_common.hpp"

namespace spikemesh::ISA {
namespace {

constexpr int kParts = kLanes / kVecSize;

template <class Sum>
struct VectorFor;
template <>
struct VectorFor<float> {
    using Type = Floats;
};
template <>
struct VectorFor<int32_t> {
    using Type = Ints;
};

// One value for each of the 32 lanes.
template <class Sum>
struct Lanes {
    typename VectorFor<Sum>::Type part[kParts]{};
};

// add_where adds `weight` to the sums of the lanes whose bit is set.
#if defined(__AVX512F__)
// The word is loaded straight into a mask register and shifted there.
INLINE void add_where(const uint32_t* lanes, float weight, Lanes<float>& sums) {
    const __m512 w = _mm512_set1_ps(weight);
    const __mmask32 where = _load_mask32(const_cast<__mmask32*>(lanes));
    sums.part[0] = (Floats)_mm512_mask_add_ps((__m512)sums.part[0], static_cast<__mmask16>(where), (__m512)sums.part[0], w);
    const auto upper_half = static_cast<__mmask16>(_kshiftri_mask32(where, 16));
    sums.part[1] = (Floats)_mm512_mask_add_ps((__m512)sums.part[1], upper_half, (__m512)sums.part[1], w);
}
INLINE void add_where(const uint32_t* lanes, int32_t weight, Lanes<int32_t>& sums) {
    const __m512i w = _mm512_set1_epi32(weight);
    const __mmask32 where = _load_mask32(const_cast<__mmask32*>(lanes));
    sums.part[0] = (Ints)_mm512_mask_add_epi32((__m512i)sums.part[0], static_cast<__mmask16>(where), (__m512i)sums.part[0], w);
    const auto upper_half = static_cast<__mmask16>(_kshiftri_mask32(where, 16));
    sums.part[1] = (Ints)_mm512_mask_add_epi32((__m512i)sums.part[1], upper_half, (__m512i)sums.part[1], w);
}
#else
// Expands the bits for the `part`-th vector of lanes to masks: all ones where the bit is set, and zero elsewhere.
INLINE Ints expand_mask(uint32_t word, int part) {
    const Ints all = Ints{} + static_cast<int32_t>(word);
#if defined(__AVX2__)
    const Ints up = Ints{31, 30, 29, 28, 27, 26, 25, 24} - part * kVecSize;
    return (Ints)_mm256_srai_epi32(_mm256_sllv_epi32((__m256i)all, (__m256i)up), 31);
#else
    const int first = part * kVecSize;
    const Ints bits = {1 << first, 1 << (first + 1), 1 << (first + 2), static_cast<int32_t>(1u << (first + 3))};
    return (all & bits) == bits;
#endif
}
INLINE void add_where(const uint32_t* lanes, float weight, Lanes<float>& sums) {
    const Ints w = (Ints)(Floats{} + weight);
    for (int p = 0; p < kParts; ++p) sums.part[p] += (Floats)(expand_mask(*lanes, p) & w);
}
INLINE void add_where(const uint32_t* lanes, int32_t weight, Lanes<int32_t>& sums) {
    for (int p = 0; p < kParts; ++p) sums.part[p] += expand_mask(*lanes, p) & weight;
}
#endif

INLINE Lanes<float> currents(const Lanes<float>& sums, const float*, int) { return sums; }
INLINE Lanes<float> currents(const Lanes<int32_t>& sums, const float* scale, int n) {
    Lanes<float> x;
    for (int p = 0; p < kParts; ++p) x.part[p] = scale[n] * __builtin_convertvector(sums.part[p], Floats);
    return x;
}

// Number of vectors that `load` and `store` copy per memcpy. With AVX-512, the 32 lanes are two vectors. GCC keeps
// these in registers only if they are copied separately, which saves 8% of the step time. With AVX2, the lanes are four
// vectors. Copying four separately ties up too many registers and takes 20% longer, so they are copied together.
constexpr int kPiece = kParts == 2 ? 1 : kParts;

template <class Sum>
INLINE Lanes<Sum> load(const Sum* data) {
    Lanes<Sum> lanes;
    for (int p = 0; p < kParts; p += kPiece) std::memcpy(&lanes.part[p], data + p * kVecSize, kPiece * sizeof lanes.part[p]);
    return lanes;
}
template <class Sum>
INLINE void store(Sum* data, const Lanes<Sum>& lanes) {
    for (int p = 0; p < kParts; p += kPiece) std::memcpy(data + p * kVecSize, &lanes.part[p], kPiece * sizeof lanes.part[p]);
}

INLINE Floats integrate(float leak, Floats v, Floats x) {
#if defined(__AVX512F__)
    return (Floats)_mm512_fmadd_ps(_mm512_set1_ps(leak), (__m512)v, (__m512)x);
#elif defined(__AVX2__)
    return (Floats)_mm256_fmadd_ps(_mm256_set1_ps(leak), (__m256)v, (__m256)x);
#else
    Floats u;
    for (int l = 0; l < kVecSize; ++l) u[l] = __builtin_fmaf(leak, v[l], x[l]);
    return u;
#endif
}

INLINE uint32_t to_bitmask(Ints hit) {
#if defined(__AVX512F__)
    return _mm512_test_epi32_mask((__m512i)hit, (__m512i)hit);
#elif defined(__AVX2__)
    return static_cast<uint32_t>(_mm256_movemask_ps((__m256)hit));
#elif defined(__SSE2__)
    return static_cast<uint32_t>(_mm_movemask_ps((__m128)hit));
#else
    uint32_t word = 0;
    for (int l = 0; l < kVecSize; ++l) word |= static_cast<uint32_t>(hit[l] & (1 << l));
    return word;
#endif
}

// Updates neuron n in all lanes. Writes its spikes to `words` (see words_per_neuron) and its potentials after the reset
// to v [32].
template <bool bursts>
INLINE void fire(const EventPopulation& p, int n, const Lanes<float>& x, float* v, uint32_t* words) {
    Lanes<float> u = load(v);
    uint32_t ones = 0, twos = 0;
    for (int i = 0; i < kParts; ++i) {
        u.part[i] = integrate(p.leak[n], u.part[i], x.part[i]);
        const Ints spikes = u.part[i] >= p.threshold[n];
        if (bursts) {
            const Ints twice = u.part[i] >= 2 * p.threshold[n], thrice = u.part[i] >= 3 * p.threshold[n];
            ones |= to_bitmask(spikes ^ twice ^ thrice) << i * kVecSize;
            twos |= to_bitmask(twice) << i * kVecSize;
        } else {
            ones |= to_bitmask(spikes) << i * kVecSize;
        }
        u.part[i] = (Floats)((Ints)u.part[i] & ~spikes);
    }
    store(v, u);
    words[0] = ones;
    if (bursts) words[1] = twos;
}

// Calls body(fire), where fire(n, x) updates neuron n of the population. Checking `bursts` once here instead of once
// per neuron saves 2% of the step time.
template <class Body>
INLINE void with_fire_function(const EventPopulation& p, float* potentials, uint32_t* spikes, const Body& body) {
    const auto once = [=, &p](int n, const Lanes<float>& x) { fire<false>(p, n, x, potentials + n * kLanes, spikes + n); };
    const auto burst = [=, &p](int n, const Lanes<float>& x) { fire<true>(p, n, x, potentials + n * kLanes, spikes + 2 * n); };
    p.bursts ? body(burst) : body(once);
}

// Adds synapse j + k to the sums. j must be even.
template <WeightDType dtype, bool bursts>
INLINE void add_synapse(const SynapseLists& synapses, const uint32_t* spikes, uint32_t j, uint32_t k,
                        Lanes<typename WeightTraits<dtype>::Sum>& sums) {
    const auto weight = WeightTraits<dtype>::at(synapses.weights, j, k);
    if (bursts) {
        const uint32_t* words = spikes + 2 * synapses.indices[j + k];
        Lanes<typename WeightTraits<dtype>::Sum> burst;
        add_where(words, weight, burst);
        add_where(words + 1, weight + weight, burst);
        for (int p = 0; p < kParts; ++p) sums.part[p] += burst.part[p];
    } else {
        add_where(spikes + synapses.indices[j + k], weight, sums);
    }
}

// For each target neuron n, starts from init(n), adds the weights of the synapses that carry a spike, and calls
// consume(n, sums). Each addition must wait for the previous one, so two neurons are interleaved to keep the CPU busy.
template <WeightDType dtype, bool bursts, class Init, class Consume>
INLINE void pull(const SynapseLists& synapses, const uint32_t* spikes, Init init, Consume consume) {
    using Sums = Lanes<typename WeightTraits<dtype>::Sum>;
    int n = 0;
    for (; n + 1 < synapses.num_lists; n += 2) {
        const uint32_t start = synapses.starts[n], middle = synapses.starts[n + 1], stop = synapses.starts[n + 2];
        const uint32_t common_length = middle - start < stop - middle ? middle - start : stop - middle;
        Sums first = init(n), second = init(n + 1);
        uint32_t j = 0;
        for (; j + 8 <= common_length; j += 8) {
            // Prefetch the synapses of the next two neurons, at the pace at which the current ones are read.
            __builtin_prefetch(synapses.indices + stop + 2 * j);
            __builtin_prefetch(address<dtype>(synapses.weights, stop + 2 * j));
#pragma GCC unroll 8
            for (uint32_t k = 0; k < 8; ++k) {
                add_synapse<dtype, bursts>(synapses, spikes, start + j, k, first);
                add_synapse<dtype, bursts>(synapses, spikes, middle + j, k, second);
            }
        }
        for (uint32_t k = j; k < middle - start; ++k) add_synapse<dtype, bursts>(synapses, spikes, start, k, first);
        for (uint32_t k = j; k < stop - middle; ++k) add_synapse<dtype, bursts>(synapses, spikes, middle, k, second);
        consume(n, first);
        consume(n + 1, second);
    }
    for (; n < synapses.num_lists; ++n) {
        Sums sums = init(n);
        const uint32_t start = synapses.starts[n], stop = synapses.starts[n + 1];
        for (uint32_t k = 0; k < stop - start; ++k) add_synapse<dtype, bursts>(synapses, spikes, start, k, sums);
        consume(n, sums);
    }
}

// Scratch buffers shared by all populations during a step. Each covers 32 lanes.
template <WeightDType dtype>
struct PullBuffers {
    float* u;  // the residual stream, [D, 32]
    typename WeightTraits<dtype>::Sum* partials;
    uint32_t* spikes;  // two words per neuron
    uint32_t* delayed;
    float* head_io;  // inputs of the fast-weight heads, followed by their outputs
};

// Passes the currents x [97 * H, 32] through the population's fast-weight heads, one active lane at a time, and then
// updates the population's neurons.
static void fire_from_heads(const EventNetwork& net, const EventPopulation& target, const EventState& state,
                            const float* x, float* y, uint32_t* spikes) {
    std::memset(y, 0, static_cast<size_t>(target.size) * kLanes * sizeof(float));
    for (int lane = 0; lane < kLanes; ++lane)
        for (int head = 0; head < target.size / kHeadDim && state.active_lanes >> lane & 1; ++head) {
            float in[kHeadInputs], out[kHeadDim];
            for (int i = 0; i < kHeadInputs; ++i) in[i] = x[(head * kHeadInputs + i) * kLanes + lane];
            step_head(net, target, state, lane, head, in, out);
            for (int i = 0; i < kHeadDim; ++i) y[(head * kHeadDim + i) * kLanes + lane] = out[i];
        }
    with_fire_function(target, state.potentials + target.first_neuron * kLanes, spikes, [&](const auto& fire) {
        for (int n = 0; n < target.size; ++n) fire(n, load(y + n * kLanes));
    });
}

// Counts the spikes of population i and propagates them through all of its projections.
template <WeightDType dtype, bool bursts>
static void pull_from(const EventNetwork& net, const EventState& state, int i, const PullBuffers<dtype>& buffers) {
    using Sum = typename WeightTraits<dtype>::Sum;
    using Sums = Lanes<Sum>;
    constexpr int words = bursts ? 2 : 1;
    const EventPopulation& p = net.populations[i];
    const uint32_t* fired = buffers.spikes + 2 * p.first_neuron;
    float* u = buffers.u;
    int64_t count = 0;
    for (int n = 0; n < p.size * words; ++n) count += int64_t{__builtin_popcount(fired[n] & state.active_lanes)} << n % words;
    state.spike_counts[i] += count;
    const uint32_t* arriving = fired;
    if (p.num_axon_delays > 1) {
        std::memcpy(delayed_spikes(p, state, 0, words), fired, p.size * words * sizeof(uint32_t));
        for (int k = 0; k < p.num_axon_delays; ++k) {
            const int start = delay_start(p, k) * words, stop = delay_start(p, k + 1) * words;
            std::memcpy(buffers.delayed + start, delayed_spikes(p, state, k, words) + start, (stop - start) * sizeof(uint32_t));
        }
        arriving = buffers.delayed;
    }
    SynapseLists synapses = p.synapses;
    for (int j = 0; j < p.num_projections; ++j) {
        const EventProjection& projection = net.projections[p.projections[j]];
        synapses.num_lists = projection.size;
        Sum* partial = buffers.partials + projection.partial_offset * kLanes;
        const auto init = [&](int n) { return i == projection.first ? Sums{} : load(partial + n * kLanes); };
        if (i != projection.last) {
            pull<dtype, bursts>(synapses, arriving, init, [&](int n, const Sums& sums) { store(partial + n * kLanes, sums); });
        } else if (projection.target == kToStream) {
            pull<dtype, bursts>(synapses, arriving, init, [&](int n, const Sums& sums) {
                const Lanes<float> x = currents(sums, projection.scale, n);
                Lanes<float> sum = load(u + n * kLanes);
                for (int part = 0; part < kParts; ++part) sum.part[part] += x.part[part];
                store(u + n * kLanes, sum);
            });
        } else if (projection.target == kToReadout) {
            float* y = state.potentials + net.num_neurons * kLanes;
            pull<dtype, bursts>(synapses, arriving, init, [&](int n, const Sums& sums) {
                const Lanes<float> x = currents(sums, projection.scale, n);
                Lanes<float> next = load(y + n * kLanes);
                for (int part = 0; part < kParts; ++part) next.part[part] = integrate(net.readout_leak[n], next.part[part], x.part[part]);
                store(y + n * kLanes, next);
                for (int l = 0; l < kLanes; ++l) state.logits[l * kVocab + n] = y[n * kLanes + l] + net.bias[n];
            });
        } else {
            const EventPopulation& target = net.populations[projection.target];
            uint32_t* spikes = buffers.spikes + 2 * target.first_neuron;
            if (target.fast_weights) {
                float* x = buffers.head_io;
                pull<dtype, bursts>(synapses, arriving, init,
                                    [&](int n, const Sums& sums) { store(x + n * kLanes, currents(sums, projection.scale, n)); });
                fire_from_heads(net, target, state, x, x + projection.size * kLanes, spikes);
                synapses.starts += projection.size;
                continue;
            }
            with_fire_function(target, state.potentials + target.first_neuron * kLanes, spikes, [&](const auto& fire) {
                pull<dtype, bursts>(synapses, arriving, init, [&](int n, const Sums& sums) { fire(n, currents(sums, projection.scale, n)); });
            });
        }
        synapses.starts += projection.size;
    }
}

template <WeightDType dtype>
static void step_pull(const EventNetwork& net, const EventState& state) {
    uint8_t* scratch = state.scratch;
    PullBuffers<dtype> buffers;
    buffers.u = take_scratch<float>(scratch, static_cast<int64_t>(net.width) * kLanes);
    buffers.partials = take_scratch<typename WeightTraits<dtype>::Sum>(scratch, net.num_partials * kLanes);
    buffers.spikes = take_scratch<uint32_t>(scratch, 2 * net.num_neurons);
    buffers.delayed = take_scratch<uint32_t>(scratch, 2 * int64_t{net.max_population});
    buffers.head_io = take_scratch<float>(scratch, net.max_head_floats * kLanes);

    std::memcpy(state.tokens + (state.position % net.history_length) * kLanes, state.token, kLanes * sizeof(int32_t));
    for (int lane = 0; lane < kLanes; ++lane) input_currents(net, state, lane, kLanes, buffers.u + lane);
    for (int i = 0; i < net.num_populations; ++i) {
        const EventPopulation& p = net.populations[i];
        if (p.reads_stream)
            with_fire_function(p, state.potentials + p.first_neuron * kLanes, buffers.spikes + 2 * p.first_neuron, [&](const auto& fire) {
                for (int n = 0; n < p.size; ++n) fire(n, load(buffers.u + n * kLanes));
            });
        p.bursts ? pull_from<dtype, true>(net, state, i, buffers) : pull_from<dtype, false>(net, state, i, buffers);
    }
    if (net.copy_head) step_copy_head(*net.copy_head, state);
}

}  // namespace
}  // namespace spikemesh::ISA
