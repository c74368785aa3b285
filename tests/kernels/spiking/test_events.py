"""Test that the event-driven step is bit-identical across implementations and between push and pull mode."""

from __future__ import annotations

from dataclasses import fields, replace

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from spikemesh.kernels import native
from spikemesh.kernels.spiking.event_network import NUM_LANES, TO_READOUT, TO_STREAM, EventNetwork
from spikemesh.kernels.spiking.events import EventRunner, EventState
from spikemesh.kernels.spiking.events_reference import fused_multiply_add
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType, unpack_int4
from spikemesh.kernels.spiking.synapses import SynapseLists, group_by_owner, group_by_target
from tests.kernels.implementations import COMPILED
from tests.kernels.spiking.networks import NetworkSpec, backend_arguments, block_specs, make_network, run, specs

NUM_TOKENS = 6
EXAMPLE = NetworkSpec(
    seed=6,
    width=12,
    sizes=(None, 30, None, 32, None),
    num_input_delays=3,
    num_axon_delays=2,
    density=0.3,
    dtype=WeightDType.FLOAT,
)


def _tokens(spec: NetworkSpec, lanes: int) -> npt.NDArray[np.int32]:
    rng = np.random.default_rng(spec.seed + 1)
    tokens = rng.integers(0, 256, (NUM_TOKENS, lanes), np.int32)
    return np.where(rng.random(tokens.shape) < 0.2, ord("\n"), tokens).astype(np.int32)


@settings(max_examples=60, deadline=None)
@given(specs, st.booleans(), st.sampled_from([1, 9, NUM_LANES]))
def test_compiled_step_matches_reference(spec: NetworkSpec, pull: bool, num_sequences: int) -> None:
    network = make_network(spec, pull=pull)
    _assert_matches_reference(network, _tokens(spec, network.num_lanes), num_sequences)


@settings(max_examples=40, deadline=None)
@given(block_specs)
def test_compiled_blocks_match_reference(spec: NetworkSpec) -> None:
    _assert_matches_reference(make_network(spec), _tokens(spec, 1), 1)


@pytest.mark.parametrize("dtype", [WeightDType.INT8, WeightDType.INT4])
def test_extreme_integers_do_not_overflow(dtype: WeightDType) -> None:
    """Every neuron emits three spikes, and every weight is -128 or -8, which only a hostile file contains."""
    network = make_network(replace(EXAMPLE, dtype=dtype, num_groups=1, width=300, bursting=1.0))
    populations = [replace(p, threshold=np.full_like(p.threshold, -1e30)) for p in network.populations]
    for projection in network.projections:
        blocks = projection.blocks
        assert isinstance(blocks, QuantizedTensor)
        blocks.values[:] = 0x88 if blocks.weight_dtype is WeightDType.INT4 else -128
    _assert_matches_reference(replace(network, populations=tuple(populations)), _tokens(EXAMPLE, 1), 1)


def _assert_matches_reference(network: EventNetwork, tokens: npt.NDArray[np.int32], num_sequences: int) -> None:
    expected, state = run("numpy", network, tokens, num_sequences=num_sequences)
    assert np.isfinite(expected).all()
    for name in COMPILED:
        logits, after = run(name, network, tokens, num_sequences=num_sequences)
        assert logits.tobytes() == expected.tobytes(), name
        for field in fields(EventState):
            assert getattr(after, field.name).tobytes() == getattr(state, field.name).tobytes(), (name, field.name)


@settings(max_examples=30, deadline=None)
@given(specs)
def test_push_and_pull_modes_are_bit_identical(spec: NetworkSpec) -> None:
    alone, together = make_network(spec), make_network(spec, pull=True)
    tokens = _tokens(spec, NUM_LANES)
    name = COMPILED[0]
    logits, state = run(name, together, tokens)
    spikes = np.zeros_like(state.spike_counts)
    for lane in range(NUM_LANES):
        expected, after = run(name, alone, np.ascontiguousarray(tokens[:, lane : lane + 1]))
        assert logits[:, lane].tobytes() == expected[:, 0].tobytes()
        assert state.potentials[:, lane].tobytes() == after.potentials[:, 0].tobytes()
        spikes += after.spike_counts
    assert np.array_equal(state.spike_counts, spikes)


