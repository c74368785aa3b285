"""How an aggregator and `eval` score and calculate on the stand-in for a GPU.

Only a process with a card's environment can run this file. `test_cases.py` starts one.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

import spikemesh
from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.errors import InsufficientMemory
from spikemesh.lm.presets import load_preset
from spikemesh.lm.public import build_screening_model
from spikemesh.lm.reference import make_reference_model, make_reference_weights
from spikemesh.lm.train.evaluation import load_on_cpu, score_documents
from spikemesh.lm.train.gpu import room
from spikemesh.lm.train.gpu.arrays import GpuArrays
from spikemesh.models import evaluation
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.utils.progress import SILENT
from tests.devices.support import ALL_PARTS, card, process, use_card  # noqa: F401 - a fixture
from tests.public.screening.toy import ToyRun

TEXT = b"the quick brown fox jumps over the lazy dog\n" * 4
DOCUMENTS = [TEXT[:30], TEXT, TEXT[7:50]]
PRESET = load_preset("tiny", ALL_PARTS)
THETA = make_reference_weights(PRESET.family)


def fill_card() -> None:
    card.state.other_bytes = card.state.total_bytes


TROUBLES = pytest.mark.parametrize("trouble", [fill_card, card.crash_driver], ids=["memory", "reset"])


def make_model() -> ScreeningModel:
    options = NodeConfig(device="cuda", precision="fp16", train=False)
    return build_screening_model(PRESET, lambda *shape: np.ones(shape, np.int64), options, is_eager=True)


@TROUBLES
def test_aggregator_scores_its_one_copy_like_a_cpu_until_the_card_fails(trouble: Callable[[], None]) -> None:
    expected = score_documents(load_on_cpu(PRESET.family, THETA), DOCUMENTS, seq_len=8).nats_per_byte
    model = make_model()
    model.compare_losses([THETA / 2])
    held_bytes = process.allocated_bytes
    allocated = []
    progress = Mock(advance=lambda _: allocated.append(process.allocated_bytes))
    assert model.score_on_gpu(THETA, DOCUMENTS, progress) == pytest.approx(expected, rel=1e-5)
    assert allocated[0] < held_bytes + THETA.nbytes / 2
    room.release_memory("cuda")
    trouble()
    assert model.score_on_gpu(THETA, DOCUMENTS, SILENT) is None


def test_aggregator_reads_its_gradient_under_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    gradient = make_model().compute_gradient(THETA)
    read = ParameterVector.__getitem__
    was_locked = []

    def watch_read(*arguments: Any) -> np.ndarray:
        was_locked.append(room.PRODUCTS_LOCK.locked())
        return read(*arguments)

    monkeypatch.setattr(ParameterVector, "__getitem__", watch_read)
    assert gradient[:].any() and was_locked and all(was_locked)


@pytest.mark.parametrize("trouble", [None, "memory", "reset", "operation"])
def test_cohort_closes_as_with_numpy(trouble: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    def find_step(**functions: Any) -> np.ndarray:
        run = ToyRun()
        run.aggregator = run.make_aggregator(**functions)
        sparse = run.submit(7, stride=4)
        return run.find_step([*run.submit_all(range(4)), sparse, run.submit(8, run.train(size=9))])

    monkeypatch.setattr(GpuArrays, "min_matrix_side", 0)
    monkeypatch.setattr(GpuArrays, "tile_coordinates", 1000)
    model = make_model()
    room.release_memory("cuda")
    decompose = Mock(wraps=torch.linalg.eigh, side_effect=NotImplementedError if trouble == "operation" else None)
    monkeypatch.setattr(torch.linalg, "eigh", decompose)
    if trouble == "memory":
        fill_card()
    elif trouble == "reset":
        card.crash_driver()
    expected = find_step()
    assert np.linalg.norm(find_step(calculate=model.calculate) - expected) < 1e-3 * np.linalg.norm(expected)
    assert decompose.called == (trouble in (None, "operation"))


@TROUBLES
def test_eval_takes_the_card_for_much_work_unless_that_fails(
    trouble: Callable[[], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_reference_model(PRESET.family).module.save_pretrained(tmp_path / "model")
    text = tmp_path / "text.txt"
    text.write_bytes(TEXT)
    monkeypatch.setattr("spikemesh.lm.train.evaluation.GPU_PART_TOKENS", 32)

    def evaluate(device: str) -> tuple[float, bool]:
        before = process.num_products
        return spikemesh.evaluate(path, text, device=device).bits_per_byte, process.num_products > before

    loss, has_used_card = evaluate("auto")
    assert not has_used_card
    monkeypatch.setattr(evaluation, "SMALL_MODEL_PARAMETERS", 0)
    monkeypatch.setattr(evaluation, "MIN_GPU_COST", 0)
    assert evaluate("auto") == evaluate("cuda") == (pytest.approx(loss, rel=1e-3), True)
    assert evaluate("cpu") == (loss, False)
    room.release_memory("cuda")
    trouble()
    assert evaluate("auto") == (loss, False)
    if trouble is fill_card:
        with pytest.raises(InsufficientMemory, match="--device cpu"):
            evaluate("cuda")
