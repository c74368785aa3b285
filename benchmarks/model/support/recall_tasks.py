"""Synthetic tasks in which the next byte can be predicted only by remembering earlier bytes.

    recall    Key-value pairs are followed by padding, in which each key appears again at a random position. The model
              must predict its value. This is multi-query associative recall (Arora et al. 2023, Zoology) over bytes.
    copying   Random bytes appear twice, and the model must predict the second copy (Jelassi et al. 2024).

Shapes: B batch, L tokens.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor

from benchmarks.model.support.training import SpikingSpec, Trainable, TransformerSpec, build_model, describe_model
from spikemesh.system import keep_freed_memory

TOKENS_PER_STEP = 2048
TRAIN_LENGTHS = (64, 128, 256, 512)
"""The sequence lengths in training. Each step uses one of them."""
TRAIN_PAIRS = (4, 8, 16, 32, 64)
EVAL_PAIRS = (4, 16, 64)
EVAL_LENGTHS = (64, 512, 2048)
"""The sequence lengths in evaluation. The longest exceeds all training lengths."""
NUM_EVAL_BATCHES = 16
"""The number of evaluation batches for each size."""
NUM_KEYS = 127
"""Keys are the bytes from 1 to `NUM_KEYS`, values are the higher bytes, and 0 is padding."""


class TaskBatch(NamedTuple):
    """A batch of task sequences."""

    tokens: npt.NDArray[np.int64]
    """The sequences [B, L]."""
    scored: npt.NDArray[np.bool_]
    """A mask [B, L - 1] of the positions whose next token is scored."""


Sampler = Callable[[np.random.Generator], TaskBatch]


@dataclass(frozen=True, kw_only=True)
class TaskRun:
    """The configuration of one training run on a task."""

    model: SpikingSpec | TransformerSpec
    task: Literal["recall", "copying"]
    num_steps: int = 400
    seed: int = 0

    def describe(self) -> dict[str, Any]:
        """Return everything that the result depends on, for use as a cache key."""
        return {**asdict(self), **describe_model(self.model, self.num_steps)}


def sample_recall(rng: np.random.Generator, length: int, num_pairs: int) -> TaskBatch:
    """Sample a batch of sequences with `num_pairs` key-value pairs, followed by one query per key."""
    num_rows, num_slots = TOKENS_PER_STEP // length, length // 2 - num_pairs

    def sample_distinct(first: int, stop: int) -> npt.NDArray[np.int64]:
        return rng.permuted(np.tile(np.arange(first, stop), (num_rows, 1)), axis=1)[:, :num_pairs]

    keys, values, slots = (
        sample_distinct(1, NUM_KEYS + 1),
        sample_distinct(NUM_KEYS + 1, 256),
        sample_distinct(num_pairs, num_pairs + num_slots),
    )
    pairs = np.zeros((num_rows, length // 2, 2), np.int64)
    pairs[:, :num_pairs] = key_values = np.stack([keys, values], 2)
    np.put_along_axis(pairs, slots[:, :, None], key_values, 1)
    scored = np.zeros((num_rows, length), np.bool_)
    np.put_along_axis(scored, 2 * slots, True, 1)
    return TaskBatch(pairs.reshape(num_rows, length), scored[:, :-1])


def sample_copying(rng: np.random.Generator, length: int) -> TaskBatch:
    """Sample a batch of sequences whose two halves are equal. Each half is a zero followed by nonzero bytes."""
    half = rng.integers(1, 256, (TOKENS_PER_STEP // length, length // 2))
    half[:, 0] = 0
    scored = np.zeros((len(half), length - 1), np.bool_)
    scored[:, length // 2 :] = True
    return TaskBatch(np.concatenate([half, half], 1), scored)


def train_on_task(run: TaskRun) -> dict[str, Any]:
    """Train on one thread. Return the accuracy for each evaluation size, and the CPU time of training."""
    torch.set_num_threads(1)
    keep_freed_memory()
    rng, num_steps = np.random.default_rng(run.seed), run.num_steps
    train_samplers, eval_samplers = (
        _make_samplers(run.task, *sizes) for sizes in ((TRAIN_LENGTHS, TRAIN_PAIRS), (EVAL_LENGTHS, EVAL_PAIRS))
    )
    sample = train_samplers[-1][1](rng).tokens
    model = build_model(run.model, sample, num_steps=num_steps, seed=run.seed)
    start_s = time.process_time()
    for step in range(num_steps):
        _, sampler = train_samplers[rng.integers(len(train_samplers))]
        model.step(F.cross_entropy(*_predict(model, sampler(rng))), step / num_steps)
    seconds = time.process_time() - start_s
    with torch.no_grad():
        accuracy = {
            name: _compute_accuracy(model, [sampler(rng) for _ in range(NUM_EVAL_BATCHES)])
            for name, sampler in eval_samplers
        }
    return {"accuracy": accuracy, "cpu_seconds": round(seconds, 1)}


def _make_samplers(task: str, lengths: Sequence[int], pairs: Sequence[int]) -> list[tuple[str, Sampler]]:
    """Return a named batch sampler for each size of a task."""
    if task == "copying":
        return [(str(length), partial(sample_copying, length=length)) for length in lengths]
    return [
        (f"{num_pairs}.{length}", partial(sample_recall, length=length, num_pairs=num_pairs))
        for length in lengths
        for num_pairs in pairs
        if 4 * num_pairs <= length
    ]


def _predict(model: Trainable, batch: TaskBatch) -> tuple[Tensor, Tensor]:
    """Return the logits and the target tokens at the scored positions."""
    tokens, scored = torch.from_numpy(batch.tokens), torch.from_numpy(batch.scored)
    return model.logits(tokens[:, :-1])[scored], tokens[:, 1:][scored]


def _compute_accuracy(model: Trainable, batches: Sequence[TaskBatch]) -> float:
    predictions = [_predict(model, batch) for batch in batches]
    return round(float(torch.cat([logits.argmax(1) == targets for logits, targets in predictions]).double().mean()), 4)
