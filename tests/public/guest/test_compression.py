"""Tests for what a guest's `OuterOptimizer` sends, and for what it keeps.

Shape letters: A is the number of parameters.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from spikemesh.diloco.learner import RoundSnapshot, RoundSummary
from spikemesh.diloco.mirror import Mirror
from spikemesh.diloco.outer import OuterConfig, OuterOptimizer
from spikemesh.diloco.outer.result import Participation
from spikemesh.diloco.outer.step import UNSENT_DECAY, Floats
from spikemesh.errors import UpdateWithheld
from spikemesh.lm.train.trainer import DeviceWeights
from spikemesh.public.fragments import Fragment
from spikemesh.public.guest.sending import MAX_MOMENTUM, FragmentSender, compute_guest_momentum
from spikemesh.public.signs import Selection, SignDelta, read_signs
from spikemesh.swarm.codec import view_weights, write_tensors
from spikemesh.utils.coordinates import CHUNK_COORDINATES, vector
from tests.diloco.outer.test_optimizer import SIZE, get_live, make_noise, make_optimizer, move

QUARTER_BYTES = Selection(4).count_bytes(SIZE)


def send(optimizer: OuterOptimizer, num_workers: int = 8, max_change: float = math.inf, **options: Any) -> Floats:
    """End a round, and return the values [A] that its aggregator reads."""
    sender = FragmentSender([Fragment(0, slice(0, optimizer.num_coordinates), ())])
    participation = Participation(num_workers, staleness=0.0)
    snapshot = RoundSnapshot(participation=participation, step=1, num_tokens=1, summary=RoundSummary(max_change))
    delta = sender.compress(optimizer, snapshot, 0, **options).delta
    return read_signs(delta, num_coordinates=optimizer.num_coordinates)[:]


@given(st.sampled_from([1, 2, 4]), st.integers(1, 100), st.integers(0, 1000))
def test_the_rounding_error_and_a_head_start_stay_in_the_model(stride: int, num_workers: int, seed: int) -> None:
    optimizer = make_optimizer(lr_factors=(2.0, 0.25))
    factors = np.repeat(np.array([2.0, 0.25], np.float32), SIZE // 2)
    for number in range(1, 4):
        optimizer.rebase(make_noise(seed + 10 * number))
        move(optimizer, make_noise(seed + number))
        local_update = get_live(optimizer) - optimizer.merged
        sent = send(optimizer, num_workers, max_bytes=Selection(stride).count_bytes(SIZE))
        assert np.array_equal(
            sent, SignDelta.from_values(local_update / factors, Selection(stride, number % stride))[:]
        )

        changes = factors * sent
        expected = UNSENT_DECAY * (local_update - changes) + compute_guest_momentum(num_workers, number) * changes
        np.testing.assert_allclose(get_live(optimizer) - optimizer.merged, expected, atol=1e-6)


def test_a_guest_among_many_takes_a_larger_head_start() -> None:
    momenta = [compute_guest_momentum(num_workers, 1000) for num_workers in (1, 1000)]
    assert momenta == pytest.approx([0.25, MAX_MOMENTUM], abs=0.01)


def test_a_frozen_tensor_stays_as_it_is_even_if_it_shares_a_group() -> None:
    optimizer = make_optimizer(size=100, lr_factors=(1.0, 0.0))
    move(optimizer, np.repeat([0.01, 0.0], 50))
    send(optimizer)
    assert get_live(optimizer)[:50].all() and not get_live(optimizer)[50:].any()


@pytest.mark.parametrize("max_bytes", [math.inf, QUARTER_BYTES])
def test_the_self_check_counts_only_the_current_round(max_bytes: float) -> None:
    optimizer = make_optimizer(lr_factors=(0.5, 0.5))
    for _ in range(20):
        move(optimizer, 0.005)
        send(optimizer, max_bytes=max_bytes, max_change=0.011)
    move(optimizer, 0.01)
    with pytest.raises(UpdateWithheld):
        send(optimizer, max_bytes=max_bytes, max_change=0.011)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_the_self_check_also_covers_the_groups_that_are_not_sent(value: float) -> None:
    optimizer = make_optimizer()
    optimizer.live[0:1] = np.array([value], np.float32)
    with pytest.raises(UpdateWithheld):
        send(optimizer, max_bytes=QUARTER_BYTES)


def test_a_restarted_guest_continues_its_rotation_and_its_head_start() -> None:
    optimizer = make_optimizer()
    for seed in range(2):
        move(optimizer, make_noise(seed))
        send(optimizer, max_bytes=QUARTER_BYTES)
    restarted = make_optimizer()
    restarted.load_state(view_weights(write_tensors(optimizer.state())))
    assert np.array_equal(send(restarted, max_bytes=QUARTER_BYTES), send(optimizer, max_bytes=QUARTER_BYTES))
    assert write_tensors(restarted.state()) == write_tensors(optimizer.state())


@pytest.mark.parametrize("max_bytes", [math.inf, 0])
def test_tiles_change_nothing(max_bytes: float, monkeypatch: pytest.MonkeyPatch) -> None:
    size = 2 * CHUNK_COORDINATES + 10
    outcomes = []
    for tile_size in (size, CHUNK_COORDINATES):
        monkeypatch.setattr(vector, "TILE_COORDINATES", tile_size)
        optimizer = make_optimizer(size=size, lr_factors=(1.0, 1.5))
        move(optimizer, 0.01 * np.random.default_rng(0).standard_normal(size))
        outcomes.append((send(optimizer, max_bytes=max_bytes), get_live(optimizer)))
    np.testing.assert_equal(outcomes[0], outcomes[1])


def test_steps_that_are_taken_while_a_mirror_is_compressed_go_into_the_next_update() -> None:
    model = nn.Linear(SIZE, 1, bias=False)
    weights = model.weight.detach().numpy()[0]
    mirror = Mirror(DeviceWeights(model), np.zeros(SIZE, np.float32))
    in_background = OuterOptimizer(mirror, OuterConfig())
    in_place = make_optimizer()
    for seed in (0, 2, 4):
        weights += make_noise(seed)
        mirror.read_model()
        move(in_place, make_noise(seed))
        np.testing.assert_allclose(send(in_background), send(in_place), atol=1e-6)

        weights += make_noise(seed + 1)
        mirror.update_model()
        move(in_place, make_noise(seed + 1))
        np.testing.assert_allclose(weights, get_live(in_place), atol=1e-6)
