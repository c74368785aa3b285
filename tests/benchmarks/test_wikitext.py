"""The `wikitext` benchmark is fair: equal sizes and searches, causal scoring of each byte, and exact resuming."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from typing import get_args

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from benchmarks.common.cache import load_cached
from benchmarks.model.support.baselines import KVCache
from benchmarks.model.wikitext import SIZES
from benchmarks.model.quality.measurement import STRIDE, Experiment, compute_window_losses, read_split
from benchmarks.model.quality.recipes import SEQ_LEN, Kind, Recipe
from benchmarks.model.quality.training import Training
from benchmarks.model.quality.transformer import AidedTransformer
from benchmarks.model.quality.tuning import STARTS, find_best, tune
from spikemesh.lm.data.corpus import INTERLEAVE_STEPS

TEXT = Path(argparse.__file__).read_bytes()
KINDS = get_args(Kind)


@pytest.mark.parametrize("kind", KINDS)
def test_every_recipe_has_its_size_within_half_a_percent(kind: Kind) -> None:
    trials = tune(kind, lambda recipe: -recipe.table_share - recipe.num_layers)
    for recipe in (*(trial.recipe for trial in trials), *(replace(STARTS[kind], size=size) for size in SIZES[kind])):
        if kind == "spiking":
            count = recipe.spiking_config.layout.num_parameters
        else:
            count = sum(values.numel() for values in AidedTransformer(recipe).parameters())
        assert count == pytest.approx(recipe.size, rel=0.005)


def test_searches_are_equally_long_and_keep_only_improvements() -> None:
    ours, theirs = (tune(kind, lambda recipe: recipe.learning_rate + recipe.num_layers) for kind in KINDS[:2])
    assert len({trial.recipe for trial in ours}) == len({trial.recipe for trial in theirs}) == len(ours)
    assert find_best(ours).recipe == replace(STARTS["spiking"], learning_rate=0.0111)


@pytest.mark.parametrize("kind", KINDS[1:])
def test_every_transformer_run_is_in_the_committed_cache(kind: Kind) -> None:
    """These runs take hours, so a change to the spiking model must not change their keys."""

    def load_loss(recipe: Recipe, split: str = "valid") -> float:
        experiment = Experiment(recipe, Path(), Path())
        cached = load_cached("wikitext", f"{experiment.name}.{split}", experiment.inputs)
        assert cached is not None, recipe
        return cached["bits_per_byte"]

    best = find_best(tune(kind, load_loss)).recipe
    for size in SIZES[kind]:
        load_loss(replace(best, size=size), "test")


@pytest.mark.parametrize("kind", KINDS[1:])
def test_windows_score_each_byte_from_the_bytes_before_it(kind: Kind) -> None:
    """Compare with one forward pass per byte, which cannot see that byte or any later one."""
    model, text = AidedTransformer(STARTS[kind]), b"\n" + TEXT[: 18 * STRIDE + 7]
    losses = compute_window_losses(model, text[1:])
    for index, start in ((0, 0), (255, 0), (256, STRIDE), (2175, 15 * STRIDE), (2176, 16 * STRIDE), (2310, 2055)):
        earlier = torch.tensor([-1] * 5000 + [*text[:start]])[-len(model.initial_state(1).last_tokens) :, None]
        state = replace(model.initial_state(1), last_tokens=earlier)
        logits, _ = model(torch.tensor([[*text[start : index + 1]]]), state)
        assert losses[index] == pytest.approx(
            F.cross_entropy(logits[0, -1], torch.tensor(text[index + 1])).item(), 1e-4
        )


@torch.no_grad()
def test_cached_generation_matches_a_forward_pass() -> None:
    model, tokens = AidedTransformer(STARTS["aided"]), torch.tensor([[*TEXT[:40]]])
    shape, state = model.recipe.transformer_shape, model.initial_state(1)
    caches, (expected, _) = [KVCache(shape, SEQ_LEN) for _ in range(shape.num_layers)], model(tokens, state)
    for position in range(tokens.shape[1]):
        logits, state = model(tokens[:, position, None], state, caches)
        torch.testing.assert_close(logits[:, 0], expected[:, position], atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("kind", KINDS[:2])
def test_resumed_training_is_bit_identical(kind: Kind, tmp_path: Path) -> None:
    recipe, text = replace(STARTS[kind], size=80_000), np.frombuffer(TEXT, np.uint8)
    original, resumed = Training(recipe, text), Training(recipe, text)
    for _ in range(INTERLEAVE_STEPS + 1):
        original.step()
    original.save(tmp_path / "checkpoint")
    resumed.load(tmp_path / "checkpoint")
    for training in (original, resumed, original, resumed):
        training.step()
    assert resumed.losses == original.losses and original.losses[-1] < original.losses[0]
    assert all(map(torch.equal, original.model.parameters(), resumed.model.parameters()))


@pytest.mark.parametrize("name", ["test.txt", "wiki.test.tokens"])
def test_other_text_is_refused(tmp_path: Path, name: str) -> None:
    with pytest.raises(ValueError, match="there is no folder"):
        read_split(tmp_path / "missing", "test")
    with pytest.raises(ValueError, match=r"has no test\.txt"):
        read_split(tmp_path, "test")
    (tmp_path / name).write_bytes(TEXT)
    with pytest.raises(ValueError, match="not from wikitext-2-v1"):
        read_split(tmp_path, "test")
