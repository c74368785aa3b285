"""Record what happens inside a spiking model while it reads a prompt and continues it.

The recording feeds the spike plots of the terminal, the figures and the dashboard. It has the events of every
*population* (layer of neurons). It also has the output of the *copy head*, if the model has one, which raises the
logits of bytes that followed earlier occurrences of the latest bytes.

Shapes: L bytes of text (time), N neurons in a population.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.utils.progress import SILENT, Progress

if TYPE_CHECKING:
    from spikemesh.lm.model import ModelWeights
    from spikemesh.lm.model.quantization import WeightFormat

MAX_BYTES = 1000
"""The longest text to record. Plots of longer texts are unreadable, and memory grows quadratically with the length."""


class CopySource(NamedTuple):
    """An earlier position in the text that the copy head copied from."""

    position: int
    fraction: float
    """The fraction of the copy head's total output, for one predicted byte, that came from `position`."""


@dataclass(frozen=True, kw_only=True, eq=False)
class SpikeTrace:
    """The activity of a model's neurons at each byte of a text."""

    text: bytes
    prompt_length: int
    """The length of the prompt at the start of `text`. The model generated the rest."""
    spikes: Mapping[str, npt.NDArray[np.uint8]] = field(repr=False)
    """Events [L, N] by population name, in execution order. 0 is silence, and 1 to `max_event` a spike's size."""
    copy_logits: npt.NDArray[np.float32] | None = field(repr=False)
    """The copy head's additions to the logits [L, L], or None if the model has no copy head.

    Entry [t, s] is how much the copy head favored copying `text[s]` to position t. This amount was added to the logit
    of the byte value `text[s]`.
    """

    @cached_property
    def rates(self) -> Mapping[str, float]:
        """The mean fraction of neurons that fire per byte, by population name."""
        return {name: int(np.count_nonzero(spikes)) / spikes.size for name, spikes in self.spikes.items()}

    def top_copy_sources(self, position: int, limit: int) -> list[CopySource]:
        """Return up to `limit` positions that the copy head used most to predict the byte at `position`."""
        if self.copy_logits is None or (total := float(self.copy_logits[position].sum())) <= 0:
            return []
        row = self.copy_logits[position]
        order = np.argsort(-row, kind="stable")[:limit]
        return [CopySource(int(source), float(row[source]) / total) for source in order if row[source] > 0]

    def bin_spikes(self, name: str, num_bins: int) -> npt.NDArray[np.float64]:
        """Return the fraction that fired in each bin of adjacent neurons of a population: [L, min(num_bins, N)]."""
        spikes = self.spikes[name]
        size = spikes.shape[1]
        starts = np.arange(min(num_bins, size)) * size // min(num_bins, size)
        sums = np.add.reduceat(spikes > 0, starts, axis=1, dtype=np.float64)
        return np.asarray(sums / np.diff(np.append(starts, size)))


def check_length(prompt: bytes, num_bytes: int) -> None:
    """Raise `ValueError` if the prompt and the output together exceed `MAX_BYTES`. This needs no model."""
    prompt_bytes = prompt or b"\n"
    if len(prompt_bytes) + num_bytes > MAX_BYTES:
        raise ValueError(
            f"can watch at most {MAX_BYTES:,} bytes, but the prompt has {len(prompt_bytes):,} bytes and "
            f"{num_bytes:,} more would be generated. Shorten the prompt or generate fewer bytes"
        )


def watch(
    weights: ModelWeights,
    prompt: bytes,
    *,
    num_bytes: int,
    temperature: float = 0.7,
    seed: int = 0,
    weight_format: WeightFormat = "float",
    progress: Progress = SILENT,
) -> SpikeTrace:
    """Generate up to `num_bytes` bytes after `prompt` and record the model's activity.

    The generated text is the same as `sample` gives with the same seed and temperature.

    Args:
        weights: The model.
        prompt: The start of the text. An empty prompt is treated as a newline.
        weight_format: `int8` or `int4` quantizes the weights before the model runs. `float` leaves them unchanged.

    Raises:
        ValueError: The prompt and the output together exceed `MAX_BYTES`.
    """
    from spikemesh.lm.inference.runtime import Runtime, Sampler
    from spikemesh.lm.inference.sampling import check_sampling_options, continue_text

    prompt_bytes = prompt or b"\n"
    check_sampling_options(num_bytes=num_bytes, temperature=temperature)
    check_length(prompt_bytes, num_bytes)
    session = Runtime(weights, weight_format=weight_format).new_session()
    sampler = Sampler(temperature=temperature, random_state=seed)

    def read_prompt() -> Iterator[int]:
        for byte in prompt_bytes:
            session.step(byte)
            yield byte

    max_length = len(prompt_bytes) + num_bytes
    progress.begin("watching", max_length, "bytes of text")
    text = bytearray()
    events = []
    copy_logits = np.zeros((max_length + 1, max_length), np.float32)
    for byte in chain(read_prompt(), continue_text(session, sampler, num_bytes)):
        text.append(byte)
        events.append(session.get_events())
        copy_logits[len(text), : len(text)] = session.get_copy_logits()
        progress.advance(1)
    return SpikeTrace(
        text=bytes(text),
        prompt_length=len(prompt_bytes),
        spikes={name: np.stack([step[name] for step in events]) for name in events[0]},
        copy_logits=copy_logits[: len(text), : len(text)] if weights.config.copy_length else None,
    )
