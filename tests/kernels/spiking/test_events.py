"""Test that the event-driven step is bit-identical across implementations, and that it validates its arrays."""

from __future__ import annotations

from dataclasses import fields, replace

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from spikemesh.kernels import native
from spikemesh.kernels.spiking.event_network import TO_READOUT, TO_STREAM, EventNetwork
from spikemesh.kernels.spiking.events import EventRunner, EventState, _list_arguments
from spikemesh.kernels.spiking.events_reference import fused_multiply_add
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType
from tests.kernels.implementations import COMPILED
from tests.kernels.spiking.networks import NetworkSpec, make_network, run, specs

NUM_TOKENS = 16
EXAMPLE = NetworkSpec(
    seed=0,
    width=12,
    sizes=(None, 30, None, 32, None),
    num_input_delays=3,
    num_groups=2,
    dtype=WeightDType.FLOAT,
)


def _tokens(spec: NetworkSpec) -> list[int]:
    """Draw from a few bytes, so that the copy head finds matches."""
    rng = np.random.default_rng(spec.seed + 1)
    alphabet = [ord("\n"), *rng.integers(0, 256, 4)]
    return [int(token) for token in rng.choice(alphabet, NUM_TOKENS)]


@settings(max_examples=60, deadline=None)
@given(specs())
def test_compiled_step_matches_reference(spec: NetworkSpec) -> None:
    _assert_matches_reference(make_network(spec), _tokens(spec))


@pytest.mark.parametrize("dtype", [WeightDType.INT8, WeightDType.INT4])
def test_extreme_integers_do_not_overflow(dtype: WeightDType) -> None:
    """Every neuron emits three spikes, and every weight is -128 or -8, which only a hostile file contains."""
    network = make_network(replace(EXAMPLE, dtype=dtype, num_groups=1, width=300, bursting=1.0))
    populations = [replace(p, threshold=np.full_like(p.threshold, -1e30)) for p in network.populations]
    for projection in network.projections:
        blocks = projection.blocks
        assert isinstance(blocks, QuantizedTensor)
        blocks.values[:] = 0x88 if blocks.weight_dtype is WeightDType.INT4 else -128
    _assert_matches_reference(replace(network, populations=tuple(populations)), _tokens(EXAMPLE))


def _assert_matches_reference(network: EventNetwork, tokens: list[int]) -> None:
    expected, state = run("numpy", network, tokens)
    assert np.isfinite(expected).all()
    for name in COMPILED:
        logits, after = run(name, network, tokens)
        assert logits.tobytes() == expected.tobytes(), name
        for field in fields(EventState):
            assert getattr(after, field.name).tobytes() == getattr(state, field.name).tobytes(), (name, field.name)


def test_example_network_exercises_all_features() -> None:
    """Check that the comparisons are not vacuous: neurons fire at moderate rates, and the logits vary."""
    network = make_network(EXAMPLE)
    logits, state = run("numpy", network, _tokens(EXAMPLE))
    neurons = network.populations
    max_spikes = np.array([len(population.leak) * (3 if population.bursts else 1) for population in neurons])
    rates = state.spike_counts / (max_spikes * NUM_TOKENS)
    assert (rates > 0.05).all() and (rates < 0.95).all()
    assert {population.bursts for population in neurons} == {False, True} and state.match_lengths.any()
    assert state.fast_state.any()
    assert len({row.tobytes() for row in logits}) == NUM_TOKENS


floats32 = st.floats(width=32, allow_nan=False, allow_infinity=False, min_value=-(2.0**60), max_value=2.0**60)


@settings(deadline=None)
@given(hnp.arrays(np.float32, (3, 8), elements=floats32))
def test_reference_fused_multiply_add_rounds_once(values: npt.NDArray[np.float32]) -> None:
    from fractions import Fraction

    a, b, c = values
    for actual, *exact in zip(fused_multiply_add(a, b, c), a, b, c, strict=True):
        x, y, z = (Fraction(float(value)) for value in exact)
        error = abs(Fraction(float(actual)) - (x * y + z))
        below, above = np.nextafter(actual, -np.inf), np.nextafter(actual, np.inf)
        assert all(error <= abs(Fraction(float(other)) - (x * y + z)) for other in (below, above))


# Only the compiled class validates its arguments, because only it could access invalid memory.

EMBEDDING, DELAY_MIX, POPULATIONS, PROJECTIONS, READOUT_LEAK, BIAS, NGRAMS, COPY_HEAD = range(8)
POPULATION_FIELDS = ("leak", "threshold", "reads_stream", "bursts", "fast_weights", "slots", "outgoing")
PROJECTION_FIELDS = ("size", "target", "dtype", "groups", "weights", "scale")


