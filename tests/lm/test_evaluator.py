"""The admin can undo updates even if their effect cannot be measured."""

from __future__ import annotations

import math

import numpy as np
import pytest

import spikemesh
from spikemesh.lm.evaluator import make_evaluator
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.admin.preview import _find_evaluator
from spikemesh.run.folder import RunFolder


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    return RunFolder(spikemesh.create(tmp_path_factory.mktemp("run"), preset="tiny", data=__file__).path)


@pytest.mark.parametrize("weight", [np.nan, np.inf, 3e38])
def test_poisoned_weights_have_a_loss_that_is_not_finite(folder: RunFolder, weight: float) -> None:
    genesis = folder.read_genesis()
    evaluate = make_evaluator(genesis, folder.read_config())
    assert not math.isfinite(evaluate(np.full(genesis.num_coordinates, weight, np.float32)))


@pytest.mark.parametrize(
    ("function", "result"),
    [
        ("errors.missing_packages", {"torch": "train"}),
        ("lm.reference.losses_agree", False),
        ("utils.files.capacity.available_memory_bytes", 0),
    ],
    ids=["no torch", "other code", "no memory"],
)
def test_preview_only_warns_if_the_model_cannot_run(
    folder: RunFolder, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, function: str, result: object
) -> None:
    monkeypatch.setattr("spikemesh.utils.files.capacity.MARGIN_BYTES", 0)
    monkeypatch.setattr(f"spikemesh.{function}", lambda *_: result)
    assert _find_evaluator(folder, LANGUAGE_MODEL, folder.read_genesis()) is None
    assert "cannot measure" in caplog.text
