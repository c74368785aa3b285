"""The `quality` benchmark is fair: both models get equal budgets, and are scored causally on every byte."""

from __future__ import annotations

import argparse
import itertools
import math
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from benchmarks.common import cache
from benchmarks.common.report import Report
from benchmarks.edge.parts.timing import build_timer
from benchmarks.model import quality
from benchmarks.model.quality_parts import byte_model, lab, training, tuning
from benchmarks.model.quality_parts.corpora import Books, Code, WikiText
from benchmarks.model.quality_parts.recipes import SPIKING, TRANSFORMER, Recipe
from benchmarks.model.quality_parts.transformer import score_in_windows
from benchmarks.model.support.transformer_family import TransformerConfig, TransformerFamily, TransformerLM
from spikemesh.lm.checks import check_family
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import DeviceModel, DevicePlan, TrainConfig, TrainingStep, stream_batches
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.models.spiking.model import ModelConfig, SpikingLM
from tests.support.tokenizer import TOKENIZER, VOCAB_SIZE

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


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.parametrize("copy_length", [0, 8])
def test_the_transformer_passes_the_checks_of_a_new_run(copy_length: int) -> None:
    check_family(TransformerFamily(CONFIG.replace(copy_length=copy_length)), TrainConfig())


@pytest.mark.parametrize("start", [SPIKING, TRANSFORMER], ids=lambda recipe: recipe.kind)
@pytest.mark.parametrize("sign", [-1, 1])
def test_the_search_has_nine_trials_and_follows_improvements(start: Recipe, sign: int) -> None:
    def get_values(recipe: Recipe) -> np.ndarray:
        values = recipe.model.to_dict() | recipe.train.to_dict()
        return np.array([values[key] for key in tuning.HYPERPARAMETERS])

    trials = tuning.tune(start, lambda recipe: -sign * get_values(recipe).sum())
    assert len({trial.recipe for trial in trials}) == len({trial.name for trial in trials}) == 9
    assert len({trial.recipe.train.batch_size * trial.recipe.train.seq_len for trial in trials}) == 1
    best = tuning.find_best(trials).recipe
    assert all(np.sign(get_values(best) - get_values(start)) == sign)
    assert best.scale_to(best.cpu_s) == best
    assert best.scale_to(16 * best.cpu_s).model.d_model == 2 * best.model.d_model


@pytest.mark.parametrize(
    ("corpus", "name"), [(WikiText, "test.txt"), (WikiText, "wiki.test.tokens"), (Books, "test.jsonl")]
)
def test_other_text_is_refused(tmp_path: Path, corpus: type[WikiText | Books], name: str) -> None:
    with pytest.raises(ValueError, match="there is no folder"):
        corpus(tmp_path / "missing").read("test")
    with pytest.raises(ValueError, match=r"has no test\."):
        corpus(tmp_path).read("test")
    (tmp_path / name).write_bytes(TEXT)
    with pytest.raises(ValueError, match="would not be comparable"):
        corpus(tmp_path).read("test")


@pytest.mark.long
@pytest.mark.usefixtures("no_compiler")
def test_all_parts_run_and_train_each_model_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only `llama` is left out, because it compiles llama.cpp."""
    # The clock advances by one second per step, so a trial takes two steps.
    clock = SimpleNamespace(process_time=itertools.count().__next__)
    monkeypatch.setattr(training, "time", clock)
    monkeypatch.setattr(quality, "SPIKING", replace(SPIKING.change(**SMALL), cpu_s=3))
    monkeypatch.setattr(quality, "TRANSFORMER", replace(TRANSFORMER.change(**SMALL), cpu_s=3))
    for name, cpu_s in {"HOUR_S": 12, "SHORT_S": 5, "WIKITEXT_S": 4}.items():
        monkeypatch.setattr(quality, name, cpu_s)
    monkeypatch.setattr(tuning, "HYPERPARAMETERS", {"learning_rate": tuning.HYPERPARAMETERS["learning_rate"]})
    monkeypatch.setattr(cache, "RESULTS", tmp_path / "results")
    for corpus in (Books, WikiText, Code):
        monkeypatch.setattr(corpus, "read", lambda _, split: [TEXT if split == "train" else TEXT[-3000:]])
    # A shallow clone lacks the byte model's commit. A timer that only reads memory takes that model's place.
    stand_in = [build_timer("scattered", tmp_path), "4096", "64"]
    monkeypatch.setattr(byte_model, "build_byte_model_timer", lambda *_: stand_in)
    trained = []
    monkeypatch.setattr(lab, "train", lambda recipe, text: (trained.append(recipe), training.train(recipe, text))[1])

    values = {}
    for part in ("tune", "books", "wikitext", "ablations", "speed"):
        report = Report(quality.__file__, arguments=[], silent=True)
        report.arguments.wikitext = tmp_path
        report.arguments.turns = 2
        quality.PARTS[part](report, lab.Lab(tmp_path), Books(tmp_path))
        values |= {f"{part}:{line['name']}": line["value"] for line in report.lines}

    assert len(trained) == len(list((tmp_path / "results" / "quality").iterdir())) == 6 + 3 + 2 + 4
    for kind in ("spiking", "transformer"):
        assert values[f"books:{kind}.loss"] < values[f"tune:{kind}.start"]
    assert values["speed:spiking.loss"] == pytest.approx(values["books:spiking.loss"], rel=0.01)
    assert values["speed:spiking.speed"] > values["speed:spiking.token_speed"]
    assert values["ablations:prose.loss"] == values["tune:spiking.start"]
    assert values["ablations:copy_head.gain"] > 0
