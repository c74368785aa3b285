"""A model watched while it reads a text and goes on with it: every spike, and what was recalled.

Shapes: L byte of the text (time), N neuron of a population.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.progress import SILENT, Progress

if TYPE_CHECKING:
    from spikemesh.models import ModelConfig
    from spikemesh.run.model_file import Tensors

MAX_BYTES = 1000
"""Of a text. Beyond that nobody looks at single spikes, and what is recalled grows with the square."""


class Recalled(NamedTuple):
    """An earlier byte of the text that was recalled."""

    position: int
    share: float
    """Of all that was recalled at that time."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Watched:
    """What a model's neurons did at each byte of a text."""

    text: bytes
    num_given: int
    """So many of its bytes were given; the model wrote the others."""
    spikes: Mapping[str, npt.NDArray[np.uint8]]
    """How often each neuron fired when a byte was read, [L, N] of each population, in the order in which they fire."""
    recalled: npt.NDArray[np.float32] | None
    """[L, L]: what the byte of a column, recalled before that of a row came, added to its own logit.

    None if the model recalls nothing.
    """

    @cached_property
    def rates(self) -> Mapping[str, float]:
        """Spikes per neuron and byte, of each population."""
        return {name: float(spikes.mean()) for name, spikes in self.spikes.items()}

    def most_recalled(self, position: int, number: int) -> list[Recalled]:
        """The earlier bytes that counted most when the one at `position` was to come, at most so many."""
        if self.recalled is None or (total := float(self.recalled[position].sum())) <= 0:
            return []
        row = self.recalled[position]
        order = np.argsort(-row, kind="stable")[:number]
        return [Recalled(int(one), float(row[one]) / total) for one in order if row[one] > 0]

    def binned(self, name: str, num_bins: int) -> npt.NDArray[np.float64]:
        """Mean spikes of neighbours in a population, [L, at most `num_bins`]; each neuron's own where all have room."""
        spikes = self.spikes[name]
        size = spikes.shape[1]
        starts = np.arange(min(num_bins, size)) * size // min(num_bins, size)
        sums = np.add.reduceat(spikes, starts, axis=1, dtype=np.float64)
        return np.asarray(sums / np.diff(np.append(starts, size)))


def watch(
    config: ModelConfig,
    tensors: Tensors,
    prompt: bytes,
    *,
    num_bytes: int,
    temperature: float = 0.7,
    seed: int = 0,
    weights: Literal["float", "int8", "int4"] = "float",
    progress: Progress = SILENT,
) -> Watched:
    """Have a model read `prompt` and write `num_bytes` more: those of `sample` with the same seed.

    `ValueError` for a text of more than `MAX_BYTES`. NumPy runs the model, so a large one takes its time.
    """
    from spikemesh.inference import EventEngine, sample

    given = prompt or b"\n"
    if len(given) + num_bytes > MAX_BYTES:
        raise ValueError(
            f"expected a text of at most {MAX_BYTES:,} bytes to watch, got a prompt of {len(given):,} and a length of "
            f"{num_bytes:,}"
        )
    session = EventEngine(config, tensors, weights=weights).watched_session()
    progress.begin("watching", len(given) + num_bytes, "bytes of text")
    text = bytearray(given)
    for byte in given[:-1]:
        session.step([byte])
        progress.advance(1)
    for byte in sample(session, given[-1:], num_bytes=num_bytes, temperature=temperature, seed=seed):
        text.append(byte)
        progress.advance(1)
    session.step([text[-1]], written=num_bytes > 0)  # nobody has read it yet
    recalled = session.recalled()
    if recalled is not None:  # after a byte, which is before the next one
        recalled = np.pad(recalled, ((1, 0), (0, 0)))[:-1]
    return Watched(text=bytes(text), num_given=len(given), spikes=session.spikes(), recalled=recalled)
