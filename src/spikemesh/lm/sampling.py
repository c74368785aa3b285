"""Sample text from the torch module of any family. Importing this module does not import torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from spikemesh.lm.tokenizer.protocol import unmask

if TYPE_CHECKING:
    from spikemesh.lm.train.step import DeviceModel

Logits = npt.NDArray[np.float32]


class ModuleSampler:
    """Samples from a torch module. Unless the model is recurrent, it sees only the last `seq_len` tokens."""

    heals_prompt = True
    """Whether the model may replace a blank at the end of a prompt by a longer token (token healing)."""

    def __init__(self, model: DeviceModel, seq_len: int) -> None:
        self._model = model
        self._tokenizer = model.family.tokenizer
        self.seq_len = seq_len
        self.num_sampled_tokens = 0

    def sample(
        self,
        prompt: bytes,
        *,
        num_bytes: int,
        temperature: float,
        seed: int = 0,
        top_k: int = 0,
        top_p: float = 1.0,
        stop: Sequence[bytes] = (),
        max_tokens: int | None = None,
    ) -> Iterator[int]:
        """Yield up to `num_bytes` bytes of UTF-8 that continue `prompt`. `spikemesh.generate` describes the options."""
        check_sampling_options(num_bytes=num_bytes, temperature=temperature, top_k=top_k, top_p=top_p, stop=stop)
        rng = np.random.default_rng(seed % (1 << 64))

        def choose(logits: Logits) -> int:
            order = np.argsort(-logits, kind="stable")[: top_k or None]
            if temperature == 0:
                return int(order[0])
            ranked = np.nan_to_num(logits[order]).astype(np.float64)
            cumulative = np.exp((ranked - ranked.max()) / temperature).cumsum()
            nucleus = cumulative[np.searchsorted(cumulative, top_p * cumulative[-1])]
            return int(order[np.searchsorted(cumulative, rng.random() * nucleus)])

        # The default also ends a text whose tokens have no bytes.
        max_tokens = num_bytes + 1 if max_tokens is None else max_tokens
        return truncate_at_stop(stop, self._iter_bytes(prompt, num_bytes, max_tokens, choose))

    def _iter_bytes(
        self, prompt: bytes, num_bytes: int, max_tokens: int, choose: Callable[[Logits], int]
    ) -> Iterator[int]:
        decode = self._tokenizer.decode
        tokens = self.encode_prompt(prompt)
        num_characters = len(decode(tokens).decode(errors="replace"))
        all_tokens = range(len(self._tokenizer))  # The model may have further logits, which stand for no text.
        allowed: Sequence[int] = all_tokens
        if self.heals_prompt and prompt.endswith(b" ") and len(tokens) > 1:  # A blank usually starts a token.
            last = tokens.pop()
            prefix = decode([last, last])
            allowed = [token for token in all_tokens if decode([last, token]).startswith(prefix)]

        predictions = self.iter_logits(tokens)
        num_remaining = num_bytes
        for _ in range(max_tokens):
            token = allowed[choose(next(predictions)[allowed])]
            if token in self._tokenizer.stop_tokens:
                return
            tokens.append(token)
            allowed = all_tokens
            self.num_sampled_tokens += 1
            # A token's text can depend on its neighbors, and the last character may still be incomplete.
            text = decode(tokens).decode(errors="replace").rstrip("\N{REPLACEMENT CHARACTER}")
            for character in text[num_characters:]:
                num_characters += 1
                num_remaining -= len(character.encode())
                if num_remaining < 0:
                    return
                yield from character.encode()

    def encode_prompt(self, prompt: bytes) -> list[int]:
        """Return the tokens that the model reads before it writes. There is at least one."""
        return [self._tokenizer.end_of_text, *unmask(self._tokenizer.encode(prompt)).tolist()]

    def iter_logits(self, tokens: list[int]) -> Iterator[Logits]:
        """Yield the logits that follow `tokens`. The caller appends a token to that list before it asks for more."""
        import torch

        from spikemesh.lm.registry import explain_errors

        family = self._model.family
        state = None
        num_read = 0
        while True:
            unread = tokens[num_read:] if family.is_recurrent else self._get_window(tokens)
            num_read = len(tokens)
            with explain_errors(family.name), self._model.evaluating() as forward:
                for part in torch.split(torch.tensor([unread]), self.seq_len, dim=1):
                    logits, state, _ = forward(self._model.upload(part), state)
            yield logits[0, -1].float().cpu().numpy()

    def _get_window(self, tokens: list[int]) -> list[int]:
        """Return the latest tokens that the model can read at once."""
        window = tokens[-self.seq_len :]
        if self._tokenizer.has_bos:
            window[0] = self._tokenizer.end_of_text
        return window


def check_sampling_options(
    *, num_bytes: int, temperature: float, top_k: int = 0, top_p: float = 1.0, stop: Sequence[bytes] = ()
) -> None:
    """Raise `ValueError` if an option is out of range. This needs no model."""
    if num_bytes < 0 or not temperature >= 0:
        raise ValueError(f"expected num_bytes >= 0 and temperature >= 0, got {num_bytes} and {temperature}")
    if top_k < 0 or not 0 < top_p <= 1:
        raise ValueError(f"expected top_k >= 0 and 0 < top_p <= 1, got {top_k} and {top_p}")
    if b"" in stop:
        raise ValueError("stop strings must not be empty")


def truncate_at_stop(stops: Sequence[bytes], text: Iterator[int]) -> Iterator[int]:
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
