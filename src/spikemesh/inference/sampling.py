"""Text from a model, one byte at a time. What it remembers of a text does not grow with it.

A model is either the torch module or the event-driven engine; the same seed draws the same chances for both.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from spikemesh.inference.datastore import MOST, Datastore
from spikemesh.inference.engine import EventEngine, Session

if TYPE_CHECKING:
    from spikemesh.models.module import ModelState, SpikingLM

Reader = Callable[[bytes, bool], npt.NDArray[np.floating]]
"""Takes the next bytes of a text, and whether the model wrote them; returns the logits [256] for the one behind."""


def sample(
    model: SpikingLM | EventEngine | Session,
    prompt: bytes,
    *,
    num_bytes: int,
    temperature: float = 0.8,
    seed: int = 0,
    top_k: int = 0,
    top_p: float = 1.0,
    stop: Sequence[bytes] = (),
    datastore: Datastore | None = None,
) -> Iterator[int]:
    """Yield `num_bytes` bytes that continue `prompt`; the same seed gives the same bytes.

    Temperature 0 takes the likeliest byte. With `top_k`, one of so many of the likeliest is drawn; with `top_p`, one of
    the fewest whose probabilities add up to that. The text ends before the first of `stop` that comes. An empty prompt
    starts as if after a line break. A session of one text, instead of a model, goes on from what it has read. Bytes are
    also drawn by what followed the last ones, from the prompt on, in the text of a `datastore`.
    """
    if num_bytes < 0 or not temperature >= 0:
        raise ValueError(f"expected num_bytes >= 0 and temperature >= 0, got {num_bytes} and {temperature}")
    if top_k < 0 or not 0 < top_p <= 1:
        raise ValueError(f"expected top_k >= 0 and top_p above 0 and up to 1, got {top_k} and {top_p}")
    if b"" in stop:
        raise ValueError("expected something to stop at, got an empty text")
    return _until(stop, _drawn(model, prompt, num_bytes, temperature, seed, top_k, top_p, datastore))


def _drawn(
    model: SpikingLM | EventEngine | Session,
    prompt: bytes,
    num_bytes: int,
    temperature: float,
    seed: int,
    top_k: int,
    top_p: float,
    datastore: Datastore | None,
) -> Iterator[int]:
    read = _reader(model)
    chance = np.random.default_rng(seed % (1 << 64))
    text, written = prompt or b"\n", False
    known = b""
    for _ in range(num_bytes):
        logits = read(text, written)
        if datastore is not None:
            known = (known + text)[-MOST:]
            logits = datastore.blended(logits, known)
        token = choose(logits, temperature, chance, top_k=top_k, top_p=top_p)
        yield token
        text, written = bytes([token]), True


def _until(stops: Sequence[bytes], text: Iterator[int]) -> Iterator[int]:
    """`text` before the first of `stops`. What may be the beginning of one is held back until that is known."""
    held = b""
    for byte in text:
        held += bytes([byte])
        if found := max((len(stop) for stop in stops if held.endswith(stop)), default=0):
            yield from held[:-found]
            return
        num_held = next(size for size in range(len(held), -1, -1) if _may_begin(held[len(held) - size :], stops))
        yield from held[: len(held) - num_held]
        held = held[len(held) - num_held :]
    yield from held


def _may_begin(end: bytes, stops: Sequence[bytes]) -> bool:
    return not end or any(stop.startswith(end) for stop in stops)


def generate(
    model: SpikingLM | EventEngine, prompt: bytes, *, num_bytes: int, temperature: float = 0.8, seed: int = 0
) -> bytes:
    """The bytes that `sample` yields, in one piece, without the prompt."""
    return bytes(sample(model, prompt, num_bytes=num_bytes, temperature=temperature, seed=seed))


def choose(
    logits: npt.NDArray[np.floating],
    temperature: float,
    chance: np.random.Generator,
    *,
    top_k: int = 0,
    top_p: float = 1.0,
) -> int:
    """One of the tokens: with probability softmax(logits / temperature), or the likeliest at temperature 0.

    `top_k` and `top_p` are as for `sample`; 0 and 1 leave out none.
    """
    if temperature == 0:
        return int(logits.argmax())
    weights = np.exp((logits.astype(np.float64) - logits.max()) / temperature)
    if top_k or top_p < 1:
        weights[_unlikely(weights, top_k or len(weights), top_p)] = 0
    below = np.cumsum(weights)
    return int(np.searchsorted(below, chance.random() * below[-1], side="right"))


def _unlikely(weights: npt.NDArray[np.float64], top_k: int, top_p: float) -> npt.NDArray[np.intp]:
    """All but the likeliest `top_k`, and of these the fewest that have `top_p` of their sum. Equal ones by number."""
    order = np.argsort(-weights, kind="stable")
    below = np.cumsum(weights[order][:top_k])
    return order[1 + int(np.searchsorted(below, top_p * below[-1])) :]


def _reader(model: SpikingLM | EventEngine | Session) -> Reader:
    if not isinstance(model, EventEngine | Session):
        return _torch_reader(model)
    session = model.session() if isinstance(model, EventEngine) else model
    return lambda text, written: session.read(text, written=written)


def _torch_reader(model: SpikingLM) -> Reader:
    import torch

    state: ModelState | None = None

    def read(text: bytes, written: bool) -> npt.NDArray[np.floating]:
        nonlocal state
        if state is not None:
            state = replace(state, num_written=state.num_written + len(text) if written else 0)
        with torch.no_grad():
            logits, state = model(torch.tensor([list(text)]), state)
        last: npt.NDArray[np.floating] = logits[0, -1].numpy()
        return last

    return read
