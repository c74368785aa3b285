"""Read the vocabularies of checkpoints from their tokenizer files, to detect whether they differ.

Row i of an embedding stands for token i. If two models number their tokens differently, averaging their embeddings
mixes unrelated tokens, although the shapes match. The checks in `plan` use this module to refuse such a merge.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec
from blake3 import blake3

from spikemesh.checkpoint.hf.auxiliary_files import decode_file
from spikemesh.checkpoint.io.source import Checkpoint

TOKENIZER_JSON = "tokenizer.json"
VOCAB_JSON = "vocab.json"
VOCAB_TXT = "vocab.txt"
"""The BERT format: one token per line, starting at id 0."""
ADDED_TOKENS_JSON = "added_tokens.json"
SENTENCEPIECE_MODELS = ("tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "spm.model")
MAX_BYTES = 128 << 20


@dataclass(frozen=True)
class Vocabulary:
    """The tokens of one tokenizer by id, and the file that they were read from."""

    path: Path
    tokens: Mapping[int, str]

    @cached_property
    def digest(self) -> bytes:
        """A hash of `tokens`."""
        return blake3(msgspec.json.encode(sorted(self.tokens.items()))).digest()

    def describe_difference(self, other: Vocabulary) -> str:
        """Describe the first id that stands for another token in `other`. There must be such an id."""
        token_id = min(token_id for token_id, _ in self.tokens.items() ^ other.tokens.items())
        return f"id {token_id} is {self._describe_token(token_id)}, but {other._describe_token(token_id)}"

    def _describe_token(self, token_id: int) -> str:
        token = repr(self.tokens[token_id][:50]) if token_id in self.tokens else "unused"
        return f"{token} in {self.path}"


class _AddedToken(msgspec.Struct):
    id: int
    content: str


class _Model(msgspec.Struct):
    vocab: dict[str, int] | list[tuple[str, float]]
    """The id of each token or, in a Unigram model, each token and its score in the order of the ids."""


class _Tokenizer(msgspec.Struct):
    model: _Model
    added_tokens: list[_AddedToken] | None = None


def read_differing_vocabularies(models: Mapping[int, Checkpoint]) -> dict[int, Vocabulary]:
    """Return the vocabulary of each model that has a readable one, or nothing if all tokenizer files are identical.

    The result has the keys of `models`. The files are hashed first, because parsing takes far longer and most merges
    have only one tokenizer.
    """
    folders = find_differing_folders(models, (TOKENIZER_JSON, VOCAB_JSON, VOCAB_TXT, ADDED_TOKENS_JSON))
    vocabularies = {key: read_vocabulary(folder) for key, folder in folders.items()}
    return {key: vocabulary for key, vocabulary in vocabularies.items() if vocabulary is not None}


def find_differing_folders(models: Mapping[int, Checkpoint], names: Sequence[str]) -> dict[int, Path]:
    """Return the folder of each model that has one, or nothing if the files with these names are identical in all."""
    folders = {key: model.files[0].path.parent for key, model in models.items() if model.files}
    hashes = {tuple(blake3(_read_file(folder / name)).digest() for name in names) for folder in set(folders.values())}
    return folders if len(hashes) > 1 else {}


def read_vocabulary(folder: Path) -> Vocabulary | None:
    """Read the vocabulary in `folder`. Return None if there is none, or if it has an unknown format."""
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        if data := read_as_utf8(folder / TOKENIZER_JSON):
            return Vocabulary(folder / TOKENIZER_JSON, _parse_tokenizer(data))
        added = _parse_ids(read_as_utf8(folder / ADDED_TOKENS_JSON) or b"{}")
        if data := read_as_utf8(folder / VOCAB_JSON):
            return Vocabulary(folder / VOCAB_JSON, _parse_ids(data) | added)
        if data := read_as_utf8(folder / VOCAB_TXT):
            lines = [line.decode() for line in data.splitlines()]
            return Vocabulary(folder / VOCAB_TXT, dict(enumerate(lines)) | added)
    return None


def hash_sentencepiece_model(model: Checkpoint) -> bytes | None:
    """Hash the SentencePiece model next to a checkpoint. Return None if it has none, or also has a `tokenizer.json`."""
    if not model.files:
        return None
    folder = model.files[0].path.parent
    if (folder / TOKENIZER_JSON).is_file():
        return None
    data = b"".join(_read_file(folder / name) for name in SENTENCEPIECE_MODELS)
    return blake3(data).digest() if data else None


def _parse_tokenizer(data: bytes) -> dict[int, str]:
    tokenizer = msgspec.json.decode(data, type=_Tokenizer)
    vocab = tokenizer.model.vocab
    if isinstance(vocab, dict):
        tokens = {token_id: token for token, token_id in vocab.items()}
    else:
        tokens = {token_id: token for token_id, (token, _) in enumerate(vocab)}
    return tokens | {token.id: token.content for token in tokenizer.added_tokens or ()}


def _parse_ids(data: bytes) -> dict[int, str]:
    return {token_id: token for token, token_id in msgspec.json.decode(data, type=dict[str, int]).items()}


def read_as_utf8(path: Path) -> bytes:
    """Like `_read_file`, but without a byte order mark. Raise `CheckpointError` if the text has an invalid byte."""
    return decode_file(path, _read_file(path)).encode()


def _read_file(path: Path) -> bytes:
    """Return the contents of a file, or nothing if it is missing, unreadable or too large for a tokenizer."""
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= MAX_BYTES:
            return path.read_bytes()
    return b""
