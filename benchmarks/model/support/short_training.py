"""Train one model in this process, without a swarm or an outer optimizer."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.lm.data import Corpus, sample_batch
from spikemesh.lm.model import SpikingLM
from spikemesh.lm.train import AdamW, TBPTTRunner, TrainConfig

CALIBRATION_BYTES = 2048
CALIBRATION_STEP = 1_000_000
"""Selects a batch that training does not read."""


def sample_calibration_tokens(corpus: Corpus, config: TrainConfig, *, seed: int) -> npt.NDArray[np.int64]:
    """Return training text [B, L] to pass to `initialize`."""
    batch_size = CALIBRATION_BYTES // config.seq_len
    rows = sample_batch(
        corpus.train_text, seed=seed, step=CALIBRATION_STEP, batch_size=batch_size, seq_len=config.seq_len
    )
    return rows[:, :-1]


def train(model: SpikingLM, corpus: Corpus, config: TrainConfig, *, seed: int) -> None:
    """Run the whole schedule of `config`. The batches depend only on `seed`, and frozen parameters do not change."""
    optimizer = AdamW(model, config)
    runner = TBPTTRunner(corpus.train_text, config, seed=seed)
    for step in range(config.num_steps):
        runner.train_step(model, optimizer, step, config.lr_at((step + 1) / config.num_steps))
