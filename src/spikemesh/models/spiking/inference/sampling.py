"""Sample text from a model one token at a time, in constant memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from spikemesh.lm.sampling import check_sampling_options, truncate_at_stop
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.inference.runtime import Runtime, Sampler, Session


class SampledToken(NamedTuple):
    """A token, and the bytes that it adds to the text."""

    token: int
    new_bytes: bytes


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

    Only tokens that keep the text valid UTF-8 are sampled. The output ends early if the model samples the end-of-text
    token, or if the next character would not fit.

    Args:
        model: A `Runtime`, or a `Session`, in which a new text is started.
        prompt: The start of a document. It may be empty, or end anywhere.
        temperature: Softmax temperature. 0 always picks the most likely token.
        top_k: Sample only from this many of the most likely tokens. 0 disables the limit.
        top_p: Sample only from the most likely tokens whose probabilities add up to `top_p` (nucleus sampling).
        stop: End just before the first occurrence of any of these strings.

    Raises:
        ValueError: An argument is out of range, or a stop string is empty.
    """
    check_sampling_options(num_bytes=num_bytes, temperature=temperature, top_k=top_k, top_p=top_p, stop=stop)
    session = model.new_session() if isinstance(model, Runtime) else model
    sampler = Sampler(temperature=temperature, top_k=top_k, top_p=top_p, random_state=seed)
    session.feed(start_text(session, sampler, prompt))
    sampled = continue_text(session, sampler, num_bytes)
    return truncate_at_stop(stop, (byte for _, new_bytes in sampled for byte in new_bytes))


def start_text(session: Session, sampler: Sampler, prompt: bytes) -> list[int]:
    """Reset the session, and return the tokens to read. The prompt's last bytes become the sampler's prefix."""
    split = session.split_prompt(prompt)
    sampler.prefix = prompt[split:]
    return [END_OF_TEXT, *session.config.tokenizer.encode(prompt[:split]).tolist()]


def continue_text(session: Session, sampler: Sampler, num_bytes: int) -> Iterator[SampledToken]:
    """Sample tokens, and yield each once the session has read it.

    The first token's new bytes are those after the sampler's prefix. The last token is cut, so that the text has at
    most `num_bytes` new bytes and ends with a whole character.
    """
    num_remaining = num_bytes
    while num_remaining or sampler.prefix:
        num_known = len(sampler.prefix)
        token = session.sample(sampler)
        if token == END_OF_TEXT:
            return
        session.step(token, generated=True)
        new = session.config.tokenizer.decode([token])[num_known:]
        for index, byte in enumerate(new):
            # In UTF-8, the first byte of a character says how many bytes it has.
            character_length = 1 + (byte >= 0xC0) + (byte >= 0xE0) + (byte >= 0xF0)
            if index + character_length > num_remaining:
                yield SampledToken(token, new[:index])
                return
        num_remaining -= len(new)
        yield SampledToken(token, new)
