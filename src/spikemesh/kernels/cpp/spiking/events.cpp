// Advances a spiking network by one token. events.hpp describes the data structures.
//
// The file is compiled once per instruction set. The compiler may not fuse multiply-adds on its own, so all instruction
// sets give bit-identical results.
#include <cstring>

#include "event_blocks.hpp"
#include "event_common.hpp"

namespace spikemesh::ISA {
namespace {

// Lists the neurons that spiked in `events`, and returns the number of spikes. `spiked` is padded to a multiple of 64.
INLINE int64_t list_spikes(const uint8_t* spiked, int size, SpikeList& events) {
    int64_t num_spikes = 0;
    events.count = 0;
    // Pack 64 flags into one word, then iterate over its set bits.
    for (int start = 0; start < size; start += 64) {
        uint64_t word = 0;
        for (int part = 0; part < 8; ++part) {
            uint64_t flags;
            std::memcpy(&flags, spiked + start + 8 * part, 8);
            flags = (flags | flags >> 1) & 0x0101010101010101u;
            word |= ((flags * 0x0102040810204080u) >> 56) << (8 * part);
        }
        for (; word; word &= word - 1) {
            const int n = start + __builtin_ctzll(word);
            events.neurons[events.count] = static_cast<uint16_t>(n);
            events.num_spikes[events.count] = spiked[n];
            ++events.count;
            num_spikes += spiked[n];
        }
    }
    return num_spikes;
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

// Lists the population's spikes in `events` by their positions after its shuffle, and returns the number of spikes.
// `shuffled` is scratch space.
INLINE int64_t list_shuffled_spikes(const EventPopulation& p, const uint8_t* spiked, uint8_t* __restrict shuffled, SpikeList& events) {
    list_spikes(spiked, p.size, events);
    std::memset(shuffled, 0, static_cast<size_t>((p.size + 63) / 64 * 64));
    for (int i = 0; i < events.count; ++i) shuffled[p.slots[events.neurons[i]]] = events.num_spikes[i];
    return list_spikes(shuffled, p.size, events);
}

// Integrates the readout's input and writes the logits. The sums are in the order of the groups, not of the bytes.
template <class Sum>
INLINE void step_readout(const EventNetwork& net, const EventState& state, const EventProjection& projection, const Sum* __restrict sums) {
    const int groups = projection.num_groups;
    const int length = kVocab / groups;
    float x[kVocab];
    for (int group = 0, n = 0; group < groups; ++group)
        for (int i = 0; i < length; ++i, ++n) x[i * groups + group] = current(sums[n], projection.scale, n);
    float* y = state.potentials + net.num_neurons;
    for (int n = 0; n < kVocab; ++n) {
        y[n] = integrate(net.readout_leak[n], y[n], x[n]);
        state.logits[n] = y[n] + net.bias[n];
    }
}

// Passes the currents x through a population's fast-weight heads, and returns their outputs, which are stored after x.
INLINE float* step_heads(const EventPopulation& p, const EventState& state, float* x) {
    const int num_heads = p.size / kHeadDim;
    float* y = x + num_heads * kHeadInputs;
    for (int head = 0; head < num_heads; ++head)
        step_fast_weights(x + head * kHeadInputs, state.fast_state + (p.first_head + head) * kHeadStateSize, y + head * kHeadDim);
    return y;
}

// `Sum` is float for float weights, and int32_t for quantized ones.
template <class Sum>
static void step(const EventNetwork& net, const EventState& state) {
    uint8_t* scratch = state.scratch;
    float* u = take_scratch<float>(scratch, net.width);
    float* x = take_scratch<float>(scratch, net.max_population + net.max_head_floats);
    Sum* outputs = take_scratch<Sum>(scratch, net.max_outputs);
    Sum* partials = take_scratch<Sum>(scratch, net.num_partials);
    uint8_t* spiked = take_scratch<uint8_t>(scratch, net.num_neurons + 64 * net.num_populations);  // each population is padded to 64
    uint8_t* shuffled = take_scratch<uint8_t>(scratch, net.max_population + 64);
    const uint8_t** rows = take_scratch<const uint8_t*>(scratch, net.max_population);
    SpikeList events{};
    events.neurons = take_scratch<uint16_t>(scratch, net.max_population);
    events.num_spikes = take_scratch<uint8_t>(scratch, net.max_population);

    state.tokens[state.position % net.history_length] = state.token;
    input_currents(net, state, u);
    for (int i = 0; i < net.num_populations; ++i) {
        const EventPopulation& p = net.populations[i];
        uint8_t* fired = spiked + p.first_neuron + 64 * i;
        if (p.reads_stream) fire(p, u, state.potentials + p.first_neuron, fired);
        state.spike_counts[i] += list_shuffled_spikes(p, fired, shuffled, events);
        for (int j = 0; j < p.num_projections; ++j) {
            const EventProjection& projection = net.projections[p.projections[j]];
            const int size = projection.size;
            Sum* sums = projection.first == projection.last ? outputs : partials + projection.partial_offset;
            if (i == projection.first) std::memset(sums, 0, size * sizeof(Sum));
            add_rows(p.blocks[j], p.size, events, rows, sums);
            if (i != projection.last) continue;
            if (projection.target == kToStream) {
                for (int n = 0; n < size; ++n) u[n] += current(sums[n], projection.scale, n);
            } else if (projection.target == kToReadout) {
                step_readout(net, state, projection, sums);
            } else {
                const EventPopulation& target = net.populations[projection.target];
                for (int n = 0; n < size; ++n) x[n] = current(sums[n], projection.scale, n);
                const float* input = target.fast_weights ? step_heads(target, state, x) : x;
                fire(target, input, state.potentials + target.first_neuron, spiked + target.first_neuron + 64 * projection.target);
            }
        }
    }
    if (net.copy_head) step_copy_head(*net.copy_head, state);
}

}  // namespace

void step_events(const EventNetwork& network, const EventState& state) {
    network.quantized ? step<int32_t>(network, state) : step<float>(network, state);
}

}  // namespace spikemesh::ISA