@pytest.mark.parametrize("dtype", WeightDType)
def test_rejects_inconsistent_networks(dtype: WeightDType) -> None:
    valid = _list_arguments(make_network(replace(EXAMPLE, dtype=dtype)))
    native.EventRunner(*valid)
    populations = valid[POPULATIONS]
    projections = valid[PROJECTIONS]
    table = valid[NGRAMS][2]
    weight, decay, *others = valid[COPY_HEAD]
    leak, threshold, *_, slots, outgoing = populations[0]

    def first(**changes: object) -> tuple[int, object]:
        """Apply `changes` to the first population, which reads the stream."""
        parts = dict(zip(POPULATION_FIELDS, populations[0], strict=True)) | changes
        return POPULATIONS, [tuple(parts.values()), *populations[1:]]

    def projection(i: int, **changes: object) -> tuple[int, object]:
        parts = dict(zip(PROJECTION_FIELDS, projections[i], strict=True)) | changes
        return PROJECTIONS, [*projections[:i], tuple(parts.values()), *projections[i + 1 :]]

    targets = [target for _, target, *_ in projections]
    to_stream = targets.index(TO_STREAM)
    to_neurons = targets.index(1)
    to_readout = targets.index(TO_READOUT)
    *_, groups, raw, scale = projections[to_readout]
    cases: list[tuple[int, object]] = [
        *((index, valid[index][:-1]) for index in (EMBEDDING, DELAY_MIX, PROJECTIONS, READOUT_LEAK, BIAS)),
        *((index, valid[index][:0]) for index in (EMBEDDING, DELAY_MIX)),
        (POPULATIONS, populations[:-2]),
        first(leak=leak[:-1]),
        first(leak=leak[:-1], threshold=threshold[:-1]),
        first(reads_stream=False),
        first(fast_weights=True),
        first(slots=slots[:-1]),
        first(slots=slots + np.uint16(1)),
        first(outgoing=[*outgoing, len(projections)]),
        first(outgoing=[*outgoing, -1]),
        first(outgoing=[*outgoing, outgoing[0]]),
        first(outgoing=outgoing[:-1]),
        *(projection(to_stream, size=size) for size in (0, 14)),
        *(projection(to_stream, target=target) for target in (TO_READOUT, -3)),
        *(projection(to_neurons, target=target) for target in (0, 2, len(populations))),
        projection(to_readout, target=TO_STREAM),
        *(projection(to_readout, dtype=bad) for bad in (3, int(dtype is WeightDType.FLOAT))),
        *(projection(to_readout, groups=bad) for bad in (-1, 0, 3, 256)),
        *(projection(to_readout, weights=bad) for bad in (raw[:0], raw[:-1], raw[:-groups], np.tile(raw, 2))),
        *((NGRAMS, [(order, *table[1:])]) for order in (-2, 4)),
        *((NGRAMS, [(2, 0, width, *table[3:])]) for width in (0, 13, len(table[3]) + 1)),
        *((NGRAMS, [(2, channel, 1, *table[3:])]) for channel in (-1, 12)),
        (NGRAMS, [(2, 0, table[2], table[3][:0], None)]),
        *((NGRAMS, [(-1, 0, 1, np.ones(4 * num_rows, np.uint8), None)]) for num_rows in (1, 65_537)),
        (NGRAMS, [(2, 0, 1, np.ones(8, np.uint8), np.ones(7, np.float32))]),
        (NGRAMS, [(2, 0, 1, np.ones(9, np.uint8)[1:], None)]),
        (COPY_HEAD, (weight[:1], decay, *others)),
        (COPY_HEAD, (np.ones(257, np.float32), decay, *others)),
        (COPY_HEAD, (weight, decay[:0], *others)),
    ]
    if dtype is not WeightDType.FLOAT:
        cases += [projection(to_readout, scale=bad) for bad in (None, scale[:-1])]
    for argument_index, value in cases:
        with pytest.raises(ValueError):
            native.EventRunner(*[value if i == argument_index else argument for i, argument in enumerate(valid)])
            pytest.fail(f"accepted: {argument_index}, {value!s:.300}")


def test_step_rejects_invalid_arguments() -> None:
    runner = EventRunner(make_network(EXAMPLE))
    state = EventState.initial(runner.network)
    logits = np.zeros(256, np.float32)
    valid = {"position": 0, "token": 0, "state": state, "logits": logits}
    runner.step(**valid)
    cases = [{"position": -1}, {"token": 256}, {"token": -1}, {"num_generated": -1}, {"logits": logits[:-1]}]
    cases += [{"state": replace(state, tokens=np.full_like(state.tokens, bad))} for bad in (256, -2)]
    cases += [{"state": replace(state, **{name: array[:-1]})} for name, array in vars(state).items()]
    for case in cases:
        with pytest.raises(ValueError):
            runner.step(**valid | case)
    with pytest.raises(TypeError):
        runner.step(0, 0, replace(state, potentials=state.potentials.astype(np.float64)), logits)


def test_runner_keeps_network_arrays_alive() -> None:
    """The compiled runner holds references to its arrays, so Python may drop its own."""
    expected, _ = run("numpy", make_network(EXAMPLE), _tokens(EXAMPLE))
    runner = EventRunner(make_network(EXAMPLE))
    state = EventState.initial(runner.network)
    logits = np.empty(256, np.float32)
    del runner.network
    garbage = [np.full(50, np.nan, np.float32) for _ in range(1000)]
    for position, token in enumerate(_tokens(EXAMPLE)):
        runner.step(position, token, state, logits, num_generated=position // 3)
        assert logits.tobytes() == expected[position].tobytes()
    assert len(garbage) == 1000
