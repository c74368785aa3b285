"""Texts in which the next byte can only be known by whoever remembers what came before, and how well models learn to.

    recall    pairs of a key and a value, then silence in which each key comes once more, at a place that is drawn: its
              value is asked for. Multi-query associative recall (Arora et al. 2023, Zoology) over bytes.
    copying   random bytes, then the same once more: all of them are asked for (Jelassi et al. 2024).

Shapes: B batch, L token.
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

from benchmarks.model.support.training import Candidate, Dense, Spiking, facts_of, make
from spikemesh.system import keep_freed_memory

TOKENS_PER_STEP = 2048
TRAINED_ON = (64, 128, 256, 512)
"""Lengths of the texts that are learned from, one a step."""
TRAINED_PAIRS = (4, 8, 16, 32, 64)
PAIRS = (4, 16, 64)
LENGTHS = (64, 512, 2048)
"""What is measured, where it fits; the longest is longer than all that was learned from."""
NUM_MEASURED = 16
"""Times as many texts as in a step."""
NUM_KEYS = 127
"""Keys are the bytes from 1 to this one, values those above. Zero is silence."""


class Questions(NamedTuple):
    tokens: npt.NDArray[np.int64]
    """[B, L]."""
    asked: npt.NDArray[np.bool_]
    """[B, L - 1]: behind which tokens the next one is asked for."""


Draw = Callable[[np.random.Generator], Questions]


@dataclass(frozen=True, kw_only=True)
class Learning:
    """A model that learns one of the tasks."""

    model: Spiking | Dense
    task: Literal["recall", "copying"]
    num_steps: int = 400
    seed: int = 0

    def describe(self) -> dict[str, Any]:
        """What its result depends on."""
        return {**asdict(self), **facts_of(self.model, self.num_steps)}


def recall(rng: np.random.Generator, length: int, num_pairs: int) -> Questions:
    """`num_pairs` pairs, and the questions behind them: as many texts as a step reads."""
    num_rows, num_slots = TOKENS_PER_STEP // length, length // 2 - num_pairs

    def drawn(first: int, stop: int) -> npt.NDArray[np.int64]:
        return rng.permuted(np.tile(np.arange(first, stop), (num_rows, 1)), axis=1)[:, :num_pairs]

    keys, values, slots = drawn(1, NUM_KEYS + 1), drawn(NUM_KEYS + 1, 256), drawn(num_pairs, num_pairs + num_slots)
    pairs = np.zeros((num_rows, length // 2, 2), np.int64)
    pairs[:, :num_pairs] = known = np.stack([keys, values], 2)
    np.put_along_axis(pairs, slots[:, :, None], known, 1)
    asked = np.zeros((num_rows, length), np.bool_)
    np.put_along_axis(asked, 2 * slots, True, 1)
    return Questions(pairs.reshape(num_rows, length), asked[:, :-1])


def copying(rng: np.random.Generator, length: int) -> Questions:
    """Random bytes without a zero, twice, each time behind a zero."""
    half = rng.integers(1, 256, (TOKENS_PER_STEP // length, length // 2))
    half[:, 0] = 0
    asked = np.zeros((len(half), length - 1), np.bool_)
    asked[:, length // 2 :] = True
    return Questions(np.concatenate([half, half], 1), asked)


def learn(learning: Learning) -> dict[str, Any]:
    """Train on one thread, and measure which share of the questions is answered right, by what they are about."""
    torch.set_num_threads(1)
    keep_freed_memory()
    rng, num_steps = np.random.default_rng(learning.seed), learning.num_steps
    trained_on, measured = (_kinds(learning.task, *sizes) for sizes in ((TRAINED_ON, TRAINED_PAIRS), (LENGTHS, PAIRS)))
    sample = trained_on[-1][1](rng).tokens
    model = make(learning.model, sample, num_steps=num_steps, seed=learning.seed)
    start_s = time.process_time()
    for step in range(num_steps):
        _, draw = trained_on[rng.integers(len(trained_on))]
        model.descend(F.cross_entropy(*_answers(model, draw(rng))), step / num_steps)
    seconds = time.process_time() - start_s
    with torch.no_grad():
        right = {name: _share_right(model, [draw(rng) for _ in range(NUM_MEASURED)]) for name, draw in measured}
    return {"right": right, "processor_seconds": round(seconds, 1)}


def _kinds(task: str, lengths: Sequence[int], pairs: Sequence[int]) -> list[tuple[str, Draw]]:
    """Texts of a task that can be drawn, by name."""
    if task == "copying":
        return [(str(length), partial(copying, length=length)) for length in lengths]
    return [
        (f"{num_pairs}.{length}", partial(recall, length=length, num_pairs=num_pairs))
        for length in lengths
        for num_pairs in pairs
        if 4 * num_pairs <= length
    ]


def _answers(model: Candidate, questions: Questions) -> tuple[Tensor, Tensor]:
    """The logits where something is asked for, and what is."""
    tokens, asked = torch.from_numpy(questions.tokens), torch.from_numpy(questions.asked)
    return model.logits(tokens[:, :-1])[asked], tokens[:, 1:][asked]


def _share_right(model: Candidate, drawn: Sequence[Questions]) -> float:
    answers = [_answers(model, questions) for questions in drawn]
    return round(float(torch.cat([logits.argmax(1) == wanted for logits, wanted in answers]).double().mean()), 4)
