"""The golden loss curve of a small fixed run. Update it only for an intentional, documented change to training."""

from __future__ import annotations

import numpy as np
import torch

from spikemesh.lm.data import sample_batch
from spikemesh.lm.model import ModelConfig, initialize
from spikemesh.lm.train import AdamW, TrainConfig
from tests.lm.train.reference import train_step

GOLDEN = (5.55517, 5.55599, 4.29572, 3.04117, 2.42778, 2.19775, 1.93773, 1.52997)
TOLERANCE = 1e-2
"""Other CPUs round differently, also during initialization, and a single changed event affects all later steps."""


def test_golden_loss_curve() -> None:
    text = np.frombuffer(b"".join(b"def f%d(x):\n    return x + %d\n\n" % (n, n * n) for n in range(400)), np.uint8)
    train_config = TrainConfig(num_rounds=2, inner_steps=10, batch_size=4, seq_len=32)
    config = ModelConfig(d_model=32, d_ff=64, ngram_rows=64, ngram_dim=8)
    sample = sample_batch(text, seed=0, step=0, batch_size=8, seq_len=32)[:, :-1]
    model = initialize(config, sample, seed=0)
    optimizer = AdamW(model, train_config)
    losses = []
    for step in range(len(GOLDEN)):
        sequences = sample_batch(
            text, seed=1, step=step, batch_size=train_config.batch_size, seq_len=train_config.seq_len
        )
        lr = train_config.lr_at(step / train_config.num_steps)
        losses.append(train_step(model, optimizer, torch.from_numpy(sequences), lr, train_config))
    np.testing.assert_allclose(losses, GOLDEN, atol=TOLERANCE)
