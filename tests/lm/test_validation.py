"""Real nodes show the curve that a sealer has signed, and anybody can recompute its last point."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

import spikemesh
from spikemesh.errors import DataError, InsufficientMemory, SpikemeshError
from spikemesh.lm import public, validation
from spikemesh.run.folder import VALIDATION, RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.monitor.metrics import list_metrics
from spikemesh.utils.progress import SILENT
from spikemesh.utils.units import nats_to_bits
from testbed import hang
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

TOLERANCE_BPB = 0.005


def has_last_point(node: spikemesh.Run) -> bool:
    stats = node.statistics()
    return stats is not None and any(point.digest == stats.digest for point in stats.validation_curve)


def test_a_follower_shows_the_curve_and_recomputes_its_last_point(run: Run, tmp_path: Path) -> None:
    created = spikemesh.create(tmp_path / "founder", preset="tiny")
    # At its usual low priority, the training would starve beside other tests.
    with spikemesh.join(created, bind="127.0.0.1:0", options={"nice": 0}) as founder:
        founder.wait(hang.HANG_S)
        hang.wait_until(lambda: has_last_point(founder), founder.statistics)
        with spikemesh.join(founder.ticket, tmp_path / "follower", bind="127.0.0.1:0", train=False) as follower:
            log = follower.path / "events.jsonl"
            hang.wait_until(lambda: has_last_point(follower) and "model_scored" in log.read_text(), follower.statistics)

    curve = follower.validation_curve()
    stats = follower.statistics()
    assert curve == founder.validation_curve() == [*stats.validation_curve]
    assert len(curve) > 1 and curve[-1].num_tokens >= stats.budget_tokens
    last = curve[-1]
    result = json.loads(run("eval", follower.path, "--json")[1])
    assert result["digest"] == last.digest
    assert result["bits_per_byte"] == pytest.approx(last.bits_per_byte, abs=TOLERANCE_BPB)
    assert curve[0].bits_per_byte > last.bits_per_byte + TOLERANCE_BPB

    assert f"{last.bits_per_byte:.3f}" in run("status", follower.path)[1]
    assert len(json.loads(run("status", follower.path, "--json")[1])["validation_curve"]) == len(curve)
    assert last.bits_per_byte in [metric.value for metric in list_metrics(stats)]


def test_aggregator_scores_on_its_gpu_while_it_has_one(
    text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = RunFolder(spikemesh.create(tmp_path / "run", preset="tiny", data=text).path)
    model = Mock(score_on_gpu=Mock(side_effect=[123.0, None]))
    monkeypatch.setattr(public, "make_screening_model", Mock(return_value=model))
    monkeypatch.setattr(public, "PublicExtension", Mock())
    node = Mock(ledger=Mock(genesis=folder.read_genesis(), store=Mock(folder=folder.path)))
    public.make_extension(node, folder.read_config(), is_serving=True)
    theta = read_merged_weights(folder.path).theta
    assert node.scorer.score(theta, SILENT) == 123
    assert node.scorer.score(theta, SILENT) == validation.make_scorer(folder.read_genesis(), folder)(theta, SILENT)


def test_scoring_needs_the_private_text_and_enough_memory(
    text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = RunFolder(spikemesh.create(tmp_path / "run", preset="tiny", data=text).path)
    score = validation.make_scorer(folder.read_genesis(), folder)
    theta = read_merged_weights(folder.path).theta
    shutil.move(folder.path / VALIDATION, tmp_path / "copy")
    for call in (lambda: score(theta, SILENT), lambda: spikemesh.evaluate(folder.path)):
        with pytest.raises(DataError, match=VALIDATION):
            call()
    with pytest.raises(DataError):
        spikemesh.evaluate("storybook")

    shutil.move(tmp_path / "copy", folder.path / VALIDATION)  # A running sealer needs no restart.
    expected = spikemesh.evaluate(folder.path).bits_per_byte
    assert nats_to_bits(score(theta, SILENT)) == pytest.approx(expected, abs=TOLERANCE_BPB)

    # The sealer survives only errors of this class.
    with pytest.raises(SpikemeshError):
        score(np.full_like(theta, np.inf), SILENT)
    failure = RuntimeError("DefaultCPUAllocator: can't allocate memory")
    monkeypatch.setattr("spikemesh.lm.train.evaluation.compute_losses", Mock(side_effect=failure))
    with pytest.raises(InsufficientMemory):
        score(theta, SILENT)
    monkeypatch.setattr("spikemesh.utils.files.capacity.MARGIN_BYTES", 0)
    monkeypatch.setattr("spikemesh.utils.files.capacity.available_memory_bytes", lambda: theta.nbytes // 2)
    with pytest.raises(SpikemeshError, match="would take"):
        score(theta, SILENT)
