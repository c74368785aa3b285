// Calibrates one neuron of a new model on a sample of input. It finds the threshold at which the neuron fires at a
// target rate, and the weight offset at which spike-timing-dependent plasticity (STDP) would leave its total weight
// unchanged. models/init.py explains why.
//
// Results are bit-reproducible: every float operation is rounded as written, and every sum has a fixed order.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../inline.hpp"

namespace spikemesh {

struct CalibrationConfig {
    int64_t num_steps, num_sequences;  // L and B; tokens are stored as [L, B]
    int64_t max_spikes;                // spikes on the whole sample at the target rate
    float leak, steady_state_gain;     // 1 / (1 - leak): the potential that a constant current of 1 leads to
    int rate_steps, drift_steps;       // bisection steps for the threshold and for the offset
    float potentiation_leak, depression_leak, potentiation, depression;
    float max_offset;  // search range, as a multiple of the RMS of the neuron's weights
};

struct InputSpikes {
    const uint8_t* bits;  // packed spikes of all inputs; see spikes.hpp
    int64_t num_inputs, fan_in;
};

INLINE int64_t padded_batch_size(const CalibrationConfig& config) { return (config.num_sequences + 15) / 16 * 16; }

// Returns the number of scratch floats that calibrate_neuron needs. The scratch must be aligned to a cache line.
inline int64_t calibration_scratch_size(const CalibrationConfig& config) {
    const int64_t tokens = (config.num_steps * config.num_sequences + 31) / 32 * 32;
    return 4 * config.num_steps * padded_batch_size(config) + 2 * tokens;
}

// Returns the neuron's threshold and adds the offset to `weights` [fan_in]. `currents` [L, B] holds the external
// currents on entry. On return it also includes the synaptic input, computed with the updated weights. The neuron's
// spikes are written to row `neuron` of `spikes`, which must be zero.
#define SPIKEMESH_DECLARE(isa)                                                                                                                  \
    namespace isa {                                                                                                                             \
    float calibrate_neuron(const CalibrationConfig& config, const InputSpikes& inputs, const int32_t* columns, float* weights, float* currents, \
                           float* scratch, uint8_t* spikes, int64_t neuron, int64_t num_neurons);                                               \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