def test_example_network_exercises_all_features() -> None:
    """Check that the comparisons are not vacuous: neurons fire at moderate rates, and the lanes differ."""
    logits, state = run("numpy", make_network(EXAMPLE, pull=True), _tokens(EXAMPLE, NUM_LANES))
    neurons = make_network(EXAMPLE).populations
    max_spikes = np.array([len(population.leak) * (3 if population.bursts else 1) for population in neurons])
    rates = state.spike_counts / (max_spikes * NUM_TOKENS * NUM_LANES)
    assert (rates > 0.05).all() and (rates < 0.95).all()
    assert {population.bursts for population in neurons} == {False, True} and state.match_lengths.any()
    assert state.fast_state.any()
    assert len({row.tobytes() for row in logits[-1]}) == NUM_LANES


def test_only_active_lanes_count_spikes() -> None:
    network = make_network(EXAMPLE, pull=True)
    states = [EventState.initial(network) for _ in range(2)]
    tokens, logits = _tokens(EXAMPLE, NUM_LANES)[0], np.empty((NUM_LANES, 256), np.float32)
    for state, num_sequences in zip(states, (NUM_LANES, 9), strict=True):
        EventRunner(network).step(0, tokens, state, logits, num_sequences=num_sequences)
    assert (states[1].spike_counts < states[0].spike_counts).all() and (states[1].spike_counts > 0).all()
    assert states[0].potentials.tobytes() == states[1].potentials.tobytes()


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


matrices = hnp.arrays(
    np.float32,
    hnp.array_shapes(min_dims=2, max_dims=2, max_side=12),
    elements=st.one_of(st.just(0.0), st.floats(-4, 4, width=32)),
)


def _dense(synapses: SynapseLists, dtype: WeightDType, num_others: int) -> npt.NDArray[np.float64]:
    """Convert synapse lists to a dense matrix [lists, num_others]."""
    weights = unpack_int4(synapses.weights[:, None], 2).ravel() if dtype is WeightDType.INT4 else synapses.weights
    dense = np.zeros((len(synapses.starts) - 1, num_others))
    for i, (start, stop) in enumerate(zip(synapses.starts[:-1], synapses.starts[1:], strict=True)):
        indices = synapses.indices[start:stop][weights[start:stop] != 0]
        assert np.all(np.diff(indices.astype(int)) > 0), "indices must ascend, since that is the summation order"
        np.add.at(dense[i], synapses.indices[start:stop], weights[start:stop])
    return dense


@settings(deadline=None)
@given(matrices, st.sampled_from(WeightDType))
def test_synapse_lists_reproduce_the_matrix(matrix: npt.NDArray[np.float32], dtype: WeightDType) -> None:
    weights = matrix if dtype is WeightDType.FLOAT else matrix.astype(np.int8)
    targets, sources = np.nonzero(weights)
    by_source = group_by_owner(sources, targets, weights[targets, sources], weights.shape[1], dtype)
    by_target = group_by_target(by_source, len(weights), dtype)
    assert np.array_equal(_dense(by_source, dtype, len(weights)).T, weights)
    assert np.array_equal(_dense(by_target, dtype, weights.shape[1]), weights)
    if dtype is not WeightDType.INT4:
        assert len(by_source.indices) == len(by_target.indices) == np.count_nonzero(weights)


# Only the compiled class validates its arguments, because only it could access invalid memory.


def _without_last(array: npt.NDArray[np.generic]) -> npt.NDArray[np.generic]:
    return array[:-1]


