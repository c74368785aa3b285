"""Train a recipe on one thread until its CPU time is spent."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from benchmarks.model.quality.recipes import Recipe
from spikemesh.lm.create import CALIBRATION_SEQUENCES, MAX_CALIBRATION_LENGTH, add_tokenizer
from spikemesh.lm.data import Text, TokenizedText, take_spaced_sequences
from spikemesh.lm.model import SpikingLM, initialize
from spikemesh.lm.train import AdamW, TBPTTRunner


@dataclass
class History:
    """What a run has done. `losses` has the training loss of each step, in nats per byte."""

    losses: list[float] = field(default_factory=list)
    num_tokens: int = 0
    num_bytes: int = 0


def train(recipe: Recipe, text: Text) -> tuple[SpikingLM, History]:
    """Return the trained model. Learning the tokenizer and initializing the weights do not count as training time."""
    config = add_tokenizer(recipe.model, text)
    tokens = TokenizedText(text, config.tokenizer)
    sample = take_spaced_sequences(tokens, num_sequences=CALIBRATION_SEQUENCES, seq_len=MAX_CALIBRATION_LENGTH)
    model = initialize(config, sample, seed=recipe.seed)
    optimizer = AdamW(model, recipe.train)
    runner = TBPTTRunner(tokens, recipe.train, seed=recipe.seed)

    history = History()
    start_s = time.process_time()
    while (progress := (time.process_time() - start_s) / recipe.cpu_s) < 1:
        report = runner.train_step(model, optimizer, len(history.losses), recipe.train.lr_at(progress))
        assert report.loss is not None
        history.losses.append(report.loss)
        history.num_tokens += report.num_tokens
        history.num_bytes += report.num_bytes
    return model, history
