"""Small classification tasks in which each worker has mostly its own classes, trained with `attach` and without.

`DIGITS` was used to develop the rules for different data. `LETTERS` and `CURVES` were fixed before their first run, and
nothing may be fitted to them, or they would no longer test whether the rules generalize.

Shape letters: N is the number of examples.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from pydoc_data.topics import topics
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn

import spikemesh

MIN_STEP_S = 0.008
"""With `attach`, a faster step is padded to this duration. A round would otherwise be shorter than publishing it."""
TIMEOUT_S = 600.0
BATCH_SIZE = 32
HELD_OUT_PERIOD = 5
MIN_SHARE = 0.1
"""A random split is drawn again until each worker has at least this fraction of the examples."""

CONTEXT_LETTERS = 6
NUM_LETTERS = 26
CURVE_LENGTH = 40
NUM_CURVE_CLASSES = 8


class Examples(NamedTuple):
    inputs: Tensor
    labels: Tensor

    def select(self, mask: Tensor) -> Examples:
        return Examples(self.inputs[mask], self.labels[mask])


@dataclass(frozen=True, kw_only=True)
class Task:
    """A dataset with a model and its optimizer.

    Attributes:
        num_steps: The steps that each worker takes.
        concentration: Each class is divided among the workers by a Dirichlet distribution with this parameter (Hsu et
            al. 2019). With None, the workers get whole classes in turn.
    """

    name: str
    load: Callable[[], Examples]
    make_model: Callable[[], nn.Module]
    make_optimizer: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]
    num_steps: int
    round_steps: int
    concentration: float | None


@cache
def _load_digits() -> Examples:
    pixels, labels = load_digits(return_X_y=True)
    return Examples(torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(labels))


@cache
def _load_letters() -> Examples:
    """Return letters of Python's built-in help as labels, and the characters before each as inputs."""
    text = " ".join(" ".join(topics[name] for name in sorted(topics)).lower().split())[:60_000]
    codes = torch.tensor([ord(char) - ord("a") if "a" <= char <= "z" else NUM_LETTERS for char in text])
    windows = codes.unfold(0, CONTEXT_LETTERS + 1, 1)
    return Examples(windows[:, :-1], windows[:, -1]).select(windows[:, -1] < NUM_LETTERS)


@cache
def _load_curves() -> Examples:
    """Return noisy curves [N, 1, 40] with their class's pattern at a random place, like MNIST-1D (Greydanus 2020)."""
    rng = np.random.default_rng(0)
    patterns = rng.normal(size=(NUM_CURVE_CLASSES, 12))
    labels = rng.integers(NUM_CURVE_CLASSES, size=10_000)
    curves = 0.6 * rng.normal(size=(len(labels), CURVE_LENGTH))
    for curve, pattern in zip(curves, patterns[labels], strict=True):
        start = rng.integers(CURVE_LENGTH - len(pattern) + 1)
        curve[start : start + len(pattern)] += pattern
    return Examples(torch.tensor(curves, dtype=torch.float32).unsqueeze(1), torch.tensor(labels))


DIGITS = Task(
    name="digits",
    load=_load_digits,
    make_model=lambda: nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)),
    make_optimizer=partial(torch.optim.AdamW, lr=0.003),
    num_steps=600,
    round_steps=50,
    concentration=None,
)

LETTERS = Task(
    name="letters",
    load=_load_letters,
    make_model=lambda: nn.Sequential(
        nn.Embedding(NUM_LETTERS + 1, 12),
        nn.Flatten(),
        nn.Linear(12 * CONTEXT_LETTERS, 96),
        nn.LayerNorm(96),
        nn.GELU(),
        nn.Linear(96, NUM_LETTERS),
    ),
    make_optimizer=partial(torch.optim.AdamW, lr=0.003),
    num_steps=1000,
    round_steps=50,
    concentration=0.1,
)

CURVES = Task(
    name="curves",
    load=_load_curves,
    make_model=lambda: nn.Sequential(
        nn.Conv1d(1, 16, 7),
        nn.ReLU(),
        nn.Conv1d(16, 24, 5, stride=2),
        nn.ReLU(),
        nn.AdaptiveMaxPool1d(1),
        nn.Flatten(),
        nn.Linear(24, NUM_CURVE_CLASSES),
    ),
    make_optimizer=partial(torch.optim.SGD, lr=0.02, momentum=0.9),
    num_steps=640,  # The last round is incomplete, as in most real loops.
    round_steps=25,
    concentration=0.3,
)