@pytest.mark.parametrize("pull", [False, True])
@pytest.mark.parametrize("dtype", WeightDType)
def test_rejects_inconsistent_networks(dtype: WeightDType, pull: bool) -> None:
    network = make_network(NetworkSpec(**{**EXAMPLE.__dict__, "dtype": dtype}), pull=pull)
    valid = backend_arguments(network)
    native.EventRunner(*valid)
    populations, projections, table, (weight, decay, *others) = valid[4], valid[5], valid[8][2], valid[9]
    leak, threshold, _, bursts, _, delays, (starts, indices, weights), outgoing = populations[0]

    def first(**changes: object) -> list[object]:
        """Return the populations with `changes` applied to the first one, which reads the stream."""
        parts = {"leak": leak, "threshold": threshold, "reads_stream": True, "bursts": bursts, "fast_weights": False}
        parts |= {"delays": delays}
        synapses = {"starts": starts, "indices": indices, "weights": weights}
        synapses |= {name: value for name, value in changes.items() if name in synapses}
        parts |= {"synapses": tuple(synapses.values()), "outgoing": outgoing}
        parts |= {name: value for name, value in changes.items() if name in parts}
        return [tuple(parts.values()), *populations[1:]]

    def projection(i: int, *new: object) -> list[object]:
        return [*projections[:i], (*new, *projections[i][len(new) :]), *projections[i + 1 :]]

    bad_starts, bad_indices = starts.copy(), indices.copy()
    bad_starts[1], bad_indices[-1] = starts[2] + 2, 60_000
    to_stream = next(i for i, (_, target, _) in enumerate(projections) if target == TO_STREAM)
    to_neurons = next(i for i, (_, target, _) in enumerate(projections) if target >= 0)
    to_readout = len(projections) - 1
    cases: list[tuple[int, object]] = [
        (0, 3),
        (2, valid[2][:-1]),
        (2, valid[2][:0]),
        (3, valid[3][:-1]),
        (3, valid[3][:0]),
        (4, populations[:-2]),
        (4, first(leak=leak[:-1])),
        (4, first(leak=leak[:-1], threshold=threshold[:-1])),
        (4, first(reads_stream=False)),
        (4, first(fast_weights=True)),
        (4, first(delays=0)),
        (4, first(synapses=None)),
        (4, first(outgoing=[*outgoing, len(projections)])),
        (4, first(outgoing=[*outgoing, -1])),
        (4, first(outgoing=[*outgoing, outgoing[0]])),
        (4, first(outgoing=outgoing[:-1])),
        (4, first(starts=starts[:-1])),
        (4, first(starts=bad_starts)),
        (4, first(starts=starts + np.uint32(2))),
        (4, first(indices=bad_indices)),
        (4, first(indices=indices[:-1])),
        (4, first(weights=weights[:-1])),
        (5, projections[:-1]),
        (5, projection(0, 0)),
        (5, projection(to_stream, 13)),
        (5, projection(to_stream, 12, TO_READOUT)),
        (5, projection(to_stream, 12, -3)),
        (5, projection(to_neurons, 30, 0)),
        (5, projection(to_neurons, 30, len(populations))),
        (5, projection(to_neurons, 30, 2)),
        (5, projection(to_readout, 256, TO_STREAM)),
        (6, valid[6][:-1]),
        (7, valid[7][:-1]),
        *((8, [(order, *table[1:])]) for order in (-2, 4)),
        *((8, [(2, 0, width, *table[3:])]) for width in (0, 13, len(table[3]) + 1)),
        *((8, [(2, first, 1, *table[3:])]) for first in (-1, 12)),
        (8, [(2, 0, table[2], table[3][:0], None)]),
        *((8, [(-1, 0, 1, np.ones(4 * num_rows, np.uint8), None)]) for num_rows in (1, 65_537)),
        (8, [(2, 0, 1, np.ones(8, np.uint8), np.ones(7, np.float32))]),
        (8, [(2, 0, 1, np.ones(9, np.uint8)[1:], None)]),
        (9, (weight[:1], decay, *others)),
        (9, (np.ones(257, np.float32), decay, *others)),
        (9, (weight, decay[:0], *others)),
    ]
    if dtype is not WeightDType.FLOAT:
        cases.append((5, projection(0, *projections[0][:2], None)))
        cases.append((5, projection(0, *projections[0][:2], projections[0][2][:-1])))
    if dtype is WeightDType.INT4:
        odd = starts.copy()
        odd[1:-1] += 1
        cases.append((4, first(starts=odd)))
    for argument_index, value in cases:
        with pytest.raises(ValueError):
            native.EventRunner(*[value if i == argument_index else argument for i, argument in enumerate(valid)])
            pytest.fail(f"accepted: {argument_index}, {value!s:.300}")


