"""Sample text from a model one byte at a time, in constant memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from spikemesh.lm.inference.runtime import Runtime, Sampler, Session


def sample(
    model: Runtime | Session,
    prompt: bytes,
    *,
    num_bytes: int,
    temperature: float = 0.8,
    seed: int = 0,
    top_k: int = 0,
    top_p: float = 1.0,
    stop: Sequence[bytes] = (),
) -> Iterator[int]:
    """Yield up to `num_bytes` bytes that continue `prompt`. A seed gives the same bytes as in `runtime/example.c`.

    Only bytes that keep the text valid UTF-8 are sampled. The output ends early if its next character would not fit.

    Args:
        model: A `Runtime`, or a `Session`, which continues from the text that it has already read.
        prompt: The start of the text. An empty prompt is treated as a newline.
        temperature: Softmax temperature. 0 always picks the most likely byte.
        top_k: Sample only from this many of the most likely bytes. 0 disables the limit.
        top_p: Sample only from the most likely bytes whose probabilities add up to `top_p` (nucleus sampling).
        stop: End just before the first occurrence of any of these strings.

    Raises:
        ValueError: An argument is out of range, or a stop string is empty.
    """
    check_sampling_options(num_bytes=num_bytes, temperature=temperature, top_k=top_k, top_p=top_p, stop=stop)
    session = model.new_session() if isinstance(model, Runtime) else model
    session.feed(prompt or b"\n")
    sampler = Sampler(temperature=temperature, top_k=top_k, top_p=top_p, random_state=seed)
    return _truncate_at_stop(stop, continue_text(session, sampler, num_bytes))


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


def continue_text(session: Session, sampler: Sampler, num_bytes: int) -> Iterator[int]:
    """Yield up to `num_bytes` sampled bytes, each once the session has read it. End with a whole character."""
    for num_remaining in range(num_bytes, 0, -1):
        byte = session.sample(sampler)
        # In UTF-8, the first byte of a character says how many bytes it has.
        character_length = 1 + (byte >= 0xC0) + (byte >= 0xE0) + (byte >= 0xF0)
        if character_length > num_remaining:
            return
        session.step(byte, generated=True)
        yield byte


def _truncate_at_stop(stops: Sequence[bytes], text: Iterator[int]) -> Iterator[int]:
    """Yield `text` up to the first stop string. Buffer any bytes that might begin a stop string."""
    pending = b""
    for byte in text:
        pending += bytes([byte])
        if stop_length := max((len(stop) for stop in stops if pending.endswith(stop)), default=0):
            yield from pending[:-stop_length]
            return
        while pending and not any(stop.startswith(pending) for stop in stops):
            yield pending[0]
            pending = pending[1:]
    yield from pending


def generate(
    model: Runtime | Session, prompt: bytes, *, num_bytes: int, temperature: float = 0.8, seed: int = 0
) -> bytes:
    """Return the output of `sample` as one byte string, without the prompt."""
    return bytes(sample(model, prompt, num_bytes=num_bytes, temperature=temperature, seed=seed))
