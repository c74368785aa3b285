"""The `ladder` benchmark is fair: both models get equal budgets, and are scored causally on every byte."""

from __future__ import annotations

import argparse
import itertools
import json
import math
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from benchmarks.common import cache
from benchmarks.common.corpora import Books
from benchmarks.common.report import Report
from benchmarks.model import ladder
from benchmarks.model.ladder_parts import lab, studies, training, tuning
from benchmarks.model.ladder_parts.curves import Rung, estimate_cpu_s
from benchmarks.model.ladder_parts.recipes import SPIKING, TRANSFORMER, Recipe
from benchmarks.model.ladder_parts.transformer import score_in_windows
from benchmarks.model.support.transformer_family import TransformerConfig, TransformerFamily, TransformerLM
from spikemesh.lm.checks import check_family
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import DeviceModel, DevicePlan, TrainConfig, TrainingStep, stream_batches
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.models.spiking.model import ModelConfig, SpikingLM
from testbed.runtime.tokenizer import TOKENIZER, VOCAB_SIZE

TEXT = Path(argparse.__file__).read_bytes()
SMALL = {"vocab_size": VOCAB_SIZE, "merges": TOKENIZER.to_base64(), "d_model": 32, "d_ff": 32, "num_layers": 1}
CONFIG = TransformerConfig(**SMALL)
WINDOW = 8


@pytest.fixture
def transformer() -> TransformerLM:
    """A transformer with random weights. A new one has matrices of zeros, which would hide its attention."""
    model = TransformerLM(CONFIG).requires_grad_(False)
    rng = torch.Generator().manual_seed(0)
    for values in model.decoder.parameters():
        values.normal_(0, 0.5, generator=rng)
    return model


@pytest.fixture
def no_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compiling a transformer's layers would take a minute."""
    monkeypatch.setattr(torch.nn.Module, "compile", lambda *_, **__: None)


def test_the_transformer_is_causal(transformer: TransformerLM) -> None:
    history, tokens = torch.from_numpy(TOKENIZER.encode(TEXT[:200]))[None, :40].split(20, 1)
    changed = tokens.clone()
    changed[0, 10] = ord("~")
    has_changed = (transformer(changed, history) != transformer(tokens, history)).any(2)
    assert has_changed.flatten().tolist() == [False] * 10 + [True] * 10


def test_both_scorers_count_every_byte_once() -> None:
    """A model that predicts uniformly loses equally much on each token, so its total loss counts the tokens."""
    documents = [b"x", b"x" * WINDOW, b"y" * (WINDOW + 1), "the end of the café".encode() + b"\xff", TEXT[:100]]
    num_tokens = sum(len(TOKENIZER.encode(document)) for document in documents)
    options = SMALL | {"vocab_size": len(TOKENIZER)}
    spiking = SpikingLM(ModelConfig(**options)).requires_grad_(False)
    transformer = TransformerLM(TransformerConfig(**options)).requires_grad_(False)
    spiking.copy_head.gain.zero_()
    transformer.copy_head.gain.zero_()
    ours = score_documents(Runtime(spiking.to_weights()), documents)
    theirs = score_in_windows(transformer, documents, WINDOW)
    assert ours.num_bytes == theirs.num_bytes == sum(map(len, documents)) > num_tokens
    assert [ours.total_nats, theirs.total_nats] == pytest.approx([num_tokens * math.log(len(TOKENIZER))] * 2)


