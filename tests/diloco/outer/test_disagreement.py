"""Tests of `AgreementMeter` and `Drift`, with workers that each pull the weights toward a target of their own."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.diloco.outer.disagreement import DRIFT_RATE, AgreementMeter, Drift
from spikemesh.swarm.codec import WEIGHT_ONE
from spikemesh.utils.files import scratch
from tests.diloco.outer.test_optimizer import get_live, make_noise, make_optimizer, move, to_dense


def train_pair(targets: list[np.ndarray], *, should_cancel: bool, folder: Path) -> tuple[list[bool | None], float]:
    """Let two workers take turns. Return their last measurements, and how far the last update moved the weights."""
    workers = [make_optimizer(topk_fraction=1.0) for _ in targets]
    meters = [AgreementMeter(worker) for worker in workers]
    drifts: dict[int, Drift] = {}
    measured: list[bool | None] = [None, None]
    for turn in range(40):
        index = turn % 2
        move(workers[index], 0.1 * (targets[index] - get_live(workers[index])))
        measured[index] = meters[index].measure(have_others_trained=True)
        if index in drifts:
            drifts[index].cancel(total_weight=1.0)
        elif should_cancel:
            drifts[index] = Drift(workers[index], folder)
        result = workers[index].compute_update(2)
        meters[index].record_update(result)
        if should_cancel:
            drifts[index].record_update(result)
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
    assert AgreementMeter(outer).measure(have_others_trained=False) is None


@given(seed=st.integers(0, 1000), poison_scale=st.floats(1e-3, 10))
def test_others_can_only_rescale_a_change_and_only_a_little(seed: int, poison_scale: float) -> None:
    outer = make_optimizer()
    drift = Drift(outer, scratch_folder=None)
    outer.rebase(make_noise(seed, poison_scale))
    move(outer, make_noise(seed + 1))
    own = get_live(outer) - outer.merged[:]

    drift.cancel(total_weight=1.0)
    kept = get_live(outer) - outer.merged[:]
    rounding = 1e-6 * poison_scale + 1e-7
    assert (kept >= np.minimum(2 * own, 0) - rounding).all()
    assert (kept <= np.maximum(2 * own, 0) + rounding).all()
    assert 0 < np.linalg.norm(own - kept) <= 1.01 * DRIFT_RATE * np.linalg.norm(own)
