"""A model's own tokenizer and chat template. Both stay in a sandbox, because any text might be what sets them off."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError, InvalidData
from spikemesh.lm.tokenizer.chat import PROMPT, PROMPT_MARK, ChatRenderer
from spikemesh.lm.tokenizer.files import CHAT_TEMPLATE, TOKENIZER, TOKENIZER_CONFIG, TokenizerSettings, read_settings
from spikemesh.lm.tokenizer.library import spell_bytes
from spikemesh.lm.tokenizer.protocol import BLOCK_BYTES, LazyBytes, Messages, TokenBlock, Tokens, Tools, unmask
from spikemesh.lm.tokenizer.sandbox import Sandbox, describe_error

MAX_CALL_S = 120.0
MAX_MEMORY_BYTES = 10**9
MAX_TOKEN_BYTES = 4096
MAX_GROWTH = 16
"""The most tokens per byte of a text, and the most bytes that a template makes of each byte of a conversation."""
MAX_PREAMBLE_BYTES = 16 << 10
"""A template may add this much besides, such as a system prompt."""

CONTEXT_BYTES = 512
"""A block is encoded with this much text on each side, so that its edges cut no character, word or special token."""

PROBE_TEXT = "The quick brown fox jumps over a lazy dog."


class ModelTokenizer:
    """A `TextTokenizer` for untrusted files. Any method raises `InvalidData` if they exceed a limit.

    `end_of_text` is the BOS token if the tokenizer starts each text with one, and otherwise the EOS token.

    Args:
        stop_tokens: The tokens besides EOS at which the model stops generating.

    Attributes:
        missing_tokens: The names of added tokens that lie beyond the embedding. They are encoded as ordinary text.
    """

    def __init__(self, files: Mapping[str, bytes], vocab_size: int, stop_tokens: Collection[int] = ()) -> None:
        read_settings(files, TOKENIZER_CONFIG, TokenizerSettings)  # The sandbox would blame another file.
        arguments = (files, vocab_size, [token for token in stop_tokens if 0 <= token < vocab_size])
        self._sandbox = Sandbox(f"{__name__}:_Sandboxed", *arguments, max_s=MAX_CALL_S, max_bytes=MAX_MEMORY_BYTES)
        bos, self._eos, stops, self._token_bytes, missing = self._sandbox.call("tokenizer", "describe")
        self.missing_tokens: list[str] = missing
        self.has_bos = bos is not None
        self.end_of_text: int = bos if self.has_bos else self._eos
        self.stop_tokens = frozenset(stops)
        self._token_sizes = np.array([len(token) for token in self._token_bytes])
        if not self.count_bytes(self.encode(PROBE_TEXT)):
            raise InvalidData("the model's tokenizer cannot be used: it drops all text.")
        if CHAT_TEMPLATE in files:  # This finds most hostile templates before anything is written.
            self.render_chat([{"role": "user", "content": PROBE_TEXT}])

    def __len__(self) -> int:
        return len(self._token_bytes)

    def encode(self, text: str | bytes) -> Tokens:
        data = text.encode() if isinstance(text, str) else text
        return np.concatenate([np.empty(0, np.int64), *self.iter_encode(data)])

    def iter_encode(self, text: LazyBytes, block_bytes: int = BLOCK_BYTES) -> Iterator[Tokens]:
        blocks = self._iter_blocks(text, 0, max(block_bytes, BLOCK_BYTES), adds_eos=False)
        return (block.tokens for block in blocks)

    def iter_blocks(self, text: LazyBytes, start: int, block_bytes: int) -> Iterator[TokenBlock]:
        return self._iter_blocks(text, start, block_bytes, adds_eos=self.has_bos)

    def _iter_blocks(self, text: LazyBytes, start: int, block_bytes: int, *, adds_eos: bool) -> Iterator[TokenBlock]:
        for first in range(start, len(text), block_bytes):
            stop = first + block_bytes
            context_start = max(0, first - CONTEXT_BYTES)
            reply = self._sandbox.call("tokenizer", "encode", bytes(text[context_start : stop + CONTEXT_BYTES]))
            tokens, offsets = np.frombuffer(reply, np.int64).reshape(2, -1)
            offsets = offsets + context_start
            # A chat template writes its own marks for the start and the end, and no document may have them twice.
            if adds_eos and stop >= len(text) and len(tokens) and unmask(tokens)[-1] not in self.stop_tokens:
                tokens = np.append(tokens, ~self._eos if tokens[-1] < 0 else self._eos)
                offsets = np.append(offsets, len(text) - 1)
            is_inside = (first <= offsets) & (offsets < stop)
            if context_start == 0 and self.end_of_text in unmask(tokens[:1]):
                is_inside[0] = False
            yield TokenBlock(tokens[is_inside], offsets[is_inside])

    def decode(self, tokens: Iterable[int]) -> bytes:
        return b"".join(self._token_bytes[token] for token in tokens if 0 <= token < len(self))

    def count_bytes(self, tokens: npt.NDArray[Any]) -> int:
        return int(self._token_sizes[tokens[(tokens >= 0) & (tokens < len(self))]].sum())

    def remove_prompts(self, text: LazyBytes) -> LazyBytes:
        return PROMPT.sub("", bytes(text[:]).decode(errors="surrogateescape")).encode(errors="surrogateescape")

    def render_chat(
        self, messages: Messages, tools: Tools | None = None, *, assistant_only: bool = False
    ) -> bytes | DataError:
        """Return the text of a conversation, or the reason why it has none.

        Args:
            assistant_only: Whether to mark all but the assistant's turns, so that their tokens will be masked.
        """
        conversation = json.dumps([messages, tools], default=str)
        text, problem = self._sandbox.call("chat template", "render", conversation, assistant_only)
        return DataError(f"the model's chat template rejects a conversation ({problem})") if problem else bytes(text)


class _Sandboxed:
    """The half of a `ModelTokenizer` that runs in the sandbox."""

    def __init__(self, files: Mapping[str, bytes], vocab_size: int, stop_tokens: list[int]) -> None:
        from tokenizers import Tokenizer

        # Otherwise transformers would import torch, which takes seconds and hundreds of megabytes.
        sys.modules.setdefault("torch", None)  # type: ignore[arg-type]
        settings = read_settings(files, TOKENIZER_CONFIG, TokenizerSettings)
        description, self._missing_tokens = _remove_missing_tokens(files[TOKENIZER], vocab_size)
        tokenizer: Any = Tokenizer.from_buffer(description)
        tokenizer.no_truncation()
        tokenizer.no_padding()
        tokenizer.encode_special_tokens = settings.split_special_tokens
        if getattr(tokenizer.model, "dropout", None):
            raise InvalidData("it has dropout, so nodes could not compare their losses.")

        last_token = max(tokenizer.get_vocab(with_added_tokens=False).values())
        if last_token >= vocab_size:
            raise InvalidData(f"it has the token ID {last_token:,}, but the model has {vocab_size:,} tokens.")
        self._size = 1 + max(
            [last_token, *(each for each in tokenizer.get_added_tokens_decoder() if each < vocab_size)]
        )

        if settings.eos_token in self._missing_tokens:
            raise InvalidData("its EOS token is not among the model's tokens.")
        self._bos, self._eos = _find_marks(tokenizer, settings.eos_token, self._size)
        tokenizer.post_processor = None  # It would trim the spaces off the tokens' offsets.
        self._tokenizer = tokenizer
        self._stop_tokens = [token for token in {self._eos, *stop_tokens} if tokenizer.id_to_token(token)]
        stop_names = [tokenizer.id_to_token(token) for token in self._stop_tokens]
        self._renderer = ChatRenderer(files.get(CHAT_TEMPLATE, b"").decode(), settings.named_tokens, stop_names)

    def describe(self) -> tuple[int | None, int, list[int], list[bytes], list[str]]:
        """Return BOS, EOS, the stop tokens, the bytes of each token in the middle of a text, and the missing tokens."""
        tokenizer = self._tokenizer
        byte_values = {char: byte for byte, char in enumerate(spell_bytes())}
        # Decoders strip a space from the first token, so another one precedes each.
        prefix = tokenizer.decode([self._eos], skip_special_tokens=False)
        spellings = []
        for token in range(self._size):
            name = tokenizer.id_to_token(token)
            text = tokenizer.decode([self._eos, token], skip_special_tokens=False).removeprefix(prefix)
            if "\ufffd" not in text or "\ufffd" in name:
                spellings.append(text.encode())
            elif re.fullmatch("<0x..>", name):  # There are two notations for a part of a character.
                spellings.append(bytes.fromhex(name[3:5]))
            else:
                spellings.append(bytes(byte_values[char] for char in name))
            if len(spellings[-1]) > MAX_TOKEN_BYTES:
                raise InvalidData(f"the token {token} decodes to more than {MAX_TOKEN_BYTES:,} bytes.")
        spellings[self._eos] = b""
        if self._bos is not None:
            spellings[self._bos] = b""
        return self._bos, self._eos, self._stop_tokens, spellings, self._missing_tokens

    def encode(self, data: bytes) -> bytes:
        """Return the tokens and their byte offsets as int64 [2, L]. Each byte that is not UTF-8 is read as U+FFFD."""
        text = data.decode(errors="surrogateescape")
        valid = np.frombuffer(text.encode(errors="replace"), np.uint8)  # This has a "?" for each of those bytes.
        char_offsets = np.flatnonzero(valid & 0xC0 != 0x80)
        is_prompt = np.zeros(len(text), np.bool_)
        for match in PROMPT.finditer(text):
            is_prompt[match.start() : match.end()] = True

        kept_chars = np.delete(np.arange(len(text)), [match.start() for match in PROMPT_MARK.finditer(text)])
        encoding = self._tokenizer.encode(re.sub("[\udc80-\udcff]", "\ufffd", PROMPT_MARK.sub("", text)))
        if len(encoding) > MAX_GROWTH * len(data):
            raise InvalidData(f"it turns {len(data):,} bytes into {len(encoding):,} tokens.")
        ids = np.array(encoding.ids, np.int64)
        first_chars = kept_chars.take([start for start, _ in encoding.offsets], mode="clip")
        last_chars = kept_chars.take([max(start, stop - 1) for start, stop in encoding.offsets], mode="clip")
        # The last character decides, because an answer's first token often begins with the prompt's final space.
        tokens = np.where(is_prompt[last_chars], ~ids, ids)
        return np.array([tokens, char_offsets[first_chars]], np.int64)[:, ids < self._size].tobytes()

    def render(self, conversation: str, assistant_only: bool) -> tuple[bytes, str]:
        """Render turns and tools from JSON in Jinja's sandbox. Return their text, or the reason why they have none."""
        from jinja2.exceptions import SecurityError, TemplateError, TemplateSyntaxError

        messages, tools = json.loads(conversation)
        try:
            text = self._renderer.render(messages, tools, assistant_only=assistant_only)
        except (SecurityError, TemplateSyntaxError):
            raise
        except (TemplateError, TypeError, ValueError, LookupError, AttributeError, RecursionError) as error:
            return b"", describe_error(error)
        if len(text) > MAX_PREAMBLE_BYTES + MAX_GROWTH * len(conversation):
            raise InvalidData(f"it turns {len(conversation):,} characters into {len(text):,}.")
        return text.encode(errors="replace"), ""