@pytest.mark.parametrize("dtype", WeightDType)
def test_rejects_inconsistent_blocks(dtype: WeightDType) -> None:
    *others, (slots, blocks) = backend_arguments(make_network(replace(EXAMPLE, dtype=dtype, num_groups=2)))
    native.EventRunner(*others, (slots, blocks))
    own_dtype, groups, raw = blocks[-1]
    bad_blocks = [(3, groups, raw), (int(dtype is WeightDType.FLOAT), groups, raw)]
    bad_blocks += [(own_dtype, bad_groups, raw) for bad_groups in (-1, 0, 3, 256)]
    bad_blocks += [(own_dtype, groups, bad) for bad in (raw[:0], raw[:-1], raw[:-groups], np.tile(raw, 2))]
    cases = [None, (slots[:-1], blocks), (slots, blocks[:-1])]
    cases += [([bad, *slots[1:]], blocks) for bad in (slots[0][:-1], slots[0] + np.uint16(1))]
    cases += [(slots, [*blocks[:-1], bad]) for bad in bad_blocks]
    for case in cases:
        with pytest.raises(ValueError):
            native.EventRunner(*others, case)
    with pytest.raises(ValueError, match="push mode"):
        native.EventRunner(others[0], True, *others[2:], (slots, blocks))


def test_step_rejects_invalid_arguments() -> None:
    network = make_network(EXAMPLE)
    events = native.EventRunner(*backend_arguments(network))
    state = EventState.initial(network)
    valid = [0, np.zeros(1, np.int32), 1, 0, *state.flatten(), np.zeros(256, np.float32)]
    events.step(*valid)
    cases: list[tuple[int, object]] = [(0, -1), (1, np.array([256], np.int32)), (1, np.array([-1], np.int32))]
    size = len(state.tokens)
    cases += [(3, -1), (1, np.zeros(2, np.int32)), (4, np.full(size, 256, np.int32)), (4, np.full(size, -2, np.int32))]
    cases += [(i, _without_last(valid[i])) for i in range(4, len(valid))]
    for argument_index, value in cases:
        with pytest.raises(ValueError):
            events.step(*[value if i == argument_index else argument for i, argument in enumerate(valid)])
    with pytest.raises(TypeError):
        events.step(*valid[:4], state.potentials.astype(np.float64).reshape(-1), *valid[5:])


def test_runner_keeps_network_arrays_alive() -> None:
    """The compiled runner holds references to its arrays, so Python may drop its own."""
    events = EventRunner(make_network(EXAMPLE))
    expected, _ = run("numpy", make_network(EXAMPLE), _tokens(EXAMPLE, 1))
    compiled, state, logits = events._stepper, EventState.initial(events.network), np.empty((1, 256), np.float32)
    del events
    garbage = [np.full(50, np.nan, np.float32) for _ in range(1000)]
    for position, token in enumerate(_tokens(EXAMPLE, 1)):
        compiled.step(position, token, 1, 0, *state.flatten(), logits.reshape(-1))
        assert logits.tobytes() == expected[position].tobytes()
    assert len(garbage) == 1000


def test_num_lanes_depends_on_the_mode() -> None:
    network: EventNetwork = make_network(EXAMPLE, pull=True)
    assert network.num_lanes == NUM_LANES
    assert make_network(EXAMPLE).num_lanes == 1
