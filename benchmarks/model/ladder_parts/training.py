"""Train a recipe with the product's trainer on one thread, until its budget is spent, and time its steps."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable
from typing import NamedTuple

import torch

from benchmarks.model.ladder_parts.hybrid import HybridLM
from benchmarks.model.ladder_parts.recipes import Recipe
from benchmarks.model.support.short_training import make_initial_weights
from benchmarks.model.support.transformer_family import TransformerLM
from spikemesh.diloco.outer import OuterConfig
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import Text
from spikemesh.lm.train import Batch, Trainer
from spikemesh.models.spiking.memory import MAX_CALIBRATION_LENGTH
from spikemesh.models.spiking.model import SpikingLM


class Totals(NamedTuple):
    """How much a model has trained."""

    num_steps: int
    num_bytes: int


def _prepare_trainer(recipe: Recipe, text: Text) -> Trainer:
    family = add_tokenizer(recipe.family_class(recipe.model), text)
    theta0 = make_initial_weights(family, text, seq_len=MAX_CALIBRATION_LENGTH, seed=recipe.seed)
    trainer = Trainer(family, recipe.train, OuterConfig(), theta0, text, seed=recipe.seed)
    trainer.step.optimizer.in_swarm = False
    trainer.batches.spans.wait_until_ready()  # This encodes the whole text once, in a thread of this process.

    model = trainer.model
    if isinstance(model, TransformerLM):  # The spiking model has C++ kernels, so its rival is compiled too.
        for layer in model.decoder.layers:
            layer.compile(dynamic=False)
        # The first call compiles, which must not count as training time.
        tokens = torch.zeros(recipe.train.batch_size, recipe.train.seq_len + 1, dtype=torch.int64)
        trainer.step.model.backward(Batch(tokens))
    return trainer


def train(recipe: Recipe, text: Text) -> tuple[SpikingLM | TransformerLM | HybridLM, Totals]:
    """Return the trained model. Preparing the text and initializing the weights do not count as training time."""
    torch.compiler.reset()  # After a few models of different shapes, torch would stop compiling.
    trainer = _prepare_trainer(recipe, text)
    model = trainer.model
    assert isinstance(model, SpikingLM | TransformerLM | HybridLM)
    num_steps = 0
    num_bytes = 0
    start_s = time.process_time()

    def measure_progress() -> float:
        if recipe.num_tokens:
            return num_steps * recipe.step_tokens / recipe.num_tokens
        return (time.process_time() - start_s) / recipe.cpu_s

    while (progress := measure_progress()) < 1:
        num_bytes += trainer.train_step(progress).num_bytes
        num_steps += 1
    return model, Totals(num_steps, num_bytes)


def time_steps(recipes: Iterable[Recipe], text: Text, *, num_repeats: int) -> dict[Recipe, float]:
    """Return the median CPU seconds of each recipe's step.

    The recipes alternate, so that a change in the machine's speed affects all of them alike.
    """
    torch.compiler.reset()
    trainers = {recipe: _prepare_trainer(recipe, text) for recipe in recipes}
    times: dict[Recipe, list[float]] = {recipe: [] for recipe in trainers}
    for _ in range(num_repeats):
        for recipe, trainer in trainers.items():
            trainer.train_step(0.0)  # The other models have pushed this one out of the CPU's caches.
            start_s = time.process_time()
            trainer.train_step(0.0)
            times[recipe].append(time.process_time() - start_s)
    return {recipe: statistics.median(values) for recipe, values in times.items()}
