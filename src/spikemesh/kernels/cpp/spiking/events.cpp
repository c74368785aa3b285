// Advances a spiking network by one token. events.hpp describes the data structures.
//
// The file is compiled once per instruction set. The compiler may not fuse multiply-adds or reorder sums on its own, and
// the exponential does not come from a library, so all instruction sets give bit-identical results.
#include <cstring>

#include "event_blocks.hpp"
#include "event_common.hpp"

namespace spikemesh::ISA {
namespace {

// Scales x to a root mean square of 1, if the network has norms.
static void normalize(const EventNetwork& net, float* x, int size) {
    if (!net.norm) return;
    constexpr int lanes = 32;  // the same for every instruction set
    float squares[lanes] = {};
    int n = 0;
    for (; n + lanes <= size; n += lanes)
        for (int lane = 0; lane < lanes; ++lane) squares[lane] += x[n + lane] * x[n + lane];
    float total = 0;
    for (; n < size; ++n) total += x[n] * x[n];
    for (const float sum : squares) total += sum;
    const float scale = 1.0f / __builtin_sqrtf(total / static_cast<float>(size) + net.norm_epsilon);
    for (n = 0; n < size; ++n) x[n] *= scale;
}

// Returns x limited to [low, high]. A NaN gives `low`.
INLINE float clamp(float x, float low, float high) {
    x = x > low ? x : low;
    return x < high ? x : high;
}

// Returns exp(x) as 2**n * exp(r), with the polynomial of Cephes' expf. Saturates where floats would overflow.
INLINE float exponential(float x) {
    x = clamp(x, -87.0f, 87.0f);
    const int32_t biased_exponent = static_cast<int32_t>(x * 1.44269504f + 127.5f);
    const float n = static_cast<float>(biased_exponent - 127);
    const float r = x - n * 0.693359375f + n * 2.12194440e-4f;  // log(2) in two parts
    float series = 1.9875691500e-4f;
    series = series * r + 1.3981999507e-3f;
    series = series * r + 8.3334519073e-3f;
    series = series * r + 4.1665795894e-2f;
    series = series * r + 1.6666665459e-1f;
    series = series * r + 5.0000001201e-1f;
    const int32_t bits = biased_exponent << 23;
    float power;
    std::memcpy(&power, &bits, sizeof power);
    return (series * r * r + r + 1.0f) * power;
}

// Multiplies x by silu(gate).
INLINE void apply_gate(float* __restrict x, const float* __restrict gate, int size) {
    for (int n = 0; n < size; ++n) x[n] *= gate[n] / (1.0f + exponential(-gate[n]));
}

// Updates the potentials v with the currents x, and writes each neuron's level. Mirrors compute_event in lif_steps.hpp.
INLINE void update_neurons(const EventPopulation& p, EventScale scale, const float* __restrict x, float* __restrict v,
                           uint8_t* __restrict levels) {
    const float* __restrict leak = p.leak;
    const float* __restrict threshold = p.threshold;
    const int size = p.size;
    const float inverse_unit = 1.0f / scale.unit;
    const float max_above = static_cast<float>(scale.max_event - 1);
    for (int n = 0; n < size; ++n) {
        const float u = __builtin_fmaf(leak[n], v[n], x[n]);
        const int level = 1 + static_cast<int>(clamp((u - threshold[n]) * inverse_unit, 0.0f, max_above));
        const bool fired = u >= threshold[n];
        v[n] = fired ? 0.0f : u;
        levels[n] = static_cast<uint8_t>(fired ? level : 0);
    }
}

// Drives a population with `scratch.currents`, and lists its events in shuffled order. They replace the previous list.
static EventList fire(const EventNetwork& net, const EventPopulation& p, const EventState& state, const Scratch& scratch) {
    uint8_t* __restrict levels = state.levels + p.first_neuron;
    update_neurons(p, net.scale, scratch.currents, state.potentials + p.first_neuron, levels);
    const int32_t* __restrict permutation = p.permutation;
    int32_t* __restrict event_inputs = scratch.event_inputs;
    uint8_t* __restrict event_levels = scratch.event_levels;
    const int size = p.size;
    int count = 0;
    for (int input = 0; input < size; ++input) {  // without a branch, which the CPU could not predict
        const uint8_t level = levels[permutation[input]];
        event_inputs[count] = input;
        event_levels[count] = level;
        count += level != 0;
    }
    return {event_inputs, event_levels, count, net.scale.unit};
}

// Returns the events LIF(conv(norm(stream))) of a block. `layer` is its index, or the number of blocks for the head.
static EventList read_stream(const EventNetwork& net, const EventInput& input, int layer, const EventState& state,
                             const Scratch& scratch) {
    const int width = net.width;
    const int64_t num_taps = net.num_taps;
    const int64_t slot = state.position % num_taps;
    float* history = state.conv_inputs + layer * num_taps * width;
    std::memcpy(history + slot * width, scratch.stream, width * sizeof(float));
    normalize(net, history + slot * width, width);

    float* __restrict x = scratch.currents;
    std::memset(x, 0, width * sizeof(float));
    for (int64_t k = 0; k < num_taps; ++k) {
        const float* __restrict taps = input.taps + k * width;
        const float* __restrict past = history + (slot + num_taps - k) % num_taps * width;
        for (int d = 0; d < width; ++d) x[d] += taps[d] * past[d];
    }
    const EventList events = fire(net, input.neurons, state, scratch);
    state.spike_counts[2 * layer] += events.count;
    return events;
}

// Writes norm(fast_weights(W_memory events)) to `recalled`.
INLINE void recall(const EventNetwork& net, const EventBlock& block, const EventList& events, const EventState& state,
                   const Scratch& scratch, float* recalled) {
    multiply(block.w_memory, events, scratch, scratch.outputs);
    for (int head = 0; head < block.num_heads; ++head) {
        float* memory = state.fast_state + (block.first_head + head) * kHeadStateSize;
        step_fast_weights(scratch.outputs + head * kHeadInputs, memory, recalled + head * kHeadDim);
    }
    normalize(net, recalled, block.num_heads * kHeadDim);
}

// Adds a block's output to the residual stream.
INLINE void step_block(const EventNetwork& net, int index, const EventState& state, const Scratch& scratch) {
    const EventBlock& block = net.blocks[index];
    const EventList input = read_stream(net, block.input, index, state, scratch);

    const int d_ff = block.hidden.size - block.num_heads * kHeadDim;
    float* x = scratch.currents;
    multiply(block.w_in, input, scratch, x);
    if (net.gate) apply_gate(x, x + d_ff, d_ff);
    normalize(net, x, d_ff);
    if (block.num_heads) recall(net, block, input, state, scratch, x + d_ff);
    const EventList hidden = fire(net, block.hidden, state, scratch);
    state.spike_counts[2 * index + 1] += hidden.count;

    multiply(block.w_out, hidden, scratch, scratch.outputs);
    for (int d = 0; d < net.width; ++d) scratch.stream[d] += scratch.outputs[d];
}

}  // namespace

void step_events(const EventNetwork& net, const EventState& state) {
    const Scratch scratch = split_scratch(state.scratch, net.max_size);
    state.tokens[state.position % net.history_length] = state.token;
    embed(net, state, scratch.stream);
    for (int index = 0; index < net.num_blocks; ++index) step_block(net, index, state, scratch);
    const EventList events = read_stream(net, net.head_input, net.num_blocks, state, scratch);
    multiply(net.w_head, events, scratch, state.logits);
    if (net.copy_head) step_copy_head(*net.copy_head, state);
}

}  // namespace spikemesh::ISA
