// Calibrates one neuron of a new model on a sample of input with L tokens per sequence (see calibration.hpp).
//
// It finds the threshold at which the neuron fires at a target rate, and an *offset* to add to all of the neuron's
// weights. The offset is chosen to cancel the *drift*: the change that spike-timing-dependent plasticity (STDP) would
// make to the sum of those weights.
//
// The file is compiled once per instruction set, without fused multiply-add. Each vector lane holds an independent
// sequence, so results are bit-identical for all vector sizes.
#include "calibration.hpp"

#include <cmath>
#include <limits>

#include "spikes.hpp"
#include "vectors.hpp"

namespace spikemesh::ISA {
namespace {

typedef uint32_t Words __attribute__((vector_size(4 * kVecSize)));

constexpr int kTile = 32;                                                    // tokens per word of packed spikes
constexpr int kParts = kTile / kVecSize, kAtOnce = kParts < 4 ? kParts : 4;  // kAtOnce vectors of sums and counts stay in registers

// For one neuron and 32 tokens, computes how many of its inputs fired at each token, and the sum of their weights.
INLINE void sum_inputs_tile(const uint8_t* bits, int64_t fan_in, const int32_t* columns, const float* weights,
                            float* sums, float* counts) {
    for (int first = 0; first < kParts; first += kAtOnce) {
        Words lane_bits[kAtOnce];
        for (int p = 0; p < kAtOnce; ++p)
            for (int l = 0; l < kVecSize; ++l) lane_bits[p][l] = 1u << ((first + p) * kVecSize + l);
        Floats sum[kAtOnce] = {};
        Ints count[kAtOnce] = {};
        for (int64_t k = 0; k < fan_in; ++k) {
            uint32_t word;
            std::memcpy(&word, bits + columns[k] * kBlockBytes, sizeof word);
            const Words words = Words{} + word;
            const Ints weight = (Ints)splat(weights[k]);
            for (int p = 0; p < kAtOnce; ++p) {
                const Ints fired = (words & lane_bits[p]) != 0;
                sum[p] += (Floats)(weight & fired);
                count[p] -= fired;
            }
        }
        for (int p = 0; p < kAtOnce; ++p) {
            store(sums + (first + p) * kVecSize, sum[p]);
            store(counts + (first + p) * kVecSize, __builtin_convertvector(count[p], Floats));
        }
    }
}

// Runs sum_inputs_tile over all tokens.
void sum_inputs(const InputSpikes& inputs, int64_t num_tokens, const int32_t* columns, const float* weights, float* sums,
                    float* counts) {
    for (int64_t token = 0; token < num_tokens; token += kTile) {
        const int64_t block = token / kBlockTokens, byte = token % kBlockTokens / 8;
        const uint8_t* bits = inputs.bits + block * inputs.num_inputs * kBlockBytes + byte;
        sum_inputs_tile(bits, inputs.fan_in, columns, weights, sums + token, counts + token);
    }
}

// The shape of the sample. `width` is the number of sequences, padded to whole vectors. Padding lanes receive the
// current kSilent, so they never fire.
struct Sample {
    static constexpr float kSilent = -std::numeric_limits<float>::infinity();
    int64_t num_steps, num_sequences, width;
    void pad(const float* tokens, float padding, float* out) const {
        for (int64_t t = 0; t < num_steps; ++t)
            for (int64_t b = 0; b < width; ++b) out[t * width + b] = b < num_sequences ? tokens[t * num_sequences + b] : padding;
    }
    void unpad(const float* padded, float* tokens) const {
        for (int64_t t = 0; t < num_steps; ++t)
            for (int64_t b = 0; b < num_sequences; ++b) tokens[t * num_sequences + b] = padded[t * width + b];
    }
};

// Simulates the neuron from rest, one vector of sequences at a time, and calls visit(step, lane, fired) at each step.
template <class Visit>
INLINE void simulate(const Sample& sample, float leak, const float* x, float threshold, const Visit& visit) {
    const Floats zero{}, leaks = splat(leak), thresholds = splat(threshold);
    for (int64_t lane = 0; lane < sample.width; lane += kVecSize) {
        Floats v{};
        for (int64_t t = 0; t < sample.num_steps; ++t) {
            const Floats u = leaks * v + load(x + t * sample.width + lane);
            const Ints fired = u >= thresholds;
            visit(t, lane, fired);
            v = fired ? zero : u;
        }
    }
}

int64_t count_spikes(const Sample& sample, float leak, const float* x, float threshold) {
    Ints count{};
    simulate(sample, leak, x, threshold, [&](int64_t, int64_t, Ints fired) { count -= fired; });
    int64_t total = 0;
    for (int i = 0; i < kVecSize; ++i) total += count[i];
    return total;
}

// Finds by bisection the threshold at which the neuron fires at the target rate.
float find_threshold(const CalibrationConfig& config, const Sample& sample, const float* x) {
    float low = 0.0f, high = 0.0f;
    for (int64_t t = 0; t < sample.num_steps; ++t)
        for (int64_t b = 0; b < sample.num_sequences; ++b) {
            const float current = x[t * sample.width + b];
            low = current < low ? current : low, high = current > high ? current : high;
        }
    low *= config.steady_state_gain, high *= config.steady_state_gain;
    for (int step = 0; step < config.rate_steps; ++step) {
        const float middle = (low + high) * 0.5f;
        (count_spikes(sample, config.leak, x, middle) > config.max_spikes ? low : high) = middle;
    }
    return (low + high) * 0.5f;
}

// Computes how much an output spike at each step would change the neuron's total weight under STDP. Input spikes before
// the output spike increase the weights, and input spikes after it decrease them. The two effects are computed as
// decaying sums (traces) of the input spike counts, one running forward in time and one backward.
void compute_spike_drifts(const CalibrationConfig& config, const Sample& sample, const float* counts, float* drifts) {
    for (int64_t lane = 0; lane < sample.width; lane += kVecSize) {
        Floats trace{};
        for (int64_t t = 0; t < sample.num_steps; ++t) {
            trace = config.potentiation_leak * trace + load(counts + t * sample.width + lane);
            store(drifts + t * sample.width + lane, config.potentiation * trace);
        }
        trace = Floats{};
        for (int64_t t = sample.num_steps - 1; t >= 0; --t) {
            float* drift = drifts + t * sample.width + lane;
            store(drift, load(drift) - config.depression * trace);
            trace = config.depression_leak * trace + load(counts + t * sample.width + lane);
        }
    }
}

// Returns the total STDP drift. The summation order is fixed: first over the tokens of each sequence, then over the
// sequences.
double total_drift(const CalibrationConfig& config, const Sample& sample, const float* x, float threshold, const float* drifts) {
    double total = 0.0;
    const Floats zero{};
    Floats sum{};
    const auto add = [&](int64_t lane) {
        for (int64_t b = lane; b < lane + kVecSize && b < sample.num_sequences; ++b) total += static_cast<double>(sum[b - lane]);
    };
    simulate(sample, config.leak, x, threshold, [&](int64_t t, int64_t lane, Ints fired) {
        if (t == 0) sum = zero;
        sum += fired ? load(drifts + t * sample.width + lane) : zero;
        if (t == sample.num_steps - 1) add(lane);
    });
    return total;
}

void apply_offset(const Sample& sample, const float* x, const float* counts, float offset, float* shifted) {
    const int64_t size = sample.num_steps * sample.width;
    for (int64_t i = 0; i < size; ++i) shifted[i] = x[i] + offset * counts[i];
}

float root_mean_square(const float* weights, int64_t fan_in) {
    double sum = 0.0;
    for (int64_t k = 0; k < fan_in; ++k) sum += static_cast<double>(weights[k]) * static_cast<double>(weights[k]);
    return static_cast<float>(std::sqrt(sum / static_cast<double>(fan_in)));
}

// Finds by bisection the weight offset at which the drift is zero. With a larger offset, the neuron more often fires
// right after its inputs do, which increases the drift. The drift is discontinuous, because it jumps whenever a spike
// appears or disappears. The function therefore returns the offset whose drift was closest to zero, not the last one
// tried.
float find_offset(const CalibrationConfig& config, const Sample& sample, float rms, const float* x, const float* counts,
                                   const float* drifts, float* shifted) {
    float low = -config.max_offset * rms, high = config.max_offset * rms, best_offset = 0.0f;
    double best_drift = std::numeric_limits<double>::infinity();
    for (int step = 0; step < config.drift_steps; ++step) {
        const float middle = (low + high) * 0.5f;
        apply_offset(sample, x, counts, middle, shifted);
        const float threshold = find_threshold(config, sample, shifted);
        const double drift = total_drift(config, sample, shifted, threshold, drifts);
        if (std::fabs(drift) < best_drift) best_drift = std::fabs(drift), best_offset = middle;
        (drift > 0.0 ? high : low) = middle;
    }
    return best_offset;
}

void write_spikes(const CalibrationConfig& config, const Sample& sample, const float* x, float threshold, uint8_t* spikes,
                       int64_t neuron, int64_t num_neurons) {
    simulate(sample, config.leak, x, threshold, [&](int64_t t, int64_t lane, Ints fired) {
        for (uint32_t bits = to_bitmask(fired); bits; bits &= bits - 1) {
            const int64_t token = t * sample.num_sequences + lane + __builtin_ctz(bits);
            spikes[word_offset(token / 64, neuron, num_neurons) + token % 64 / 8] |= static_cast<uint8_t>(1 << token % 8);
        }
    });
}

}  // namespace

float calibrate_neuron(const CalibrationConfig& config, const InputSpikes& inputs, const int32_t* columns, float* weights,
                       float* currents, float* scratch, uint8_t* spikes, int64_t neuron, int64_t num_neurons) {
    const Sample sample{config.num_steps, config.num_sequences, padded_batch_size(config)};
    const int64_t size = sample.num_steps * sample.width, num_tokens = config.num_steps * config.num_sequences;
    float *const x = scratch, *const counts = x + size, *const drifts = counts + size, *const shifted = drifts + size;
    float *const sums = shifted + size, *const raw_counts = sums + (num_tokens + kTile - 1) / kTile * kTile;
    float* padded = x;
    if (inputs.fan_in > 0) {
        sum_inputs(inputs, num_tokens, columns, weights, sums, raw_counts);
        for (int64_t i = 0; i < num_tokens; ++i) currents[i] += sums[i];
        sample.pad(raw_counts, 0.0f, counts);
    }
    sample.pad(currents, Sample::kSilent, x);
    if (inputs.fan_in > 0) {
        compute_spike_drifts(config, sample, counts, drifts);
        const float rms = root_mean_square(weights, inputs.fan_in);
        const float offset = find_offset(config, sample, rms, x, counts, drifts, shifted);
        for (int64_t k = 0; k < inputs.fan_in; ++k) weights[k] += offset;
        apply_offset(sample, x, counts, offset, padded = shifted);
        sample.unpad(padded, currents);
    }
    const float threshold = find_threshold(config, sample, padded);
    write_spikes(config, sample, padded, threshold, spikes, neuron, num_neurons);
    return threshold;
}

}  // namespace spikemesh::ISA
