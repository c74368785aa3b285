"""Test that neuron calibration is bit-identical everywhere, reaches the target rate and cancels the STDP drift."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from spikemesh.kernels.spiking.calibration import (
    CalibrationConfig,
    IncomingSynapses,
    calibrate_bursts,
    calibrate_neurons,
)
from spikemesh.kernels.spiking.spikes import num_bit_bytes, pack_rows, unpack_rows
from tests.kernels.guards import Floats
from tests.kernels.implementations import ALL, using

CONFIG = CalibrationConfig(
    num_steps=1,
    num_sequences=1,
    max_spikes=1,
    leak=0.15,
    rate_steps=12,
    drift_steps=6,
    potentiation_leak=0.78,
    depression_leak=0.78,
    potentiation=1.0,
    depression=1.02,
    max_offset=1.0,
)


@dataclass(frozen=True)
class Case:
    config: CalibrationConfig
    currents: Floats
    columns: npt.NDArray[np.int32] | None
    weights: Floats
    inputs: npt.NDArray[np.bool_]
    num_threads: int

    @property
    def num_bits(self) -> int:
        return num_bit_bytes(len(self.currents) + 3, self.config.num_tokens)


def make_case(
    seed: int, *, rows: int, steps: int, sequences: int, inputs: int, fan_in: int | None, rate: float = 0.2
) -> Case:
    rng, tokens = np.random.default_rng(seed), steps * sequences
    columns = None
    if fan_in is not None:
        columns = np.sort(np.argsort(rng.random((rows, inputs)), axis=1)[:, :fan_in]).astype(np.int32)
    return Case(
        replace(CONFIG, num_steps=steps, num_sequences=sequences, max_spikes=int(rate * tokens)),
        rng.standard_normal((rows, tokens)).astype(np.float32),
        columns,
        rng.standard_normal((rows, fan_in or 0)).astype(np.float32),
        rng.random((inputs, tokens)) < 0.3,
        1 + seed % 3,
    )


@st.composite
def cases(draw: st.DrawFn) -> Case:
    inputs = draw(st.integers(1, 40))
    return make_case(
        draw(st.integers(0, 2**32)),
        rows=draw(st.integers(0, 5)),
        steps=draw(st.sampled_from([1, 2, 9, 33])),
        sequences=draw(st.sampled_from([1, 3, 15, 16, 17, 40])),
        inputs=inputs,
        fan_in=draw(st.one_of(st.none(), st.integers(1, inputs))),
        rate=draw(st.sampled_from([0.0, 0.2, 0.9])),
    )


def calibrate(name: str, case: Case) -> tuple[Floats, Floats, Floats, npt.NDArray[np.uint8]]:
    """Return the thresholds, currents, weights and packed spikes. The case's neurons start at index 3."""
    currents, weights, bits = case.currents.copy(), case.weights.copy(), np.zeros(case.num_bits, np.uint8)
    with using(name):
        incoming = None
        if case.columns is not None:
            incoming = IncomingSynapses(case.columns, weights, pack_rows(case.inputs), len(case.inputs))
        thresholds = calibrate_neurons(
            case.config,
            currents,
            incoming,
            spikes=bits,
            first_neuron=3,
            num_neurons=len(currents) + 3,
            num_threads=case.num_threads,
        )
    return thresholds, currents, weights, bits


