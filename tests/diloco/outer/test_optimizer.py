"""Tests for `OuterOptimizer` on a plain array, with inner optimizers whose effect is known exactly."""

from __future__ import annotations

import itertools
import math
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from spikemesh.diloco.outer import OuterConfig, OuterOptimizer, ParameterVector
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.outer.step import UNSENT_DECAY, compute_momentum
from spikemesh.diloco.rounds.saved_state import open_state
from spikemesh.errors import UpdateWithheld
from spikemesh.swarm.codec import WEIGHT_ONE, iter_tensor_file_parts, view_weights, write_tensors
from spikemesh.swarm.codec.checksum import append_checksum
from spikemesh.utils.coordinates import CHUNK_COORDINATES, LrMultiplier, Vector, vector
from spikemesh.utils.files import scratch, write_file_atomic
from testbed.deltas import decode_delta

SIZE = 512


def make_optimizer(
    topk_fraction: float = 0.25, size: int = SIZE, lr_factors: tuple[float, float] = (1.0, 1.0), **options: Any
) -> OuterOptimizer:
    """`lr_factors` are the learning-rate multipliers of the two halves of the vector."""
    halves = slice(0, size // 2), slice(size // 2, size)
    multipliers = [*map(LrMultiplier, halves, lr_factors)]
    config = OuterConfig(topk_fraction=topk_fraction)
    return OuterOptimizer(np.zeros(size, np.float32), config, lr_multipliers=multipliers, **options)


def get_live(optimizer: OuterOptimizer) -> np.ndarray:
    return optimizer.live[:].copy()


def move(optimizer: OuterOptimizer, change: np.ndarray | float) -> None:
    optimizer.live[:] = (get_live(optimizer) + change).astype(np.float32)


def make_noise(seed: int, scale: float = 0.05) -> np.ndarray:
    return (np.random.default_rng(seed).standard_normal(SIZE) * scale).astype(np.float32)


def to_dense(update: RoundResult) -> np.ndarray:
    delta = decode_delta(update.delta, num_coordinates=SIZE)
    sent = np.zeros(SIZE, np.float32)
    sent[delta.indices] = delta.dequantize(-26)
    return sent


def run_round(
    workers: list[OuterOptimizer],
    train: Callable[[np.ndarray], np.ndarray | float],
    finishing: list[OuterOptimizer] | None = None,
    **options: Any,
) -> np.ndarray:
    """Let the `finishing` workers (by default all) train and publish at once. Return the change of the merged weights.

    `train` maps the live weights to their change in one round.
    """
    change = np.zeros(SIZE, np.float32)
    for worker in finishing or workers:
        move(worker, train(get_live(worker)))
        update = worker.compute_update(len(workers), **options)
        change += to_dense(update) * np.float32(update.weight / WEIGHT_ONE)
    for worker in workers:
        worker.rebase(worker.merged + change)
    return change


@given(st.sampled_from([1 / 64, 0.25, 1.0]), st.integers(1, 100), st.integers(0, 1000))
def test_unsent_changes_and_momentum_stay_in_the_model(topk_fraction: float, num_workers: int, seed: int) -> None:
    optimizer = make_optimizer(topk_fraction)
    for number in range(1, 4):
        optimizer.rebase(make_noise(seed + 10 * number))
        move(optimizer, make_noise(seed + number))
        local_update = get_live(optimizer) - optimizer.merged
        update = optimizer.compute_update(num_workers)
        sent = to_dense(update)
        momentum = compute_momentum(topk_fraction, num_workers, number)
        expected = UNSENT_DECAY * (local_update - sent) + momentum * sent
        np.testing.assert_allclose(get_live(optimizer) - optimizer.merged, expected, atol=1e-6)
        assert len(decode_delta(update.delta, num_coordinates=SIZE).indices) == topk_fraction * SIZE


@pytest.mark.parametrize(
    ("topk_fraction", "num_workers", "lockstep"),
    [
        (1 / 16, 1, True),
        (1 / 16, 4, True),
        (0.25, 4, False),
        (1.0, 4, True),
        pytest.param(1 / 16, 16, False, marks=pytest.mark.long),
        pytest.param(0.25, 16, True, marks=pytest.mark.long),
    ],
)
def test_workers_reach_the_minimum_of_a_quadratic(topk_fraction: float, num_workers: int, lockstep: bool) -> None:
    """A round covers between 2 % and 60 % of the distance, depending on the coordinate.

    These workers are identical, so their updates overlap fully. Sixteen of them in lockstep at top 1/16 would
    oscillate.
    """
    workers = [make_optimizer(topk_fraction) for _ in range(num_workers)]
    minimum = make_noise(0, 0.3)
    rates = np.geomspace(0.02, 0.6, SIZE)
    for _ in range(100):
        for finishing in [workers] if lockstep else [[worker] for worker in workers]:
            run_round(workers, lambda live: rates * (minimum - live), finishing)
    assert np.linalg.norm(workers[0].merged - minimum) < 0.1 * np.linalg.norm(minimum)


def test_momentum_lengthens_steps_only_where_the_loss_keeps_falling() -> None:
    flat, steep = ([make_optimizer(1.0) for _ in range(8)] for _ in range(2))
    for number in range(1, 31):
        flat_change = run_round(flat, lambda _: 0.01)
        run_round(steep, lambda live, minimum=0.01 * number: minimum - live)
    assert flat_change.mean() == pytest.approx(0.02, rel=0.05), "eight dense updates have a momentum of 0.5"
    np.testing.assert_allclose(steep[0].merged, 0.3, atol=0.001)


def test_oversized_change_is_sent_over_several_rounds() -> None:
    optimizer = make_optimizer(1.0)
    changes = [run_round([optimizer], lambda live: 5 - live).max() for _ in range(8)]
    assert max(changes) < 2
    np.testing.assert_allclose(optimizer.merged, 5, rtol=0.01)


def test_top_k_is_relative_to_the_learning_rate() -> None:
    change = make_noise(3)[: SIZE // 2]
    scaled = make_optimizer(lr_factors=(2.0, 0.25))
    unscaled = make_optimizer()
    frozen = make_optimizer(lr_factors=(1.0, 0.0))
    for optimizer, factor in ((scaled, 1 / 8), (unscaled, 1 / 8), (frozen, 0)):
        move(optimizer, np.concatenate([change, change * factor]))
    first, second = to_dense(scaled.compute_update(1)).reshape(2, -1) != 0
    assert np.array_equal(first, second)
    for optimizer in (unscaled, frozen):
        assert not to_dense(optimizer.compute_update(1))[SIZE // 2 :].any()


@pytest.mark.parametrize("restarts", [False, True])
def test_scale_check_counts_only_the_current_round(restarts: bool) -> None:
    optimizer = make_optimizer(1 / 64)
    for _ in range(20):
        run_round([optimizer], lambda _: 0.01, max_change=0.011)
    assert np.mean(get_live(optimizer) - optimizer.merged) > 5 * 0.011
    if restarts:
        state = optimizer.state()
        optimizer = make_optimizer(1 / 64, merged=optimizer.merged)
        optimizer.load_state(view_weights(write_tensors(state)))
    run_round([optimizer], lambda _: 0.01, max_change=0.011)
    with pytest.raises(UpdateWithheld):
        run_round([optimizer], lambda _: 0.02, max_change=0.011)


def test_loss_check_compares_merged_weights_with_and_without_the_update() -> None:
    optimizer = make_optimizer()
    move(optimizer, np.abs(make_noise(0)))
    update = optimizer.compute_update(4)
    loss_change = optimizer.check_loss(update, lambda theta: 1000 + float(theta[:].sum()))
    assert loss_change == pytest.approx(to_dense(update).sum() * update.weight / WEIGHT_ONE, rel=1e-4)
    assert get_live(optimizer).all(), "the check does not lose the unsent changes"


def test_loss_check_can_read_any_slice_of_the_updated_weights() -> None:
    size = 2 * CHUNK_COORDINATES + 10
    rng = np.random.default_rng(0)
    optimizer = make_optimizer(size=size)
    optimizer.reset(rng.standard_normal(size, np.float32))
    move(optimizer, 0.05 * rng.standard_normal(size))
    update = optimizer.compute_update(4)
    sent = decode_delta(update.delta, num_coordinates=size)
    expected = optimizer.merged.copy()
    expected[sent.indices] += sent.dequantize(-26) * np.float32(update.weight / WEIGHT_ONE)

    evaluated: list[Vector] = []
    optimizer.check_loss(update, evaluated.append)
    bounds = [0, 7, CHUNK_COORDINATES, CHUNK_COORDINATES + 1, size - 3, size]
    for start, stop in itertools.combinations_with_replacement(bounds, 2):
        assert np.array_equal(evaluated[1][start:stop], expected[start:stop])


def test_rebase_of_several_tiles_keeps_the_local_update(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vector, "TILE_COORDINATES", 100)
    optimizer = make_optimizer()
    move(optimizer, make_noise(0))
    optimizer.rebase(Computed(make_noise(1)))
    assert np.array_equal(optimizer.merged, make_noise(1))
    assert np.array_equal(get_live(optimizer), make_noise(1) + make_noise(0))


def test_reset_makes_a_worker_like_a_new_one() -> None:
    used = make_optimizer()
    new = make_optimizer()
    for seed in range(5):
        move(used, make_noise(seed))
        used.compute_update(16)
    used.reset(make_noise(9))
    new.rebase(make_noise(9))
    assert write_tensors(used.state()) == write_tensors(new.state())


def test_merged_weights_are_loaded_temporarily_even_if_the_block_fails() -> None:
    optimizer = make_optimizer()
    optimizer.rebase(make_noise(0))
    move(optimizer, make_noise(1))
    before = write_tensors(optimizer.state())
    with pytest.raises(KeyError), optimizer.use_weights(optimizer.merged):
        assert np.array_equal(get_live(optimizer), make_noise(0))
        raise KeyError
    assert write_tensors(optimizer.state()) == before


@pytest.mark.parametrize("topk_fraction", [1 / 64, 1.0])
def test_tiles_select_like_one_global_top_k(monkeypatch: pytest.MonkeyPatch, topk_fraction: float) -> None:
    """The tensors meet inside a tile, and the changes grow along the vector, so a quota per tile would fail."""
    size = 3 * CHUNK_COORDINATES + 10
    results = []
    change = np.random.default_rng(0).standard_normal(size) * np.linspace(0.01, 0.02, size)
    for tile_size in (size, CHUNK_COORDINATES):
        monkeypatch.setattr(vector, "TILE_COORDINATES", tile_size)
        optimizer = make_optimizer(topk_fraction, size, lr_factors=(1.0, 1.5))
        move(optimizer, change)
        update = optimizer.compute_update(4)
        results.append((decode_delta(update.delta, num_coordinates=size), get_live(optimizer)))
    (whole, whole_live), (tiled, tiled_live) = results
    assert len(tiled.indices) == len(whole.indices) == math.ceil(topk_fraction * size)
    assert np.isin(tiled.indices, whole.indices).mean() > 0.97
    if topk_fraction == 1:
        assert tiled == whole and np.array_equal(tiled_live, whole_live)


class Zeros:
    """Merged weights that take no memory."""

    dtype = np.dtype(np.float32)

    def __init__(self, size: int) -> None:
        self.shape = (size,)

    def __getitem__(self, span: slice) -> np.ndarray:
        return np.zeros(len(range(*span.indices(*self.shape))), np.float32)


class Computed:
    """Merged weights that are not an array, and that count how many values were read."""

    dtype = np.dtype(np.float32)
    shape = (SIZE,)

    def __init__(self, values: np.ndarray) -> None:
        self._values = values
        self.num_read = 0

    def __getitem__(self, span: slice) -> np.ndarray:
        self.num_read += len(self._values[span])
        return self._values[span]


@pytest.mark.parametrize("max_heap_bytes", [1024, scratch.MAX_HEAP_BYTES], ids=["file", "memory"])
def test_merged_weights_are_computed_once_and_act_like_an_array(
    monkeypatch: pytest.MonkeyPatch, max_heap_bytes: int
) -> None:
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", max_heap_bytes)
    views = [Computed(make_noise(seed)) for seed in range(3)]
    outcomes = []
    for first, *later in (views, [make_noise(seed) for seed in range(3)]):
        optimizer = make_optimizer()
        optimizer.reset(first)
        for theta in later:
            move(optimizer, make_noise(9))
            update = optimizer.compute_update(4)
            loss_change = optimizer.check_loss(update, lambda values: 1000 + float(values[:].sum()))
            optimizer.rebase(theta)
            outcomes.append((update, loss_change, write_tensors(optimizer.state()), optimizer.merged.tobytes()))
    assert outcomes[:2] == outcomes[2:]
    assert [view.num_read for view in views] == [SIZE] * 3


def test_huge_merged_weights_need_no_file_and_survive_a_failed_rebase(monkeypatch: pytest.MonkeyPatch) -> None:
    class Failing(Computed):
        def __getitem__(self, span: slice) -> np.ndarray:
            if span.start == SIZE // 2 and self.num_read < SIZE:
                self.num_read = SIZE
                raise MemoryError
            return super().__getitem__(span)

    monkeypatch.setattr(vector, "TILE_COORDINATES", SIZE // 4)
    monkeypatch.setattr("spikemesh.diloco.outer.optimizer.MAX_COPY_BYTES", SIZE)
    monkeypatch.setattr("spikemesh.diloco.outer.optimizer.FileVector", None)
    optimizer = make_optimizer()
    optimizer.reset(Computed(make_noise(0)))
    move(optimizer, make_noise(9))
    theta = Failing(make_noise(1))
    with pytest.raises(MemoryError):
        optimizer.rebase(theta)
    np.testing.assert_allclose(get_live(optimizer) - optimizer.merged[:], make_noise(9), atol=1e-6)
    optimizer.rebase(theta)
    np.testing.assert_allclose(get_live(optimizer), make_noise(1) + make_noise(9), atol=1e-6)
    assert optimizer.merged is theta


def test_memory_does_not_grow_with_the_model(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1024)

    def measure_peak_bytes(size: int) -> int:
        live = ParameterVector(nn.ParameterDict({name: torch.zeros(size // 2) for name in "ab"}))
        config = OuterConfig(topk_fraction=1.0)
        optimizer = OuterOptimizer(live, config, merged=Zeros(size), scratch_folder=tmp_path)
        move(optimizer, 0.01)
        tracemalloc.start()  # It traces NumPy's arrays, but not the model's tensors.
        try:
            optimizer.check_loss(optimizer.compute_update(4), lambda _: 1.0)
            with optimizer.use_weights(optimizer.merged):
                pass
            optimizer.rebase(Zeros(size))
            write_file_atomic(tmp_path / "state", append_checksum(iter_tensor_file_parts(optimizer.state())))
            with open_state(tmp_path / "state") as state:
                optimizer.load_state(state)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    small = 4 * CHUNK_COORDINATES
    large = 36 * CHUNK_COORDINATES
    assert measure_peak_bytes(large) - measure_peak_bytes(small) < 0.1 * (large - small)
