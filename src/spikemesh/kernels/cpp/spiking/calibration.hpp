// Calibrates one neuron of a new model on a sample of input (B sequences of L tokens).
//
// It finds the threshold at which the neuron fires at a target rate. It also finds an *offset* to add to all of the
// neuron's weights, such that spike-timing-dependent plasticity (STDP) would leave the sum of the weights unchanged.
// The fields of CalibrationConfig are documented in kernels/spiking/calibration.py.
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
    float leak, steady_state_gain;     // fraction of the potential kept per token, and 1 / (1 - leak)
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

// Returns the neuron's threshold and adds the offset to `weights` [fan_in]. `columns` [fan_in] gives the input neuron
// of each weight. On entry, `currents` [L, B] holds the currents that do not come through these weights. The function
// adds the currents that come through the updated weights. The neuron's spikes are written to row `neuron` of `spikes`,
// and that row must be zero on entry.
#define SPIKEMESH_DECLARE(isa)                                                                                                                  \
    namespace isa {                                                                                                                             \
    float calibrate_neuron(const CalibrationConfig& config, const InputSpikes& inputs, const int32_t* columns, float* weights, float* currents, \
                           float* scratch, uint8_t* spikes, int64_t neuron, int64_t num_neurons);                                               \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE

}  // namespace spikemesh