class Classifier:
    """One worker's model, optimizer and training examples."""

    def __init__(self, task: Task, examples: Examples, *, model_seed: int, data_seed: int) -> None:
        torch.manual_seed(model_seed)
        self.model = task.make_model()
        self.optimizer = task.make_optimizer(self.model.parameters())
        self.examples = examples
        self._rng = torch.Generator().manual_seed(data_seed)

    def train_step(self) -> None:
        batch = torch.randint(len(self.examples.labels), (BATCH_SIZE,), generator=self._rng)
        self.optimizer.zero_grad()
        F.cross_entropy(self.model(self.examples.inputs[batch]), self.examples.labels[batch]).backward()
        self.optimizer.step()


def _load_split(task: Task, *, held_out: bool) -> Examples:
    examples = task.load()
    is_held_out = torch.arange(len(examples.labels)) % HELD_OUT_PERIOD == 0
    return examples.select(is_held_out if held_out else ~is_held_out)


def _assign_owners(labels: Tensor, num_workers: int, concentration: float | None, seed: int) -> Tensor:
    """Return the index of the worker that gets each example [N]."""
    if concentration is None:
        return labels % num_workers
    rng = np.random.default_rng(seed)
    while True:
        shares = rng.dirichlet([concentration] * num_workers, size=int(labels.max()) + 1)
        owners = rng.multinomial(1, shares[labels.numpy()]).argmax(1)
        if np.bincount(owners, minlength=num_workers).min() >= MIN_SHARE * len(labels):
            return torch.from_numpy(owners)


def make_workers(task: Task, num_workers: int, seed: int) -> list[Classifier]:
    """Create workers with the same initial weights and different data."""
    examples = _load_split(task, held_out=False)
    owners = _assign_owners(examples.labels, num_workers, task.concentration, seed)
    return [
        Classifier(task, examples.select(owners == index), model_seed=seed, data_seed=num_workers * seed + index)
        for index in range(num_workers)
    ]


def measure_accuracy(task: Task, model: nn.Module) -> float:
    """Return the accuracy on the held-out examples of all classes."""
    inputs, labels = _load_split(task, held_out=True)
    with torch.no_grad():
        return (model(inputs).argmax(1) == labels).float().mean().item()


def run_federated_averaging(task: Task, num_workers: int, seed: int, *, weigh_by_size: bool) -> float:
    """Return the accuracy of synchronous federated averaging (McMahan et al. 2017). Workers keep their optimizers.

    Args:
        weigh_by_size: Whether a worker's weight follows its number of examples. Otherwise all have the same weight.
    """
    workers = make_workers(task, num_workers, seed)
    weights = torch.tensor([len(worker.examples.labels) if weigh_by_size else 1.0 for worker in workers])
    weights = weights / weights.sum()
    for first_step in range(0, task.num_steps, task.round_steps):
        for worker in workers:
            for _ in range(min(task.round_steps, task.num_steps - first_step)):
                worker.train_step()
        for copies in zip(*(worker.model.state_dict().values() for worker in workers), strict=True):
            mean = torch.stack(copies, dim=-1) @ weights
            for copy in copies:
                copy.copy_(mean)
    return measure_accuracy(task, workers[0].model)


def run_attached(task: Task, num_workers: int, seed: int, *, slowdown: int) -> float:
    """Return the accuracy of real `attach` workers, each in its own thread. The first is `slowdown` times slower."""
    workers = make_workers(task, num_workers, seed)

    def train(index: int, run: str | Path, folder: Path) -> str:
        worker = workers[index]
        time_factor = slowdown if index == 0 else 1
        with spikemesh.attach(
            worker.model,
            worker.optimizer,
            run,
            folder=folder,
            sync_every=task.round_steps,
            workers=num_workers,
            exit_timeout_s=TIMEOUT_S,
            options={"bind": "127.0.0.1:0"},
        ) as swarm:
            for _ in range(task.num_steps):
                start_s = time.monotonic()
                worker.train_step()
                work_s = time.monotonic() - start_s
                time.sleep(time_factor * max(work_s, MIN_STEP_S) - work_s)
        return swarm.digest

    with tempfile.TemporaryDirectory() as root, ThreadPoolExecutor(num_workers) as threads:
        folders = [Path(root, f"worker-{index}") for index in range(num_workers)]
        founder = threads.submit(train, 0, folders[0], folders[0])
        while not (folders[0] / "ticket").exists():
            if founder.done():
                founder.result()  # It has failed, so this raises its error.
            time.sleep(MIN_STEP_S)
        ticket = spikemesh.open(folders[0]).ticket
        joiners = [threads.submit(train, index, ticket, folders[index]) for index in range(1, num_workers)]
        digests = {future.result() for future in (founder, *joiners)}
    assert len(digests) == 1
    return measure_accuracy(task, workers[0].model)
