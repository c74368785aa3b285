"""The `wikitext` and `scaling` benchmarks are fair: equal sizes, causal scoring of each byte, and exact resuming."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from benchmarks.common.cache import load_cached
from benchmarks.model.quality.corpora import Books, WikiText
from benchmarks.model.quality.measurement import (
    CHUNK_BYTES,
    STRIDE,
    Experiment,
    compute_stream_losses,
    compute_window_losses,
)
from benchmarks.model.quality.recipes import Kind, Recipe
from benchmarks.model.quality.training import Training
from benchmarks.model.quality.transformer import AidedTransformer
from benchmarks.model.quality.tuning import SPIKING, STARTS, find_best, tune
from benchmarks.model.scaling import LADDER
from benchmarks.model.wikitext import BINARY, LARGE, SMALL, SPIKING_SIZES, WITHOUT
from spikemesh.lm.data.corpus import INTERLEAVE_STEPS

TEXT = Path(argparse.__file__).read_bytes()
TRANSFORMERS = ("aided", "plain")


@pytest.mark.parametrize("kind", TRANSFORMERS)
def test_every_transformer_has_its_size_within_half_a_percent(kind: Kind) -> None:
    trials = tune(kind, lambda recipe: -recipe.table_share - recipe.num_layers)
    for recipe in (*(trial.recipe for trial in trials), replace(STARTS[kind], size=LARGE)):
        count = sum(values.numel() for values in AidedTransformer(recipe).parameters())
        assert count == pytest.approx(recipe.size, rel=0.005)


@pytest.mark.long
def test_every_spiking_model_has_its_size_within_half_a_percent() -> None:
    ladder = [rung.list_seeds(num_layers)[0] for rung in LADDER.values() for num_layers in rung.num_seeds]
    for recipe in (*SPIKING_SIZES, BINARY, *WITHOUT.values(), *ladder):
        assert recipe.spiking_config.layout.num_parameters == pytest.approx(recipe.size, rel=0.005), recipe


def test_the_search_keeps_only_improvements() -> None:
    trials = tune("aided", lambda recipe: recipe.learning_rate + recipe.num_layers)
    assert find_best(trials).recipe == replace(STARTS["aided"], learning_rate=0.0027)


@torch.no_grad()
def test_scoring_in_chunks_gives_the_losses_of_one_pass() -> None:
    model = Training(replace(SPIKING, size=80_000), np.frombuffer(TEXT, np.uint8)).model
    tokens = torch.tensor([*b"\n", *TEXT[: CHUNK_BYTES + 100]])
    logits, _ = model(tokens[None, :-1])
    expected = F.cross_entropy(logits[0], tokens[1:], reduction="none")
    # Rounding may change a few events by one level, so compare on average.
    errors = compute_stream_losses(model, TEXT[: CHUNK_BYTES + 100]) - expected
    assert errors[CHUNK_BYTES:].abs().mean() < 0.005


def test_the_ablation_without_leak_keeps_no_potential_after_training() -> None:
    training = Training(replace(WITHOUT["leak"], size=80_000), np.frombuffer(TEXT, np.uint8))
    training.step()
    betas = [values.sigmoid() for name, values in training.model.named_parameters() if name.endswith("leak_logit")]
    assert torch.cat(betas).max() == 0


@pytest.mark.parametrize("kind", TRANSFORMERS)
def test_every_transformer_run_is_in_the_committed_cache(kind: Kind) -> None:
    """These runs take hours, so a change to the spiking model must not change their keys."""

    def load_loss(recipe: Recipe, split: str = "valid") -> float:
        experiment = Experiment(recipe, WikiText(Path()), Path())
        cached = load_cached("wikitext", f"{experiment.name}.{split}", experiment.inputs)
        assert cached is not None, recipe
        return cached["bits_per_byte"]

    best = find_best(tune(kind, load_loss)).recipe
    for size in (SMALL, LARGE):
        load_loss(replace(best, size=size), "test")


@pytest.mark.parametrize("kind", TRANSFORMERS)
def test_windows_score_each_byte_from_the_bytes_before_it(kind: Kind) -> None:
    """Compare with one forward pass per byte, which cannot see that byte or any later one."""
    model = AidedTransformer(STARTS[kind])
    text = b"\n" + TEXT[: 18 * STRIDE + 7]
    losses = compute_window_losses(model, text[1:])
    for index, start in ((0, 0), (255, 0), (256, STRIDE), (2175, 15 * STRIDE), (2176, 16 * STRIDE), (2310, 2055)):
        earlier = torch.tensor([-1] * 5000 + [*text[:start]])[-len(model.initial_state(1).last_tokens) :, None]
        state = replace(model.initial_state(1), last_tokens=earlier)
        logits, _ = model(torch.tensor([[*text[start : index + 1]]]), state)
        assert losses[index] == pytest.approx(
            F.cross_entropy(logits[0, -1], torch.tensor(text[index + 1])).item(), 1e-4
        )


@pytest.mark.long
@pytest.mark.parametrize("recipe", [SPIKING, STARTS["aided"]], ids=["spiking", "aided"])
def test_resumed_training_is_bit_identical(recipe: Recipe, tmp_path: Path) -> None:
    recipe = replace(recipe, size=80_000)
    text = np.frombuffer(TEXT, np.uint8)
    original = Training(recipe, text)
    resumed = Training(recipe, text)
    for _ in range(INTERLEAVE_STEPS + 1):
        original.step()
    original.save(tmp_path / "checkpoint")
    resumed.load(tmp_path / "checkpoint")
    for training in (original, resumed, original, resumed):
        training.step()
    assert resumed.losses == original.losses and original.losses[-1] < original.losses[0]
    assert all(map(torch.equal, original.model.parameters(), resumed.model.parameters()))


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
