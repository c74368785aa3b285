"""Test that the event-driven step is bit-identical across instruction sets, and that it validates its arrays.

`tests/lm/inference` compares it with the torch model.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings

from spikemesh.kernels import instruction_set, native
from spikemesh.kernels.spiking.event_network import EventCopyHead, Floats, get_values
from spikemesh.kernels.spiking.events import EventRunner, EventState, _describe_network
from spikemesh.kernels.spiking.lif import get_event_unit
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType
from tests.kernels.implementations import COMPILED
from tests.kernels.spiking.networks import NetworkSpec, make_network, run, specs

TOKENS = list(b"ab ab\nab aab abab\xff\0b a")
"""Few different bytes, so that the copy head finds matches."""


@settings(max_examples=40, deadline=None)
@given(specs())
def test_instruction_sets_are_bit_identical(spec: NetworkSpec) -> None:
    network = make_network(spec)
    expected, expected_state = run("generic", network, TOKENS)
    assert np.isfinite(expected).all()
    for name in set(COMPILED) - {"generic"}:
        logits, state = run(name, network, TOKENS)
        assert logits.tobytes() == expected.tobytes(), name
        for field, array in vars(state).items():
            assert array.tobytes() == getattr(expected_state, field).tobytes(), (name, field)


def test_example_network_exercises_all_features() -> None:
    """Check that the comparisons are not vacuous: neurons fire at moderate rates, and the logits vary."""
    network = make_network(NetworkSpec())
    logits, state = run(instruction_set, network, TOKENS)
    rates = state.spike_counts / np.array(network.population_sizes) / len(TOKENS)
    assert (rates > 0.05).all() and (rates < 0.95).all()
    assert all(array.any() for array in vars(state).values())
    assert len({row.tobytes() for row in logits}) == len(TOKENS)


@pytest.mark.parametrize("name", COMPILED)
@pytest.mark.parametrize(("dtype", "byte", "weight"), [(WeightDType.INT8, -128, -128), (WeightDType.INT4, 0x88, -8)])
def test_extreme_integers_do_not_overflow(name: str, dtype: WeightDType, byte: int, weight: int) -> None:
    """Every neuron sends the largest event, and every weight is -128 or -8, which only a hostile file contains."""
    network = replace(make_network(NetworkSpec(dtype=dtype, width=300)), copy_head=None)
    assert isinstance(network.w_head, QuantizedTensor)
    network.w_head.values[:] = byte
    network.head_input.neurons.threshold[:] = -1e30
    logits, _ = run(name, network, TOKENS[:1])
    np.testing.assert_allclose(logits, 300 * 127 * get_event_unit(127) * weight * network.w_head.scale, rtol=1e-6)


def test_rows_of_silent_neurons_are_not_read() -> None:
    network = make_network(NetworkSpec())
    block = network.blocks[0]
    block.hidden.threshold[::2] = np.inf
    expected, _ = run(instruction_set, network, TOKENS)
    rows = get_values(block.w_out).reshape(len(block.hidden.leak), -1)
    rows[block.hidden.permutation % 2 == 0] = np.nan
    logits, _ = run(instruction_set, network, TOKENS)
    assert np.array_equal(logits, expected)


def test_copy_head_forgets_text_beyond_its_span() -> None:
    network = make_network(NetworkSpec())
    assert network.copy_head is not None and len(TOKENS) > 3 * len(network.copy_head.decay)
    logits, _ = run(instruction_set, network, TOKENS)
    without, _ = run(instruction_set, replace(network, copy_head=None), TOKENS)
    expected = [_copy_naively(network.copy_head, TOKENS[: last + 1], last % 9 // 3) for last in range(len(TOKENS))]
    np.testing.assert_allclose(logits - without, expected, atol=1e-5)
    assert np.max(expected) > 0.1


def _copy_naively(head: EventCopyHead, text: list[int], num_generated: int) -> Floats:
    """Return the copy head's logits [256] after `text`."""
    recent = text[::-1]
    lengths = []
    for distance in range(1, min(len(head.decay) + 1, len(text))):
        agrees = [one == other for one, other in zip(recent, recent[distance:], strict=False)]
        lengths.append(min([*agrees, False].index(False), len(head.weight) - 1))
    scores = np.zeros(256, np.float32)
    for index, length in enumerate(lengths):
        if length > max(lengths[:num_generated], default=0):
            scores[recent[index]] += head.weight[length] * head.decay[index]
    return head.gain * scores / (head.prior + scores.sum())


