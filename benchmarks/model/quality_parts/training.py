"""Train a recipe on one thread until its CPU time is spent."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from benchmarks.model.quality_parts.recipes import Recipe
from benchmarks.model.quality_parts.transformer import CopyingTransformer, TransformerTrainer
from spikemesh.lm.create import CALIBRATION_SEQUENCES, MAX_CALIBRATION_LENGTH, add_tokenizer
from spikemesh.lm.data import Text, TokenizedText, take_spaced_sequences
from spikemesh.lm.train import TBPTTRunner, make_optimizer, stream_batches
from spikemesh.models.spiking.model import SpikingLM, initialize


class Totals(NamedTuple):
    """How much a model has trained."""

    num_steps: int
    num_bytes: int


def train(recipe: Recipe, text: Text) -> tuple[SpikingLM | CopyingTransformer, Totals]:
    """Return the trained model. Preparing the text and initializing the weights do not count as training time."""
    config = add_tokenizer(recipe.model, text)
    batches = stream_batches(text, config.tokenizer, recipe.train, seed=recipe.seed)
    batches.spans.wait_until_ready()  # This encodes the whole text once, in a thread of this process.
    if recipe.kind == "transformer":
        transformer = CopyingTransformer(config, seed=recipe.seed)
        trainer = TransformerTrainer(transformer, batches, recipe.train)
        return transformer, _spend_budget(recipe, trainer.train_step)

    tokens = TokenizedText(text, config.tokenizer)
    sample = take_spaced_sequences(tokens, num_sequences=CALIBRATION_SEQUENCES, seq_len=MAX_CALIBRATION_LENGTH)
    model = initialize(config, sample, seed=recipe.seed)
    optimizer = make_optimizer(model, recipe.train)
    runner = TBPTTRunner(batches, recipe.train)
    return model, _spend_budget(recipe, lambda step, lr: runner.train_step(model, optimizer, step, lr).num_bytes)


def _spend_budget(recipe: Recipe, train_step: Callable[[int, float], int]) -> Totals:
    """Call `train_step(step, learning rate)`, which returns the bytes of its batch. The schedule follows the time."""
    num_steps = 0
    num_bytes = 0
    lr = 0.0
    start_s = time.process_time()
    while (progress := (time.process_time() - start_s) / recipe.cpu_s) < 1:
        lr = recipe.train.compute_lr(progress, lr)
        num_bytes += train_step(num_steps, lr)
        num_steps += 1
    return Totals(num_steps, num_bytes)