def _remove_missing_tokens(description: bytes, vocab_size: int) -> tuple[bytes, list[str]]:
    """Take the added tokens that lie beyond the embedding out of a `tokenizer.json`. Gemma 3 has one for images."""
    fields = msgspec.json.decode(description, type=dict[str, msgspec.Raw])
    added = msgspec.json.decode(fields.get("added_tokens", b"[]"))
    missing = [str(token["content"]) for token in added if token["id"] >= vocab_size]
    if not missing:
        return description, []
    kept = [token for token in added if token["id"] < vocab_size]
    return msgspec.json.encode({**fields, "added_tokens": kept}), missing


def _find_marks(tokenizer: Any, eos_name: str | None, num_tokens: int) -> tuple[int | None, int]:
    """Return the token that the tokenizer puts before each text, if any, and the one that ends a text."""
    probe = tokenizer.encode(PROBE_TEXT)
    positions = [index for index, is_added in enumerate(probe.special_tokens_mask) if not is_added]
    if not positions:
        raise InvalidData("it drops all text.")
    before = probe.ids[: positions[0]]
    after = probe.ids[positions[-1] + 1 :]
    if len(before) > 1 or len(after) > 1:
        raise InvalidData("it puts several tokens before or after each text, but a run supports only one on each side.")
    bos = before[0] if before else None
    candidates = [*after, tokenizer.token_to_id(eos_name or ""), bos]
    eos = next((token for token in candidates if token is not None), None)
    if eos is None:
        raise InvalidData("it has neither a BOS nor an EOS token, with which to separate documents.")
    if any(token >= num_tokens or not tokenizer.id_to_token(token) for token in (*before, eos)):
        raise InvalidData("its BOS or EOS token is not among the model's tokens.")
    return bos, eos
