"""NumPy reference implementation of the calibration kernel, with the same arithmetic as `cpp/spiking/calibration.cpp`.

Calibration initializes leaky integrate-and-fire neurons from a sample of input. It finds two numbers per neuron. The
*threshold* makes the neuron fire at a target rate. The *offset* is added to all of the neuron's incoming weights, and
is chosen to bring their drift to zero. The *drift* is the change that spike-timing-dependent plasticity (STDP) would
make to the sum of those weights.

All neurons are processed at once. The arrays `x` (input currents) and `counts` (number of a neuron's inputs that fired)
have the shape [R, L, B]. Scalars are cast to float32 with `F`, so that NumPy does not promote the arrays to float64.

Shapes: R neurons (rows of the weight matrix), L tokens per sequence, B sequences.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.spikes import BLOCK_BYTES, Bits, pack_rows, unpack_rows

Floats = npt.NDArray[np.float32]
Bools = npt.NDArray[np.bool_]

F = np.float32
HALF = np.float32(0.5)


@dataclass(frozen=True)
class _Config:
    max_spikes: int
    leak: np.float32
    steady_state_gain: np.float32
    rate_steps: int
    drift_steps: int
    potentiation_leak: np.float32
    depression_leak: np.float32
    potentiation: np.float32
    depression: np.float32
    max_offset: np.float32


def calibrate_neurons(
    currents: Floats,
    bits: Bits,
    columns: npt.NDArray[np.int32],
    weights: Floats,
    thresholds: Floats,
    spikes: Bits,
    first_neuron: int,
    num_neurons: int,
    num_inputs: int,
    num_steps: int,
    num_sequences: int,
    max_spikes: int,
    leak: float,
    steady_state_gain: float,
    rate_steps: int,
    drift_steps: int,
    potentiation_leak: float,
    depression_leak: float,
    potentiation: float,
    depression: float,
    max_offset: float,
    _num_threads: int,
) -> None:
    """Write each neuron's threshold and spikes, and update `weights` and `currents` in place.

    All arrays are flat. `columns` holds the input neuron of each weight, and `bits` holds the input neurons' spikes,
    packed into bits. `calibration.calibrate_neurons` and `calibration.CalibrationConfig` describe the other arguments.
    """
    num_rows, shape = len(thresholds), (len(thresholds), num_steps, num_sequences)
    if num_rows == 0:
        return
    stdp = F(potentiation_leak), F(depression_leak), F(potentiation), F(depression), F(max_offset)
    config = _Config(max_spikes, F(leak), F(steady_state_gain), rate_steps, drift_steps, *stdp)
    if len(columns) and not 0 <= columns.min() <= columns.max() < num_inputs:
        raise ValueError("a column index is out of range")
    x = currents.reshape(shape)
    if len(columns):
        row_columns, row_weights = columns.reshape(num_rows, -1), weights.reshape(num_rows, -1)
        fired = unpack_rows(bits, num_inputs, num_steps * num_sequences)
        sums, counts = (part.reshape(shape) for part in _sum_inputs(row_columns, row_weights, fired))
        x += sums
        offset = _find_offset(config, x, counts, _root_mean_square(row_weights))
        row_weights += offset[:, None]
        x += offset[:, None, None] * counts
    thresholds[:] = _find_threshold(config, x)
    result = np.stack(list(_simulate(config, x, thresholds)), axis=1).reshape(num_rows, -1)
    target = spikes.reshape(-1, num_neurons, BLOCK_BYTES)[:, first_neuron : first_neuron + num_rows]
    target |= pack_rows(result).reshape(target.shape)


def _sum_inputs(columns: npt.NDArray[np.int32], weights: Floats, fired: Bools) -> tuple[Floats, Floats]:
    """Return the total weight of each neuron's inputs that fired, and the number of those inputs, both [R, L * B].

    The weights are added one at a time, to round exactly like the compiled kernel.
    """
    sums, counts = (np.zeros((len(columns), fired.shape[1]), np.float32) for _ in range(2))
    for k in range(columns.shape[1]):
        spikes = fired[columns[:, k]].astype(np.float32)
        sums += weights[:, k, None] * spikes
        counts += spikes
    return sums, counts


def _simulate(config: _Config, x: Floats, threshold: Floats) -> Iterator[Bools]:
    """Simulate the neurons from rest and yield their spikes [R, B] at each step."""
    v = np.zeros_like(x[:, 0])
    for t in range(x.shape[1]):
        u = config.leak * v + x[:, t]
        fired = u >= threshold[:, None]
        yield fired
        v = np.where(fired, F(0), u)


def _find_threshold(config: _Config, x: Floats) -> Floats:
    """Find by bisection the threshold at which each neuron fires at the target rate."""
    low = np.minimum(x.min((1, 2)), F(0)) * config.steady_state_gain
    high = np.maximum(x.max((1, 2)), F(0)) * config.steady_state_gain
    for _ in range(config.rate_steps):
        middle = (low + high) * HALF
        too_many = sum(fired.sum(1) for fired in _simulate(config, x, middle)) > config.max_spikes
        low, high = np.where(too_many, middle, low), np.where(too_many, high, middle)
    threshold: Floats = (low + high) * HALF
    return threshold


def _compute_spike_drifts(config: _Config, counts: Floats) -> Floats:
    """For each step, return how much a spike of the neuron at that step would change its total weight under STDP."""
    drifts, trace = np.empty_like(counts), np.zeros_like(counts[:, 0])
    for t in range(counts.shape[1]):
        trace = config.potentiation_leak * trace + counts[:, t]
        drifts[:, t] = config.potentiation * trace
    trace = np.zeros_like(trace)
    for t in reversed(range(counts.shape[1])):
        drifts[:, t] -= config.depression * trace
        trace = config.depression_leak * trace + counts[:, t]
    return drifts


def _compute_drift(config: _Config, x: Floats, threshold: Floats, drifts: Floats) -> npt.NDArray[np.float64]:
    """Return each neuron's drift: the sum of `drifts` [R, L, B] over the steps at which the neuron fires.

    Like the compiled kernel, this sums over the tokens in float32, and then over the sequences in float64.
    """
    sums = np.zeros_like(x[:, 0])
    for t, fired in enumerate(_simulate(config, x, threshold)):
        sums += np.where(fired, drifts[:, t], F(0))
    total = np.zeros(len(x))
    for b in range(sums.shape[1]):
        total += sums[:, b]
    return total


def _find_offset(config: _Config, x: Floats, counts: Floats, rms: Floats) -> Floats:
    """Find by bisection the offset at which each neuron's drift is zero. `rms` is the RMS of each neuron's weights.

    The drift is discontinuous, because it jumps whenever a spike appears or disappears. The last offset tried may
    therefore not be the best one, so this returns the offset whose drift was closest to zero.
    """
    drifts = _compute_spike_drifts(config, counts)
    low, high = -config.max_offset * rms, config.max_offset * rms
    best_offset, best_drift = np.zeros_like(rms), np.full(len(rms), np.inf)
    for _ in range(config.drift_steps):
        middle = (low + high) * HALF
        shifted = x + middle[:, None, None] * counts
        drift = _compute_drift(config, shifted, _find_threshold(config, shifted), drifts)
        is_better, is_positive = np.abs(drift) < best_drift, drift > 0.0
        best_offset = np.where(is_better, middle, best_offset)
        best_drift = np.where(is_better, np.abs(drift), best_drift)
        low, high = np.where(is_positive, low, middle), np.where(is_positive, middle, high)
    return best_offset


def _root_mean_square(weights: Floats) -> Floats:
    total = np.zeros(len(weights))
    for k in range(weights.shape[1]):
        total += weights[:, k].astype(np.float64) * weights[:, k].astype(np.float64)
    root: Floats = np.sqrt(total / weights.shape[1]).astype(np.float32)
    return root
