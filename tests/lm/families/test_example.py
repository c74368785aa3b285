"""The example learns, and its reference losses tell an edit from another machine."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest
import torch

from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import Corpus, TokenizedText, sample_batch
from spikemesh.lm.presets import load_preset
from spikemesh.lm.reference import Floats, compute_reference_losses, losses_agree
from spikemesh.lm.registry import load_family_file
from spikemesh.lm.train.config import DevicePlan
from spikemesh.lm.train.evaluation import score_documents
from spikemesh.lm.train.modules import seeded
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from testbed.hang import HANG_S
from tests.lm.families.conftest import EXAMPLE, write_source
from tests.lm.train.bigram_baseline import bigram_loss

pytestmark = pytest.mark.long

SIZES = [(128, 2), (768, 12)]


def compute_losses(path: Path, width: int = 128, depth: int = 2) -> Floats:
    preset = load_preset(None, {"model.d_model": width, "model.num_layers": depth}, load_family_file(path))
    return compute_reference_losses(preset.family)


def test_example_is_short() -> None:
    assert len(EXAMPLE.read_text().splitlines()) < 120


def test_defaults_beat_the_bigram_baseline() -> None:
    family, train, _ = load_preset(None, {}, load_family_file(EXAMPLE))
    corpus = Corpus.load(None)
    family = add_tokenizer(family, corpus.train_text)
    text = TokenizedText(corpus.train_text, family.tokenizer)
    with seeded(0):
        model = DeviceModel(family, family.build(), DevicePlan(micro_batch=train.batch_size))
    step = TrainingStep(model, train)
    for index, lr in enumerate(islice(train.iter_lrs(train.num_steps), 100)):
        tokens = sample_batch(text, seed=0, step=index, batch_size=train.batch_size, seq_len=train.seq_len)
        step.run(Batch(torch.from_numpy(tokens)), lr)
    held_out = corpus.held_out_text[:20_000]
    score = score_documents(model, [bytes(held_out)], seq_len=train.seq_len)
    assert score.total_nats / score.num_bytes < bigram_loss(corpus.train_text, held_out)


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("threshold=0.5", "threshold=0.501", False),
        ("beta=beta", "beta=1.01 * beta", False),
        ("beta=beta", "beta=beta, reset_mechanism='zero'", False),
        ("beta=beta", "beta=beta, reset_delay=False", False),
        ("is_causal=True", "is_causal=True, scale=0.17", False),
        ("all_spikes", "outputs", True),
    ],
)
def test_reference_notices_edits(old: str, new: str, is_same: bool, tmp_path: Path) -> None:
    edited = write_source(tmp_path / EXAMPLE.name, EXAMPLE.read_text().replace(old, new))
    assert losses_agree(compute_losses(edited), compute_losses(EXAMPLE)) == is_same


def test_reference_agrees_on_an_older_cpu_with_more_threads() -> None:
    variables = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "OMP_WAIT_POLICY": "passive"}
    command = [sys.executable, "-m", "tests.lm.families.test_example"]
    output = subprocess.check_output(command, env=os.environ | variables, cwd=EXAMPLE.parents[2], timeout=HANG_S)
    for size, losses in zip(SIZES, json.loads(output), strict=True):
        assert losses_agree(losses, compute_losses(EXAMPLE, *size)), size


if __name__ == "__main__":
    torch.set_num_threads(3)
    json.dump([compute_losses(EXAMPLE, *size).tolist() for size in SIZES], sys.stdout)