@given(cases())
@settings(max_examples=40, deadline=None)
def test_implementations_are_bit_identical(case: Case) -> None:
    assert len({b"".join(part.tobytes() for part in calibrate(name, case)) for name in ALL}) == 1


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("fan_in", [None, 12])
def test_neurons_reach_target_rate_and_other_rows_are_untouched(name: str, fan_in: int | None) -> None:
    case = make_case(1, rows=6, steps=60, sequences=9, inputs=40, fan_in=fan_in)
    thresholds, currents, weights, bits = calibrate(name, case)
    spikes = unpack_rows(bits, 9, case.config.num_tokens)
    assert not spikes[:3].any()
    np.testing.assert_allclose(spikes[3:].mean(1), 0.2, atol=0.02)
    if fan_in is None:
        assert np.array_equal(currents, case.currents)
    else:
        shifted, matrix = weights - case.weights, np.zeros((6, 40))
        np.testing.assert_allclose(shifted, shifted[:, :1].repeat(12, 1), atol=1e-6)
        assert (np.abs(shifted) > 1e-3).any()
        np.put_along_axis(matrix, np.asarray(case.columns), weights.astype(np.float64), axis=1)
        np.testing.assert_allclose(currents, case.currents + matrix @ case.inputs, atol=1e-4)
    potentials = np.zeros((6, 9))
    for x, fired in zip(
        currents.reshape(6, 60, 9).transpose(1, 0, 2), spikes[3:].reshape(6, 60, 9).transpose(1, 0, 2), strict=True
    ):
        potentials = 0.15 * potentials + x
        is_clear = np.abs(potentials - thresholds[:, None]) > 1e-4
        assert np.array_equal((potentials >= thresholds[:, None])[is_clear], fired[is_clear])
        potentials[fired] = 0


@given(cases())
@settings(max_examples=40, deadline=None)
def test_burst_levels_are_nested_and_need_positive_input(case: Case) -> None:
    """This would fail with negative thresholds, whose multiples are reached at lower potentials."""
    assume(len(case.currents) > 0)
    thresholds, currents, _, bits = calibrate("numpy", case)
    planes = bits, np.zeros_like(bits), np.zeros_like(bits)
    num_neurons = len(currents) + 3
    calibrate_bursts(case.config, currents, thresholds, spikes=planes, first_neuron=3, num_neurons=num_neurons)
    once, twice, thrice = (unpack_rows(plane, num_neurons, case.config.num_tokens) for plane in planes)
    assert (thresholds > 0).all()
    assert not (twice & ~once).any()
    assert not (thrice & ~twice).any()
    assert not (once[3:] & (np.maximum.accumulate(currents, 1) <= 0)).any()


@pytest.mark.parametrize("name", ALL)
def test_offset_cancels_stdp_drift(name: str) -> None:
    """Compute the drift from every spike pair, as the STDP rule defines it, with and without the offset."""
    case = make_case(2, rows=8, steps=100, sequences=12, inputs=40, fan_in=12)
    longer_search = replace(case.config, drift_steps=10)
    before, after = (
        compute_drifts(calibrate(name, replace(case, config=config)), case)
        for config in (replace(longer_search, max_offset=0.0), longer_search)
    )
    assert np.abs(after).mean() < 0.2 * np.abs(before).mean()


def compute_drifts(result: tuple[Floats, Floats, Floats, npt.NDArray[np.uint8]], case: Case) -> npt.NDArray[np.float64]:
    config, shape = case.config, (-1, case.config.num_steps, case.config.num_sequences)
    fired = unpack_rows(result[3], len(case.currents) + 3, config.num_tokens)[3:].reshape(shape).astype(np.float64)
    counts = np.stack([case.inputs[columns].sum(0) for columns in np.asarray(case.columns)]).reshape(shape)
    total = np.zeros(len(fired))
    for post in range(config.num_steps):
        for pre in range(config.num_steps):
            lag = post - pre
            weight = (
                config.potentiation * config.potentiation_leak**lag
                if lag >= 0
                else -config.depression * config.depression_leak ** (-lag - 1)
            )
            total += weight * (fired[:, post] * counts[:, pre]).sum(1)
    return total


@pytest.mark.parametrize("name", ALL)
def test_rejects_invalid_arguments(name: str) -> None:
    case = make_case(3, rows=2, steps=4, sequences=2, inputs=5, fan_in=3)
    out_of_range = np.asarray(case.columns).copy()
    out_of_range[1, 2] = 5
    with pytest.raises(ValueError, match="column index is out of range"):
        calibrate(name, replace(case, columns=out_of_range))
    with pytest.raises(ValueError, match="currents"):
        calibrate(name, replace(case, config=replace(case.config, num_steps=5)))
