"""Train a small network on a third of scikit-learn's digits, as one worker of a run. Print its final accuracy as JSON.

Each step sleeps, so that the workers' speeds do not depend on the machine.
"""

from __future__ import annotations

import argparse
import json
import time
from functools import cache

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn

import spikemesh

NUM_WORKERS = 3
NUM_STEPS = 600
BATCH_SIZE = 32
LEARNING_RATE = 0.003
STEP_S = 0.02
HELD_OUT_PERIOD = 5


@cache
def load_split(*, held_out: bool) -> tuple[Tensor, Tensor]:
    """Return the pixels [N, 64] and the labels [N]."""
    pixels, labels = load_digits(return_X_y=True)
    is_held_out = torch.arange(len(labels)) % HELD_OUT_PERIOD == 0
    selected = is_held_out if held_out else ~is_held_out
    return torch.tensor(pixels / 16, dtype=torch.float32)[selected], torch.tensor(labels)[selected]


class DigitsWorker:
    """A model with its optimizer and its data: the labels equal to `index` modulo 3."""

    def __init__(self, index: int, *, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=LEARNING_RATE)
        pixels, labels = load_split(held_out=False)
        self._pixels = pixels[labels % NUM_WORKERS == index]
        self._labels = labels[labels % NUM_WORKERS == index]
        self._rng = torch.Generator().manual_seed(NUM_WORKERS * seed + index)

    def train_step(self) -> None:
        batch = torch.randint(len(self._labels), (BATCH_SIZE,), generator=self._rng)
        self.optimizer.zero_grad()
        F.cross_entropy(self.model(self._pixels[batch]), self._labels[batch]).backward()
        self.optimizer.step()

    def measure_accuracy(self) -> float:
        """Return the accuracy on the held-out images of all classes."""
        pixels, labels = load_split(held_out=True)
        return (self.model(pixels).argmax(1) == labels).float().mean().item()


def run_federated_averaging(round_steps: int, seed: int) -> float:
    """Return the accuracy of synchronous federated averaging (McMahan et al. 2017). Workers keep their optimizers."""
    workers = [DigitsWorker(index, seed=seed) for index in range(NUM_WORKERS)]
    for _ in range(NUM_STEPS // round_steps):
        for worker in workers:
            for _ in range(round_steps):
                worker.train_step()
        for copies in zip(*(worker.model.state_dict().values() for worker in workers), strict=True):
            mean = torch.stack(copies).mean(0)
            for copy in copies:
                copy.copy_(mean)
    return workers[0].measure_accuracy()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("run")
    parser.add_argument("--shard", type=int, nargs=2)
    parser.add_argument("--steps", type=int)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--slowdown", type=float, help="how many times slower the first worker is")
    args = parser.parse_args()
    index = args.shard[0]
    worker = DigitsWorker(index, seed=args.seed)
    step_s = STEP_S * args.slowdown if index == 0 else STEP_S
    with spikemesh.attach(worker.model, worker.optimizer, args.run):
        for _ in range(args.steps):
            worker.train_step()
            time.sleep(step_s)
    print(json.dumps({"accuracy": worker.measure_accuracy()}))


if __name__ == "__main__":
    main()
