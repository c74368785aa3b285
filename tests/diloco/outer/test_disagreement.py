"""Tests of `Disagreement`, with workers that each pull the weights toward a target of their own."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.diloco.outer.disagreement import DRIFT_RATE, Arrivals, Disagreement
from spikemesh.swarm.codec import WEIGHT_ONE
from spikemesh.utils.files import scratch
from tests.diloco.outer.test_optimizer import get_live, make_noise, make_optimizer, move, to_dense

TOGETHER = Arrivals(total_weight=1.0, has_others=True)


def make_disagreement(outer: OuterOptimizer, folder: Path | None = None) -> Disagreement:
    return Disagreement(outer, fixed_point_exponent=-26, scratch_folder=folder)


def train_pair(targets: list[np.ndarray], *, should_cancel: bool, folder: Path) -> tuple[list[bool | None], float]:
    """Let two workers take turns. Return their last measurements, and how far the last update moved the weights."""
    workers = [make_optimizer(topk_fraction=1.0) for _ in targets]
    disagreements = [make_disagreement(worker, folder) for worker in workers]
    measured: list[bool | None] = [None, None]
    for turn in range(40):
        index = turn % 2
        move(workers[index], 0.1 * (targets[index] - get_live(workers[index])))
        measured[index] = disagreements[index].measure(TOGETHER)
        if should_cancel:
            disagreements[index].cancel_drift(TOGETHER)
        result = workers[index].compute_update(2)
        disagreements[index].record_update(result)
        change = to_dense(result) * np.float32(result.weight / WEIGHT_ONE)
        for worker in workers:
            worker.rebase(worker.merged[:] + change)
    return measured, float(np.linalg.norm(change))


@pytest.mark.parametrize("is_different", [False, True])
def test_only_workers_with_different_targets_disagree(tmp_path: Path, *, is_different: bool) -> None:
    targets = [make_noise(0), make_noise(1 if is_different else 0)]
    measured, _ = train_pair(targets, should_cancel=False, folder=tmp_path)
    assert measured == [is_different, is_different]


def test_canceling_ends_the_tug_of_war(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 0)  # The drift is then on disk.
    targets = [make_noise(0), make_noise(1)]
    _, plain = train_pair(targets, should_cancel=False, folder=tmp_path)
    _, canceled = train_pair(targets, should_cancel=True, folder=tmp_path)
    assert canceled < plain / 10


def test_worker_has_no_opinion_until_others_have_trained() -> None:
    outer = make_optimizer()
    move(outer, make_noise(0))
    assert make_disagreement(outer).measure(Arrivals(total_weight=0.0, has_others=False)) is None


@given(seed=st.integers(0, 1000), poison_scale=st.floats(1e-3, 10))
def test_others_can_only_shrink_a_change_and_only_a_little(seed: int, poison_scale: float) -> None:
    outer = make_optimizer()
    disagreement = make_disagreement(outer)
    disagreement.cancel_drift(TOGETHER)
    outer.rebase(make_noise(seed, poison_scale))
    move(outer, make_noise(seed + 1))
    own = get_live(outer) - outer.merged[:]

    disagreement.cancel_drift(TOGETHER)
    kept = get_live(outer) - outer.merged[:]
    rounding = 1e-6 * poison_scale + 1e-7
    assert (kept >= np.minimum(own, 0) - rounding).all()
    assert (kept <= np.maximum(own, 0) + rounding).all()
    assert 0 < np.linalg.norm(own - kept) <= 1.01 * DRIFT_RATE * np.linalg.norm(own)
