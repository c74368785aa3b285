"""Train a plain transformer on bytes, with `spikemesh.attach` and its default settings, or with DiLoCo."""

from __future__ import annotations

import argparse
import math

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import spikemesh
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.diloco.attached_model import AttachConfig
from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.data import TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.tokenizer import Tokenizer, Tokens
from spikemesh.lm.train.evaluation import EVAL_BYTES
from spikemesh.lm.train.modules import seeded

LEARNING_RATE = 6e-3
BATCH_SIZE = 4
SEQ_LEN = 256


class TrainingLoop:
    """A user's own loop, with `torch.optim.AdamW`, linear warmup and cosine decay, on one shard of the dictionary."""

    def __init__(self, shard: int, num_shards: int, num_steps: int) -> None:
        with seeded(0):
            self.model = Transformer(Shape())
        groups = [
            {"params": [values for values in self.model.parameters() if values.ndim == 2], "weight_decay": 0.1},
            {"params": [values for values in self.model.parameters() if values.ndim != 2], "weight_decay": 0.0},
        ]
        self.optimizer = torch.optim.AdamW(groups, lr=LEARNING_RATE, betas=(0.9, 0.99))
        self._text = TokenizedText(InMemoryDataset.dictionary().get_shard(shard, num_shards), Tokenizer())
        self._seed = shard
        self._num_steps = num_steps

    def train(self, steps: range) -> None:
        for step in steps:
            progress = step / self._num_steps
            warmup = min(1.0, progress / 0.05 + 1e-3)
            cosine = 0.5 * (1 + math.cos(math.pi * progress))
            for group in self.optimizer.param_groups:
                group["lr"] = LEARNING_RATE * warmup * (0.02 + 0.98 * cosine)
            batch = sample_batch(self._text, seed=self._seed, step=step, batch_size=BATCH_SIZE, seq_len=SEQ_LEN)
            self.optimizer.zero_grad()
            _compute_loss(self.model, batch).backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()


def train_diloco(num_workers: int, num_steps: int, outer_lr: float, momentum: float) -> Transformer:
    """Train with synchronous, uncompressed DiLoCo (Douillard et al. 2023), whose outer step is Nesterov's."""
    loops = [TrainingLoop(shard, num_workers, num_steps) for shard in range(num_workers)]
    vectors = [ParameterVector(loop.model) for loop in loops]
    theta = vectors[0][:]
    velocity = np.zeros_like(theta)
    round_steps = AttachConfig().sync_every
    for start in range(0, num_steps, round_steps):
        for loop in loops:
            loop.train(range(start, min(start + round_steps, num_steps)))
        mean = np.mean([vector[:] - theta for vector in vectors], axis=0)
        velocity = momentum * velocity + mean
        theta += outer_lr * (mean + momentum * velocity)
        for vector in vectors:
            vector.copy_(theta)
    return loops[0].model


@torch.no_grad()
def compute_held_out_loss(model: Transformer) -> float:
    """Return the loss in nats per byte."""
    text = TokenizedText(InMemoryDataset.dictionary().held_out_text, Tokenizer())
    rows = take_eval_sequences(text, num_sequences=EVAL_BYTES // SEQ_LEN, seq_len=SEQ_LEN)
    batches = np.array_split(rows, math.ceil(len(rows) / 16))
    return sum(_compute_loss(model, batch).item() * len(batch) for batch in batches) / len(rows)


def _compute_loss(model: Transformer, sequences: Tokens) -> Tensor:
    tokens = torch.from_numpy(sequences)
    return F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("run")
    parser.add_argument("--shard", type=int, nargs=2)
    parser.add_argument("--steps", type=int)
    args = parser.parse_args()
    loop = TrainingLoop(*args.shard, args.steps)
    with spikemesh.attach(loop.model, loop.optimizer, args.run):
        loop.train(range(args.steps))
    print(f"held-out loss {compute_held_out_loss(loop.model):.4f}")


if __name__ == "__main__":
    main()