def test_a_scored_token_has_half_a_window_of_attention_and_the_whole_copy_window(
    transformer: TransformerLM,
) -> None:
    """Compare with one forward pass per token, which cannot see that token or any later one."""
    document = b"the cat and the cat and the ca"
    tokens = torch.tensor([END_OF_TEXT, *TOKENIZER.encode(document)])
    num_targets = len(tokens) - 1
    expected_nats = 0.0
    for target in range(1, len(tokens)):
        window_end = min(num_targets, math.ceil(target / (WINDOW // 2)) * (WINDOW // 2))
        start = max(0, window_end - WINDOW)
        assert start == 0 or target - start > WINDOW // 2
        logits = transformer(tokens[None, start:target], tokens[None, :start])
        expected_nats += F.cross_entropy(logits[0, -1], tokens[target]).item()
    assert score_in_windows(transformer, [document], WINDOW).total_nats == pytest.approx(expected_nats, 1e-5)


def test_in_training_the_transformers_copy_head_reads_the_earlier_text_of_its_span() -> None:
    model = TransformerLM(CONFIG)
    config = TRANSFORMER.train.replace(batch_size=1, seq_len=16, tbptt_sequences=3)
    batches = stream_batches(np.frombuffer(TEXT, np.uint8), TOKENIZER, config, seed=0)
    step = TrainingStep(DeviceModel(TransformerFamily(CONFIG), model, DevicePlan(micro_batch=1)), config)
    contexts = []
    model.copy_head.register_forward_pre_hook(lambda _, inputs: contexts.append(inputs[1].flatten()))
    for _ in range(3 * INTERLEAVE_STEPS + 1):
        step.run_next(batches, lr=0.0)
    contexts = contexts[::INTERLEAVE_STEPS]  # The steps in between read other spans.
    assert [int((context != END_OF_TEXT).sum()) for context in contexts] == [16, 32, 48, 16]
    assert TOKENIZER.decode(contexts[2].tolist()) in TEXT


@pytest.mark.parametrize("copy_length", [0, 8])
def test_the_transformer_passes_the_checks_of_a_new_run(copy_length: int) -> None:
    check_family(TransformerFamily(CONFIG.replace(copy_length=copy_length)), TrainConfig())


@pytest.mark.parametrize("sign", [-1, 1])
def test_the_search_has_ten_trials_and_follows_improvements(sign: int) -> None:
    start = TRANSFORMER

    def get_values(recipe: Recipe) -> np.ndarray:
        values = recipe.model.to_dict() | recipe.train.to_dict()
        values["batch_size"] *= values["seq_len"]  # Another sequence length keeps the tokens per batch.
        return np.array([values[key] for key in tuning.HYPERPARAMETERS])

    trials = tuning.tune(start, lambda recipe: -sign * get_values(recipe).sum())
    assert len({trial.recipe for trial in trials}) == len({trial.name for trial in trials}) == 10
    assert {trial.recipe.train.optimizer for trial in trials} == {"adamw", "muon"}
    best = tuning.find_best(trials).recipe
    assert all(np.sign(get_values(best) - get_values(start)) == sign)
    assert best.scale_to(best.cpu_s) == best
    assert best.scale_to(16 * best.cpu_s).model.d_model == 2 * best.model.d_model


def test_other_text_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="there is no folder"):
        Books(tmp_path / "missing").read("test")
    with pytest.raises(ValueError, match=r"has no test\."):
        Books(tmp_path).read("test")
    (tmp_path / "test.jsonl").write_bytes(TEXT)
    with pytest.raises(ValueError, match="would not be comparable"):
        Books(tmp_path).read("test")


@pytest.mark.usefixtures("no_compiler")
def test_the_ladder_trains_each_model_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The clock advances by one second per step, so a trial takes two steps.
    clock = SimpleNamespace(process_time=itertools.count().__next__)
    monkeypatch.setattr(training, "time", clock)
    small = SPIKING.change(**SMALL)
    ours = [replace(small, cpu_s=cpu_s, num_tokens=cpu_s * small.step_tokens) for cpu_s in (3, 20)]
    monkeypatch.setattr(ladder, "list_spiking_rungs", lambda: ours)
    monkeypatch.setattr(ladder, "TRANSFORMER", replace(TRANSFORMER.change(**SMALL), cpu_s=3))
    monkeypatch.setattr(ladder, "RUNGS_S", (3, 8, 20))
    monkeypatch.setattr(ladder, "STEP_REPEATS", 1)
    monkeypatch.setattr(tuning, "HYPERPARAMETERS", {"learning_rate": tuning.HYPERPARAMETERS["learning_rate"]})
    monkeypatch.setattr(cache, "RESULTS", tmp_path)
    monkeypatch.setattr(ladder, "RESULTS", tmp_path)
    monkeypatch.setattr(Books, "read", lambda _, split: [TEXT if split == "train" else TEXT[-3000:]])
    train = Mock(wraps=training.train)
    monkeypatch.setattr(lab, "train", train)

    report = Report(ladder.__file__, arguments=["--commit"], silent=True)
    cached_lab = lab.Lab(Books(tmp_path), tmp_path)
    ladder.run_rungs(report, replace(cached_lab, rerun=[]))
    ladder.run_tune(report, cached_lab)
    values = {line["name"]: line["value"] for line in report.lines}

    # The transformer has four trials, two optimizers at the middle rung, and one run at the top.
    assert train.call_count == len(list((tmp_path / "ladder").iterdir())) == len(ours) + 4 + 2 + 1
    assert values["transformer.20s.loss"] < values["transformer.start"]
    assert values["spiking.20s.loss"] < values["spiking.3s.loss"]
    assert 0 < values["spiking.20s.firing"] < 1
    assert (values["multiplier.20s"] > 1) == (values["spiking.20s.loss"] > values["transformer.20s.loss"])
    assert "CPU minutes" in (tmp_path / "ladder.svg").read_text()

    ladder.run_ablation(report, cached_lab)
    losses = [json.loads(path.read_text())["valid"] for path in (tmp_path / "ladder").glob("hybrid.*")]
    assert len(losses) == 5
    assert max(losses) < values["transformer.start"]

    # A machine that was twice as fast during one run must not make that model look cheaper.
    (path,) = (tmp_path / "ladder").glob(f"{ours[-1].name}.*")
    result = json.loads(path.read_text())
    result["num_steps"] *= 2
    path.write_text(json.dumps(result))
    ladder.run_rungs(report, cached_lab)
    before, after = (line["value"] for line in report.lines if line["name"] == "multiplier.20s")
    assert after == pytest.approx(2 * before, rel=1e-3)


@pytest.mark.parametrize("part", ["mixer", "context", "sparse", "events", "head"])
def test_an_ablation_keeps_the_size_and_carries_its_state_once_the_context_is_replaced(part: str) -> None:
    recipe = studies.list_ablations(TRANSFORMER.change(**SMALL), num_tokens=1)[part]
    family = recipe.family_class(recipe.model)
    model = family.build().double().requires_grad_(False)
    rng = torch.Generator().manual_seed(0)
    for values in model.parameters():
        values.normal_(0, 0.5, generator=rng)
    ours = sum(values.numel() for values in model.layers.parameters() if values.ndim == 3)
    theirs = sum(values.numel() for values in TransformerLM(CONFIG).decoder.layers.parameters() if values.ndim == 2)
    assert ours == pytest.approx(theirs, rel=0.01)

    forward = family.prepare(model, DevicePlan(micro_batch=2))
    tokens = torch.randint(256, (2, 12), generator=rng)
    whole, _, _ = forward(tokens, None)
    first, state, _ = forward(tokens[:, :6], None)
    second, _, _ = forward(tokens[:, 6:], state)
    assert torch.allclose(first, whole[:, :6])
    assert torch.allclose(second, whole[:, 6:]) == (part != "mixer")


@pytest.mark.parametrize(("loss", "cpu_s"), [(2.2, 50), (2.0, 100), (1.8, 200), (1.6, 400), (1.5, 800), (1.3, 3200)])
def test_compute_is_read_from_the_nearest_segment(loss: float, cpu_s: float) -> None:
    curve = [Rung(100, 2.0), Rung(400, 1.6), Rung(1600, 1.4)]
    assert estimate_cpu_s(curve, loss) == pytest.approx(cpu_s)


def test_a_curve_that_rises_is_refused() -> None:
    with pytest.raises(ValueError, match="has not reached a lower loss"):
        estimate_cpu_s([Rung(100, 2.0), Rung(400, 1.6), Rung(1600, 1.7)], 1.8)
