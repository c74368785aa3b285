"""An aggregator's gradient and losses are right, come from text that guests cannot know, and disturb nothing else."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

import spikemesh
from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.errors import DataError, DataUnavailable, MissingPackage, SpikemeshError
from spikemesh.lm.data import TokenizedText, listing, random_text, sample_batch
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.random_text import RandomText
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.dataset import read_validation_set
from spikemesh.lm.evaluator import open_eval_text
from spikemesh.lm.family import load_module
from spikemesh.lm.presets import load_preset
from spikemesh.lm.public import build_screening_model, make_screening_model
from spikemesh.lm.train import Trainer, evaluate_loss
from spikemesh.models.spiking.model import initialize
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.retry import Retrier
from testbed.hang import HANG_S
from tests.lm.train.reference import next_token_nats, on_device

TINY = load_preset("tiny")
TEXT = np.frombuffer(Path(subprocess.__file__).read_bytes(), np.uint8)


class Samples:
    """A source of sequences that remembers the last ones."""

    def __init__(self) -> None:
        self._text = TokenizedText(TEXT, TINY.model.tokenizer)
        self._step = 0

    def __call__(self, num_sequences: int, num_tokens: int) -> np.ndarray:
        self._step += 1
        self.last = sample_batch(self._text, seed=1, step=self._step, batch_size=num_sequences, seq_len=num_tokens - 1)
        return self.last


@pytest.fixture(scope="module")
def theta() -> Vector:
    return ParameterVector(initialize(TINY.model, Samples()(8, 64), seed=0))[:]


def write_rows(path: Path, rows: range) -> Path:
    """Write documents that share no long substring."""
    rng = np.random.default_rng(rows.start)
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f'{{"text": "{row} {rng.bytes(30).hex()}"}}\n' for row in rows))
    return path


def create_public_run(folder: Path, data: Path) -> Genesis:
    spikemesh.create(folder, data=data, preset="tiny", public=True)
    return RunFolder(folder).read_genesis()


def test_gradient_and_losses_are_those_of_training(theta: Vector) -> None:
    samples = Samples()
    screening = build_screening_model(TINY, samples)
    gradient = screening.compute_gradient(theta)
    model = load_module(TINY.family, theta)
    next_token_nats(model, torch.from_numpy(samples.last)).mean().backward()
    expected = torch.cat([values.grad.flatten() for _, values in sorted(model.named_parameters())]).numpy()

    before, after = screening.compare_losses([theta, theta])
    screening.compute_gradient(theta[:] / 2)  # Later calls must not change an earlier result.
    np.testing.assert_allclose(gradient[:], expected, atol=1e-4 * np.abs(expected).max())
    assert len(set(before)) > 1 and np.array_equal(before, after)
    before, _ = screening.compare_losses([theta, theta])
    assert before.mean() == pytest.approx(evaluate_loss(on_device(model), samples.last), rel=1e-4)


def test_training_scores_well_and_its_reverse_badly(theta: Vector) -> None:
    trainer = Trainer(*TINY, theta, TEXT, seed=0)
    trainer.train(TINY.train.inner_steps, 0.0)
    delta = ParameterVector(trainer.model)[:] - theta[:]
    screening = build_screening_model(TINY, Samples())
    assert screening.lr_multipliers == trainer.learner.outer.lr_multipliers

    random_state = torch.get_rng_state()
    num_threads = torch.get_num_threads()
    products = screening.compute_gradient(theta)[:] * delta
    assert -products.sum() / np.linalg.norm(products) > 3
    before, after = screening.compare_losses([theta, theta[:] + delta])
    assert after.mean() < before.mean()
    before, after = screening.compare_losses([theta, theta[:] - delta])
    assert after.mean() > before.mean()
    assert torch.equal(torch.get_rng_state(), random_state) and torch.get_num_threads() == num_threads


def test_diverged_weights_are_an_error_that_passes(theta: Vector) -> None:
    screening = build_screening_model(TINY, Samples())
    with pytest.raises(SpikemeshError):
        screening.compute_gradient(theta[:] * np.nan)
    assert np.isfinite(screening.compute_gradient(theta)[:]).all()


@pytest.mark.parametrize("has_split", [pytest.param(False, marks=pytest.mark.long), True])
def test_text_never_includes_the_validation_set(tmp_path: Path, has_split: bool) -> None:
    data = tmp_path / "data"
    files = [write_rows(data / "train.jsonl", range(600))]
    if has_split:
        files.append(write_rows(data / "validation.jsonl", range(600, 650)))
    genesis = create_public_run(tmp_path / "run", data)
    passages = [passage for passage in read_validation_set(genesis, RunFolder(tmp_path / "run")) if len(passage) > 20]
    # In a copy without splits, only the run's list of excluded documents can tell which they are.
    copy = tmp_path / "copy.jsonl"
    copy.write_text("".join(file.read_text() for file in files))
    for config in (NodeConfig(data=str(data)), NodeConfig(eval_data=str(data)), NodeConfig(eval_data=str(copy))):
        text = bytes(open_eval_text(genesis, config).read_text())
        assert passages and len(text) > 30_000 and not any(passage in text for passage in passages)

    config = NodeConfig(data=str(data), seed=1)
    first, second = (open_eval_text(genesis, config).draw_sequences(TINY.model.tokenizer, 8, 32) for _ in range(2))
    assert not np.array_equal(first, second), "the places are secret"


def test_only_a_public_run_can_set_the_length_of_rounds(tmp_path: Path) -> None:
    data = write_rows(tmp_path / "data.jsonl", range(200))
    options = {"data": data, "preset": "tiny", "overrides": {"outer.round_s": 30}}
    spikemesh.create(tmp_path / "public", public=True, **options)
    assert RunFolder(tmp_path / "public").read_genesis().round_s == 30
    with pytest.raises(ValueError, match=r"outer\.round_s"):
        spikemesh.create(tmp_path / "private", **options)
    with pytest.raises(ValueError, match=r"outer\.round_s"):
        spikemesh.create(tmp_path / "private", init_from=tmp_path / "public", public=False, **options)


def test_only_an_aggregator_needs_text_and_torch_at_its_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_rows(tmp_path / "data.jsonl", range(200))
    genesis = create_public_run(tmp_path / "run", data)
    with pytest.raises(DataError, match="--eval-data"):
        make_screening_model(genesis, NodeConfig(), True)
    with pytest.raises(DataError, match="--eval-data"):
        make_screening_model(genesis, NodeConfig(), False).compute_gradient(
            np.zeros(genesis.num_coordinates, np.float32)
        )
    monkeypatch.setattr("spikemesh.errors.missing_packages", lambda *_: {"torch": "train"})
    make_screening_model(genesis, NodeConfig(data=str(data)), False)
    with pytest.raises(MissingPackage):
        make_screening_model(genesis, NodeConfig(data=str(data)), True)


@pytest.mark.long
def test_other_nodes_do_not_import_torch(tmp_path: Path) -> None:
    create_public_run(tmp_path / "run", write_rows(tmp_path / "data.jsonl", range(200)))
    script = (
        "import pathlib, sys\n"
        "from spikemesh.models.model_functions import LANGUAGE_MODEL\n"
        "from spikemesh.run.folder import RunFolder\n"
        "folder = RunFolder(pathlib.Path(sys.argv[1]))\n"
        "from spikemesh.lm.public import make_screening_model\n"
        "make_screening_model(folder.read_genesis(), folder.read_config(), False)\n"
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script, tmp_path / "run"], check=True, timeout=HANG_S)


@pytest.mark.long
def test_downloads_follow_the_text_that_is_used_and_survive_an_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    piece_bytes = 4096
    monkeypatch.setattr(listing, "PIECE_BYTES", piece_bytes)
    monkeypatch.setattr(random_text, "PIECE_BYTES", piece_bytes)
    data = write_rows(tmp_path / "data.jsonl", range(3000))
    found = list_dataset(data).listing

    def open_text() -> tuple[RandomText, PieceReader]:
        reader = PieceReader(DatasetFiles(found, Retrier(1), Permissions()))
        return RandomText(lambda: reader, np.random.default_rng(0)), reader

    text, reader = open_text()
    loaded = []
    iter_documents = reader.iter_documents
    monkeypatch.setattr(reader, "iter_documents", lambda index: loaded.append(index) or iter_documents(index))
    for _ in range(160):  # These draw as much as ten pieces have.
        text.draw_sequences(TINY.model.tokenizer, 8, 32)
        assert len(text.read_text()) <= random_text.NUM_KEPT_PIECES * piece_bytes
    assert 8 <= len(set(loaded)) <= len(loaded) <= 10 + random_text.NUM_KEPT_PIECES

    data.unlink()
    for _ in range(40):
        text.draw_sequences(TINY.model.tokenizer, 8, 32)
    with pytest.raises(DataUnavailable):
        open_text()[0].read_text()
