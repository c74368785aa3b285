"""Calibrate the thresholds and weights of a new model's leaky integrate-and-fire neurons on a sample of input.

Each neuron gets the threshold at which it fires at a target rate. In addition, one *offset* is added to all of the
neuron's incoming weights (synapses). The offset prepares the neuron for spike-timing-dependent plasticity (STDP), a
learning rule that strengthens or weakens each synapse depending on spike times. Running STDP on the sample would change
the sum of the neuron's weights. This change is called the *drift*, and the offset is chosen to bring it to zero.

A *population* is a layer of neurons. Spikes are packed into bits, in the layout that the `spikes` module describes.

Every float operation is rounded separately and every sum has a fixed order. The compiled kernel therefore gives
bit-identical results on all CPUs.

Shapes: R neurons (rows of the weight matrix), K synapses per neuron, L tokens per sequence, B sequences.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native
from spikemesh.kernels.spiking.spikes import BLOCK_BYTES, pack_rows

MAX_BURST = 3
"""The most spikes that a bursting neuron emits per token. It must match `kMaxBurst` in the C++ sources."""
MIN_THRESHOLD_RATIO = 1 / 32
"""Lowest threshold of a bursting neuron, as a fraction of the neuron's highest possible potential on the sample."""

Floats = npt.NDArray[np.float32]
Bits = npt.NDArray[np.uint8]


@dataclass(frozen=True, kw_only=True)
class CalibrationConfig:
    """Calibration parameters. The floats are rounded to float32 before use.

    Each `leak` is a decay factor: the fraction of a quantity that is kept from one token to the next.

    Attributes:
        num_steps: Tokens per sequence, L.
        num_sequences: Sequences in the sample, B.
        max_spikes: Number of spikes that one neuron emits on the whole sample at the target rate.
        leak: Decay factor of the membrane potential.
        rate_steps: Bisection steps in the search for a threshold.
        drift_steps: Bisection steps in the search for an offset.
        potentiation_leak: Decay factor of STDP's strengthening, which applies when an output spike follows an input
            spike. The more tokens lie between the two spikes, the smaller the effect.
        depression_leak: Decay factor of STDP's weakening, which applies when an input spike follows an output spike.
        potentiation: Amount by which a pair of spikes strengthens a synapse, before the decay.
        depression: Amount by which a pair of spikes weakens a synapse, before the decay.
        max_offset: Search range of the offset, as a multiple of the RMS of the neuron's weights.
    """

    num_steps: int
    num_sequences: int
    max_spikes: int
    leak: float
    rate_steps: int
    drift_steps: int
    potentiation_leak: float
    depression_leak: float
    potentiation: float
    depression: float
    max_offset: float

    @property
    def num_tokens(self) -> int:
        return self.num_steps * self.num_sequences

    @property
    def steady_state_gain(self) -> float:
        """The potential that a neuron approaches if it receives a constant current of 1 and never fires."""
        one = np.float32(1)
        return float(one / (one - np.float32(self.leak)))


@dataclass(frozen=True, eq=False)
class IncomingSynapses:
    """The synapses of the neurons to calibrate, and the spikes that arrive at them.

    Attributes:
        columns: Index of the input neuron that each synapse reads [R, K].
        weights: Weight of each synapse [R, K].
        spikes: Packed spikes of all input neurons on the sample.
        num_inputs: Number of input neurons.
    """

    columns: npt.NDArray[np.int32]
    weights: Floats
    spikes: Bits
    num_inputs: int


def calibrate_neurons(
    config: CalibrationConfig,
    currents: Floats,
    incoming: IncomingSynapses | None,
    *,
    spikes: Bits,
    first_neuron: int,
    num_neurons: int,
    num_threads: int = 1,
) -> Floats:
    """Calibrate R consecutive neurons of a population and record their spikes on the sample.

    Args:
        config: Calibration parameters.
        currents: Input currents [R, L * B] from sources other than `incoming`. This function adds the currents from
            `incoming` to `currents` in place.
        incoming: The neurons' synapses, if they have any. Each neuron's offset is added to `incoming.weights` in place.
        spikes: Packed spikes of the whole population. This function writes the spikes of the R neurons. Their bits must
            be zero before the call.
        first_neuron: Index of the first of these neurons in the population.
        num_neurons: Size of the population.

    Returns:
        The thresholds [R].
    """
    if currents.shape[1:] != (config.num_tokens,) or not currents.flags.c_contiguous:
        raise ValueError(f"expected contiguous currents [R, {config.num_tokens}], got shape {currents.shape}")
    thresholds = np.empty(len(currents), np.float32)
    if incoming is None:
        empty = np.empty((len(currents), 0))
        incoming = IncomingSynapses(empty.astype(np.int32), empty.astype(np.float32), np.empty(0, np.uint8), 0)
    inputs = currents.reshape(-1), incoming.spikes, incoming.columns.reshape(-1), incoming.weights.reshape(-1)
    sizes = first_neuron, num_neurons, incoming.num_inputs, config.num_steps, config.num_sequences
    search = config.max_spikes, config.leak, config.steady_state_gain, config.rate_steps, config.drift_steps
    stdp = config.potentiation_leak, config.depression_leak, config.potentiation, config.depression, config.max_offset
    native.calibrate_neurons(*inputs, thresholds, spikes, *sizes, *search, *stdp, num_threads)
    return thresholds


def calibrate_bursts(
    config: CalibrationConfig,
    currents: Floats,
    thresholds: Floats,
    *,
    spikes: Sequence[Bits],
    first_neuron: int,
    num_neurons: int,
) -> None:
    """Adapt calibrated neurons to bursting and record their spikes on the sample.

    A bursting neuron emits one spike per multiple of its threshold that its potential reaches, up to three per token. A
    threshold near or below zero would cause three spikes at almost every token, so this function increases such
    thresholds. The function has no compiled version, because it takes only a small part of the initialization time.

    Args:
        config: Calibration parameters.
        currents: The currents [R, L * B] after `calibrate_neurons`.
        thresholds: The result of `calibrate_neurons` [R], updated in place.
        spikes: Three arrays of packed spikes for the whole population. `spikes[k]` receives a 1 wherever a neuron emits
            more than k spikes.
        first_neuron: Index of the first of these neurons in the population.
        num_neurons: Size of the population.
    """
    highest = np.maximum(currents.max(1), np.float32(1)) * np.float32(config.steady_state_gain)
    np.maximum(thresholds, highest * np.float32(MIN_THRESHOLD_RATIO), out=thresholds)
    x = currents.reshape(len(currents), config.num_steps, config.num_sequences)
    levels = [np.float32(k) * thresholds[:, None] for k in range(1, MAX_BURST + 1)]
    fired = np.zeros((MAX_BURST, *x.shape), np.bool_)
    v = np.zeros_like(x[:, 0])
    leak = np.float32(config.leak)
    for t in range(config.num_steps):
        u = leak * v + x[:, t]
        for level_spikes, level in zip(fired, levels, strict=True):
            level_spikes[:, t] = u >= level
        v = np.where(fired[0, :, t], np.float32(0), u)
    for bits, ones in zip(spikes, fired, strict=True):
        target = bits.reshape(-1, num_neurons, BLOCK_BYTES)[:, first_neuron : first_neuron + len(x)]
        target[:] = pack_rows(ones.reshape(len(x), -1)).reshape(target.shape)
