// Push mode of event-driven inference, which advances a single sequence by one token. Each neuron that spiked adds the
// weights in its list of outgoing synapses to the sums of their target neurons.
//
// A *population* is a layer of neurons, and a *projection* is a sparse weight matrix that reads one or more
// populations. *Bursting* neurons emit up to three spikes per token. events.hpp describes the data structures.
#pragma once
#include <cstring>

#include "event_blocks.hpp"
#include "event_common.hpp"

namespace spikemesh::ISA {
namespace {

// Appends the neurons that spiked to `events` and returns the number of spikes.
template <bool bursts>
INLINE int64_t append_spikes(const uint8_t* spiked, int size, SpikeList& events) {
    int64_t extra_spikes = 0;  // spikes beyond the first of each neuron
    // Pack 64 flags into one word, then iterate over its set bits.
    for (int start = 0; start < size; start += 64) {
        uint64_t word = 0;
        for (int part = 0; part < 8; ++part) {
            uint64_t flags;
            std::memcpy(&flags, spiked + start + 8 * part, 8);
            if (bursts) flags = (flags | flags >> 1) & 0x0101010101010101u;
            word |= ((flags * 0x0102040810204080u) >> 56) << (8 * part);
        }
        for (; word; word &= word - 1) {
            const int n = start + __builtin_ctzll(word);
            if (bursts) events.num_spikes[events.count] = spiked[n], extra_spikes += spiked[n] - 1;
            events.neurons[events.count++] = static_cast<uint16_t>(n);
        }
    }
    return events.count + extra_spikes;
}

// Updates a population's potentials v with the currents x. Writes each neuron's spike count to `spiked`, zero-padded to
// a multiple of 64.
template <bool bursts>
INLINE void fire(const EventPopulation& p, const float* __restrict x, float* __restrict v, uint8_t* __restrict spiked) {
    const float* __restrict leak = p.leak;
    const float* __restrict threshold = p.threshold;
    for (int n = 0; n < p.size; ++n) {
        const float u = integrate(leak[n], v[n], x[n]);
        const bool spike = u >= threshold[n];
        v[n] = spike ? 0.0f : u;
        spiked[n] = static_cast<uint8_t>(bursts ? spike + (u >= 2 * threshold[n]) + (u >= 3 * threshold[n]) : spike);
    }
    for (int n = p.size; n % 64; ++n) spiked[n] = 0;
}
INLINE void fire(const EventPopulation& p, const float* x, float* v, uint8_t* spiked) {
    p.bursts ? fire<true>(p, x, v, spiked) : fire<false>(p, x, v, spiked);
}

// Prefetch distance in synapses. Prefetching is needed because the lists are scattered in memory.
constexpr uint32_t kPrefetchDistance = 1024;
constexpr uint32_t kPrefetchBlock = 32;  // synapses per prefetch: one cache line of indices

template <WeightDType dtype>
INLINE void prefetch(const SynapseLists& synapses, uint32_t j) {
    __builtin_prefetch(synapses.indices + j);
    for (uint32_t k = j; k < j + kPrefetchBlock; k += 512 / WeightTraits<dtype>::bits) __builtin_prefetch(address<dtype>(synapses.weights, k));
}

// Adds the outgoing weights of all neurons in `events` to `sums`.
//
// While one neuron's list is added, a later neuron's list is prefetched at the same pace, one cache line at a time. The
// lists have similar lengths, so this covers most of the later list. Prefetching a whole list at once would stall the
// CPU. The function is not inlined, so that its loops can use all registers.
template <WeightDType dtype, bool bursts>
__attribute__((noinline)) static void push(const SynapseLists& synapses, const SpikeList& events,
                                           typename WeightTraits<dtype>::Sum* __restrict sums) {
    const uint16_t* indices = synapses.indices;
    const uint32_t mean_length = synapses.starts[synapses.num_lists] / static_cast<uint32_t>(synapses.num_lists) + 1;
    const int ahead = static_cast<int>(1 + kPrefetchDistance / mean_length);
    for (int i = 0; i < events.count; ++i) {
        const int later = i + ahead < events.count ? i + ahead : events.count - 1;
        uint32_t j = synapses.starts[events.neurons[i]], prefetch_at = synapses.starts[events.neurons[later]];
        const uint32_t stop = synapses.starts[events.neurons[i] + 1];
        const auto multiplier = static_cast<typename WeightTraits<dtype>::Sum>(bursts ? events.num_spikes[i] : 1);
        for (; j + kPrefetchBlock <= stop; j += kPrefetchBlock, prefetch_at += kPrefetchBlock) {
            prefetch<dtype>(synapses, prefetch_at);
#pragma GCC unroll 32
            for (uint32_t k = 0; k < kPrefetchBlock; ++k) sums[indices[j + k]] += multiplier * WeightTraits<dtype>::at(synapses.weights, j, k);
        }
        prefetch<dtype>(synapses, prefetch_at);
        for (uint32_t k = 0; j + k < stop; ++k) sums[indices[j + k]] += multiplier * WeightTraits<dtype>::at(synapses.weights, j, k);
    }
}

// For populations whose spikes arrive with a delay: stores this token's spikes in the delay buffer, and appends the
// spikes that arrive now to `events`, in ascending neuron order. Returns the number of spikes emitted at this token.
template <bool bursts>
INLINE int64_t append_delayed(const EventPopulation& p, const EventState& state, const uint8_t* __restrict spiked, SpikeList& events) {
    const int size = p.size;
    uint32_t* now = delayed_spikes(p, state, 0);
    int64_t count = 0;
    for (int n = 0; n < size; ++n) now[n] = spiked[n], count += spiked[n];
    for (int k = 0; k < p.num_axon_delays; ++k) {
        const uint32_t* past = delayed_spikes(p, state, k);
        const int stop = delay_start(p, k + 1);
        for (int n = delay_start(p, k); n < stop; ++n) {
            events.neurons[events.count] = static_cast<uint16_t>(n);
            if (bursts) events.num_spikes[events.count] = static_cast<uint8_t>(past[n]);
            events.count += static_cast<int>(bursts ? past[n] != 0 : past[n]);
        }
    }
    return count;
}

template <bool bursts>
INLINE int64_t append(const EventPopulation& p, const EventState& state, const uint8_t* fired, SpikeList& events) {
    events.count = 0;
    return p.num_axon_delays > 1 ? append_delayed<bursts>(p, state, fired, events) : append_spikes<bursts>(fired, p.size, events);
}

// Adds the rows of all neurons in `events` to the `sums` of the population's block-sparse projections. Overwrites
// the arrays of `events`. `scratch` is the unused end of the scratch buffer.
template <class Sum>
__attribute__((noinline)) static void push_blocks(const EventPopulation& p, const SpikeList& events, uint8_t* scratch, Sum* sums) {
    const int padded_size = (p.size + 63) / 64 * 64;
    uint8_t* __restrict shuffled = take_scratch<uint8_t>(scratch, padded_size);
    const uint8_t** rows = take_scratch<const uint8_t*>(scratch, p.size);
    std::memset(shuffled, 0, static_cast<size_t>(padded_size));
    for (int i = 0; i < events.count; ++i) shuffled[p.slots[events.neurons[i]]] = p.bursts ? events.num_spikes[i] : 1;
    SpikeList sorted{events.neurons, events.num_spikes, 0};
    append_spikes<true>(shuffled, p.size, sorted);
    for (int j = 0; j < p.num_projections; ++j) {
        add_rows(p.blocks[j], p.size, sorted, rows, sums);
        sums += p.blocks[j].num_groups * p.blocks[j].row_length;
    }
}

// Writes the readout's input currents to x [256], in the order of the bytes. Blocks are summed group by group.
template <class Sum>
INLINE void readout_currents(const EventProjection& projection, const Sum* __restrict sums, float* __restrict x) {
    const int groups = projection.num_groups;
    if (groups)
        for (int n = 0, length = kVocab / groups; n < kVocab; ++n) x[n % length * groups + n / length] = current(sums[n], projection.scale, n);
    else
        for (int n = 0; n < kVocab; ++n) x[n] = current(sums[n], projection.scale, n);
}

template <WeightDType dtype>
static void step_push(const EventNetwork& net, const EventState& state) {
    using Sum = typename WeightTraits<dtype>::Sum;
    uint8_t* scratch = state.scratch;
    float* u = take_scratch<float>(scratch, net.width);
    float* x = take_scratch<float>(scratch, net.max_population + net.max_head_floats);
    Sum* all_sums = take_scratch<Sum>(scratch, net.max_outputs + net.num_partials);
    Sum* partials = all_sums + net.max_outputs;
    uint8_t* spiked = take_scratch<uint8_t>(scratch, net.num_neurons + 64 * net.num_populations);  // each population is padded to 64
    uint16_t* neurons = take_scratch<uint16_t>(scratch, net.max_population + 1);
    SpikeList events{neurons, take_scratch<uint8_t>(scratch, net.max_population + 1), 0};
    float* v = state.potentials;

    state.tokens[state.position % net.history_length] = *state.token;
    input_currents(net, state, 0, 1, u);
    for (int i = 0; i < net.num_populations; ++i) {
        const EventPopulation& p = net.populations[i];
        uint8_t* fired = spiked + p.first_neuron + 64 * i;
        if (p.reads_stream) fire(p, u, v + p.first_neuron, fired);
        state.spike_counts[i] += p.bursts ? append<true>(p, state, fired, events) : append<false>(p, state, fired, events);
        Sum* const sums = all_sums + p.sum_offset;
        Sum* sum = sums;
        for (int j = 0; j < p.num_projections; ++j) {
            const EventProjection& projection = net.projections[p.projections[j]];
            const Sum* partial = partials + projection.partial_offset;
            if (i == projection.first)
                std::memset(sum, 0, projection.size * sizeof(Sum));
            else if (sum != partial)
                std::memcpy(sum, partial, projection.size * sizeof(Sum));
            sum += projection.size;
        }
        if (p.slots)
            push_blocks(p, events, scratch, sums);
        else
            p.bursts ? push<dtype, true>(p.synapses, events, sums) : push<dtype, false>(p.synapses, events, sums);
        sum = sums;
        for (int j = 0; j < p.num_projections; ++j) {
            const EventProjection& projection = net.projections[p.projections[j]];
            const int outputs = projection.size;
            if (i != projection.last) {
                Sum* partial = partials + projection.partial_offset;
                if (sum != partial) std::memcpy(partial, sum, outputs * sizeof(Sum));
            } else if (projection.target == kToStream) {
                for (int n = 0; n < outputs; ++n) u[n] += current(sum[n], projection.scale, n);
            } else if (projection.target == kToReadout) {
                float *y = v + net.num_neurons, currents[kVocab];
                readout_currents(projection, sum, currents);
                for (int n = 0; n < kVocab; ++n) {
                    y[n] = integrate(net.readout_leak[n], y[n], currents[n]);
                    state.logits[n] = y[n] + net.bias[n];
                }
            } else {
                const EventPopulation& target = net.populations[projection.target];
                for (int n = 0; n < outputs; ++n) x[n] = current(sum[n], projection.scale, n);
                float* neuron_input = target.fast_weights ? x + outputs : x;
                for (int head = 0; target.fast_weights && head < target.size / kHeadDim; ++head)
                    step_head(net, target, state, 0, head, x + head * kHeadInputs, neuron_input + head * kHeadDim);
                fire(target, neuron_input, v + target.first_neuron, spiked + target.first_neuron + 64 * projection.target);
            }
            sum += outputs;
        }
    }
    if (net.copy_head) step_copy_head(*net.copy_head, state);
}

}  // namespace
}  // namespace spikemesh::ISA