SETTINGS = {"num_taps": 3, "max_event": 127, "unit": 0.125, "gate": True, "norm_epsilon": None}
"""The other arguments of the compiled runner for the default `NetworkSpec`."""


def _replace_at(nested: Any, path: tuple[int, ...], value: object) -> Any:
    """Return a copy of nested tuples and lists with another value at `path`."""
    if not path:
        return value
    items = list(nested)
    items[path[0]] = _replace_at(items[path[0]], path[1:], value)
    return type(nested)(items)


def _iter_arrays(nested: Any, path: tuple[int, ...] = ()) -> Iterator[tuple[tuple[int, ...], Any]]:
    if isinstance(nested, np.ndarray):
        yield path, nested
    elif isinstance(nested, tuple | list):
        for index, item in enumerate(nested):
            yield from _iter_arrays(item, (*path, index))


# The positions of some arguments, which bind_events.cpp describes.
TABLE = (1, 2)
BLOCK = (2, 0)
W_HEAD = (4,)
COPY_HEAD = (5,)


@pytest.mark.parametrize("dtype", WeightDType)
def test_rejects_arrays_of_the_wrong_size(dtype: WeightDType) -> None:
    valid = _describe_network(make_network(NetworkSpec(dtype=dtype)))
    native.EventRunner(valid, **SETTINGS)
    for path, array in _iter_arrays(valid):
        wrong = [array[:0]] if path[:1] == COPY_HEAD else [array[:0], array[:-1], np.append(array, array[:1])]
        for value in wrong:
            with pytest.raises(ValueError):
                native.EventRunner(_replace_at(valid, path, value), **SETTINGS)
                pytest.fail(f"accepted {len(value)} instead of {len(array)} values at {path}")


def test_rejects_inconsistent_networks() -> None:
    valid = _describe_network(make_network(NetworkSpec()))
    _, _, _, _, hidden, _ = valid[2][0]
    _, _, permutation = hidden
    _, _, weights, _ = valid[4]
    unaligned = np.zeros(len(weights) + 1, np.uint8)[1:]
    cases: list[tuple[tuple[int, ...], object]] = [
        ((*BLOCK, 0, 1), hidden),  # input neurons of another width
        *(((*BLOCK, 2), num_heads) for num_heads in (-1, 0, 1, 3, 1 << 27)),
        ((*BLOCK, 3), None),  # no w_memory
        *(((*BLOCK, 4, 2), permutation + np.int32(shift)) for shift in (-1, 1)),
        *(((*W_HEAD, 0), dtype) for dtype in (-1, 1, 2, 3)),
        *(((*W_HEAD, 1), num_groups) for num_groups in (-1, 0, 2, 3, 256)),
        ((*W_HEAD, 2), unaligned),
        (W_HEAD, (1, 1, weights[: len(weights) // 4], None)),  # integers without a scale
        *(((*TABLE, 0), order) for order in (-2, 65_537)),
        *(((*TABLE, 1), first_channel) for first_channel in (-1, 12)),
        *(((*TABLE, 2), width) for width in (0, 13)),
        *((TABLE, (-1, 0, 1, np.ones(4 * num_rows, np.uint8), None)) for num_rows in (1, 65_537)),
        (TABLE, (2, 0, 1, unaligned, None)),
        *(((*COPY_HEAD, 0), np.ones(size, np.float32)) for size in (1, 257)),
    ]
    for path, value in cases:
        with pytest.raises(ValueError):
            native.EventRunner(_replace_at(valid, path, value), **SETTINGS)
            pytest.fail(f"accepted {value!s:.300} at {path}")
    for change in ({"num_taps": 0}, {"num_taps": 2}, {"max_event": 0}, {"max_event": 128}, {"gate": False}):
        with pytest.raises(ValueError):
            native.EventRunner(valid, **SETTINGS | change)


def test_step_rejects_invalid_arguments() -> None:
    runner = EventRunner(make_network(NetworkSpec()))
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
    expected, _ = run(instruction_set, make_network(NetworkSpec()), TOKENS[:3])
    runner = EventRunner(make_network(NetworkSpec()))
    state = EventState.initial(runner.network)
    logits = np.empty(256, np.float32)
    del runner.network
    garbage = [np.full(size, np.nan, np.float32) for size in range(1000)]
    for position, token in enumerate(TOKENS[:3]):
        runner.step(position, token, state, logits)
        assert logits.tobytes() == expected[position].tobytes()
    assert len(garbage) == 1000
