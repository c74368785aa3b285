"""The golden loss curve of a small fixed run. Update it only for an intentional, documented change to training."""

from __future__ import annotations

import math

import numpy as np
import torch

from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.train import Batch, TrainConfig, TrainingStep
from spikemesh.models.spiking.model import ModelConfig, initialize
from testbed.runtime.tokenizer import make_tokenizer
from tests.lm.train.reference import on_device

GOLDEN = (4.75213, 4.91194, 3.48845, 2.25414, 2.00932, 1.77136, 1.48080, 1.46952)
TOLERANCE = 1e-2
"""Other CPUs round differently, also during initialization, and a single changed event affects all later steps."""


def test_golden_loss_curve() -> None:
    code = np.frombuffer(b"".join(b"def f%d(x):\n    return x + %d\n\n" % (n, n * n) for n in range(400)), np.uint8)
    train_config = TrainConfig(batch_size=4, seq_len=32)
    tokenizer = make_tokenizer(["def", " f", "(x", "):", "\n    ", "return", " x", " +"])
    config = ModelConfig(vocab_size=len(tokenizer), merges=tokenizer.to_base64(), d_model=32, d_ff=64, d_memory=16)
    text = TokenizedText(code, tokenizer)
    sample = sample_batch(text, seed=0, step=0, batch_size=8, seq_len=32)[:, :-1]
    model = initialize(config, sample, seed=0)
    training = TrainingStep(on_device(model), train_config)
    losses = []
    for step in range(len(GOLDEN)):
        sequences = sample_batch(
            text, seed=1, step=step, batch_size=train_config.batch_size, seq_len=train_config.seq_len
        )
        # A fixed schedule keeps this curve a test of the model and the optimizer alone.
        cosine = 0.5 * (1 + math.cos(math.pi * step / 20))
        lr = train_config.learning_rate * min(1, step) * (0.02 + 0.98 * cosine)
        report = training.run(Batch(torch.from_numpy(sequences)), lr)
        losses.append(report.loss * report.num_bytes / report.num_tokens)
    np.testing.assert_allclose(losses, GOLDEN, atol=TOLERANCE)
