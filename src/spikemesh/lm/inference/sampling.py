"""Sample text from a model one byte at a time, in constant memory."""

from __future__ import annotations

import codecs
from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt

from spikemesh.lm.inference.engine import EventEngine, Session

FIRST_BYTES = np.r_[0x00:0x80, 0xC2:0xF5]
CONTINUATION_BYTES: npt.NDArray[np.int64] = np.r_[0x80:0xC0]
NEXT_BYTES = {
    b"": FIRST_BYTES,
    b"\xe0": np.r_[0xA0:0xC0],
    b"\xed": np.r_[0x80:0xA0],
    b"\xf0": np.r_[0x90:0xC0],
    b"\xf4": np.r_[0x80:0x90],
}
"""The bytes that may follow an unfinished UTF-8 character (RFC 3629). For any other, they are `CONTINUATION_BYTES`."""


def sample(
    model: EventEngine | Session,
    prompt: bytes,
    *,
    num_bytes: int,
    temperature: float = 0.8,
    seed: int = 0,
    top_k: int = 0,
    top_p: float = 1.0,
    stop: Sequence[bytes] = (),
) -> Iterator[int]:
    """Yield up to `num_bytes` bytes that continue `prompt`. The same seed gives the same bytes.

    Only bytes that keep the text valid UTF-8 are sampled. The output ends early if its next character would not fit.

    Args:
        model: An engine, or a `Session`, which continues from the text that it has already read.
        prompt: The start of the text. An empty prompt is treated as a newline.
        temperature: Softmax temperature. 0 always picks the most likely byte.
        top_k: Sample only from this many of the most likely bytes. 0 disables the limit.
        top_p: Sample only from the most likely bytes whose probabilities add up to `top_p` (nucleus sampling).
        stop: End just before the first occurrence of any of these strings.

    Raises:
        ValueError: An argument is out of range, or a stop string is empty.
    """
    check_sampling_options(num_bytes=num_bytes, temperature=temperature, top_k=top_k, top_p=top_p, stop=stop)
    session = model.new_session() if isinstance(model, EventEngine) else model
    return _truncate_at_stop(stop, _iter_tokens(session, prompt, num_bytes, temperature, seed, top_k, top_p))


def check_sampling_options(
    *, num_bytes: int, temperature: float, top_k: int = 0, top_p: float = 1.0, stop: Sequence[bytes] = ()
) -> None:
    """Raise `ValueError` if `sample` would refuse these arguments. This needs no model."""
    if num_bytes < 0 or not temperature >= 0:
        raise ValueError(f"expected num_bytes >= 0 and temperature >= 0, got {num_bytes} and {temperature}")
    if top_k < 0 or not 0 < top_p <= 1:
        raise ValueError(f"expected top_k >= 0 and 0 < top_p <= 1, got {top_k} and {top_p}")
    if b"" in stop:
        raise ValueError("stop strings must not be empty")


def _iter_tokens(
    session: Session,
    prompt: bytes,
    num_bytes: int,
    temperature: float,
    seed: int,
    top_k: int,
    top_p: float,
) -> Iterator[int]:
    rng = np.random.default_rng(seed % (1 << 64))
    text = prompt or b"\n"
    generated = False
    decoder = codecs.getincrementaldecoder("utf-8")(errors="ignore")
    for num_remaining in range(num_bytes, 0, -1):
        logits = session.feed(text, generated=generated)
        decoder.decode(text)
        allowed = NEXT_BYTES.get(decoder.getstate()[0], CONTINUATION_BYTES)
        token = int(allowed[sample_token(logits[allowed], temperature, rng, top_k=top_k, top_p=top_p)])
        if 1 + (token >= 0xC0) + (token >= 0xE0) + (token >= 0xF0) > num_remaining:  # the character's length
            return
        yield token
        text = bytes([token])
        generated = True


def _truncate_at_stop(stops: Sequence[bytes], text: Iterator[int]) -> Iterator[int]:
    """Yield `text` up to the first stop string. Buffer any bytes that might begin a stop string."""
    pending = b""
    for byte in text:
        pending += bytes([byte])
        if stop_length := max((len(stop) for stop in stops if pending.endswith(stop)), default=0):
            yield from pending[:-stop_length]
            return
        num_pending = next(
            size for size in range(len(pending), -1, -1) if _is_stop_prefix(pending[len(pending) - size :], stops)
        )
        yield from pending[: len(pending) - num_pending]
        pending = pending[len(pending) - num_pending :]
    yield from pending


def _is_stop_prefix(suffix: bytes, stops: Sequence[bytes]) -> bool:
    return not suffix or any(stop.startswith(suffix) for stop in stops)


def generate(
    model: EventEngine | Session, prompt: bytes, *, num_bytes: int, temperature: float = 0.8, seed: int = 0
) -> bytes:
    """Return the output of `sample` as one byte string, without the prompt."""
    return bytes(sample(model, prompt, num_bytes=num_bytes, temperature=temperature, seed=seed))


def sample_token(
    logits: npt.NDArray[np.floating],
    temperature: float,
    rng: np.random.Generator,
    *,
    top_k: int = 0,
    top_p: float = 1.0,
) -> int:
    """Sample one token from softmax(logits / temperature). The options are those of `sample`."""
    if temperature == 0:
        return int(logits.argmax())
    with np.errstate(over="ignore"):  # A tiny temperature gives -inf, which is a probability of 0.
        unnormalized_probs = np.exp((logits.astype(np.float64) - logits.max()) / temperature)
    if top_k or top_p < 1:
        unnormalized_probs[_find_filtered(unnormalized_probs, top_k or len(unnormalized_probs), top_p)] = 0
    cumulative = np.cumsum(unnormalized_probs)
    return int(np.searchsorted(cumulative, rng.random() * cumulative[-1], side="right"))


def _find_filtered(unnormalized_probs: npt.NDArray[np.float64], top_k: int, top_p: float) -> npt.NDArray[np.intp]:
    """Return the tokens that top-k and then top-p filtering remove. In a tie, the lower byte value is kept."""
    order = np.argsort(-unnormalized_probs, kind="stable")
    cumulative = np.cumsum(unnormalized_probs[order][:top_k])
    return order[1 + int(np.searchsorted(cumulative, top_p * cumulative[-1])) :]
