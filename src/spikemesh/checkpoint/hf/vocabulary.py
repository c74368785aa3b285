"""Read a checkpoint's vocabulary from its tokenizer files, and add tokens to those files.

If two models have different tokenizers, the same embedding row can represent different tokens. A merge then needs both
vocabularies to find the rows that represent the same token.

A tokenizer has *regular* tokens, which were learned from text, and *added* tokens, such as `<|im_start|>`, which are
listed separately in its files.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from spikemesh.checkpoint.hf.auxiliary_files import AuxFile
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.errors import CheckpointError, InvalidData, SpikemeshError
from spikemesh.files.os_errors import os_errors

TOKENIZER_JSON, VOCAB_JSON, ADDED_TOKENS_JSON = "tokenizer.json", "vocab.json", "added_tokens.json"
VOCAB_TXT = "vocab.txt"
"""The BERT format: one token per line, starting at id 0."""
VOCAB_FILES = (TOKENIZER_JSON, VOCAB_JSON, ADDED_TOKENS_JSON, VOCAB_TXT)
NO_FILES_HASH = (blake3(b"").digest(),) * len(VOCAB_FILES)
"""What `_hash_vocab_files` returns for a folder that has no tokenizer files."""
TOKENIZER_CONFIG = "tokenizer_config.json"
PIPELINE_KEYS = ("normalizer", "pre_tokenizer", "model", "decoder")
"""The sections of `tokenizer.json` that determine how text is split into tokens."""
MAX_BYTES = 128 << 20
MAX_ID = 1 << 24


@dataclass(frozen=True)
class Vocabulary:
    """The tokens of one tokenizer, and the file that they were read from."""

    path: Path
    tokens: Mapping[str, int]
    """Maps each token string to its unique id."""
    is_byte_level: bool | None = None
    """Whether token strings encode bytes, as in GPT-2. None if the file format does not record this."""

    pipeline_hash: str | None = None
    """A hash of the `PIPELINE_KEYS` sections of `tokenizer.json`. None for the other file formats."""
    added: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The `added_tokens` entries of `tokenizer.json`, by token string."""

    @property
    def num_ids(self) -> int:
        """The minimum number of rows of an embedding for this vocabulary."""
        return max(self.tokens.values(), default=-1) + 1

    @cached_property
    def digest(self) -> str:
        """A hash of the mapping from tokens to ids."""
        return blake3(msgspec.json.encode(sorted(self.tokens.items()))).hexdigest()

    def is_equivalent(self, other: Vocabulary) -> bool:
        """Return whether both tokenizers encode any text to the same ids."""
        return (self.digest, self.pipeline_hash) == (other.digest, other.pipeline_hash)


def load_vocabulary(copies: Sequence[Checkpoint]) -> Vocabulary:
    """Load the vocabulary of a checkpoint.

    Args:
        copies: The checkpoint, and any duplicates of it (with identical tensors) that were passed to the merge. At
            least one of them must have a tokenizer in its folder.

    Raises:
        CheckpointError: If no copy has a tokenizer, or two copies have different vocabularies.
    """
    by_digest = {v.digest: v for copy in copies for v in _iter_vocabulary(copy)}
    if not by_digest:
        raise CheckpointError(
            f"--vocab aligns rows by token, but there is no {TOKENIZER_JSON}, {VOCAB_JSON} or {VOCAB_TXT} next to "
            f"{copies[0].path}. Copy the model's tokenizer files next to the weights."
        )
    if len(by_digest) > 1:
        first, second = sorted(str(vocabulary.path) for vocabulary in by_digest.values())[:2]
        raise CheckpointError(
            f"{first} and {second} differ, but their checkpoints have identical tensors. Pass only one of the "
            "two checkpoints."
        )
    return next(iter(by_digest.values()))


@dataclass(frozen=True, kw_only=True)
class TokenConflicts:
    """Token ids that stand for different tokens in different inputs.

    Unless a merge aligns the embedding rows by token, the merge mixes unrelated tokens in the rows with these ids.
    """

    num_rows: int
    first_row: int
    tokens: Mapping[str, str]
    """The token that each checkpoint has in the first conflicting row, by checkpoint path."""


def find_token_conflicts(checkpoints: Sequence[Checkpoint]) -> TokenConflicts | None:
    """Find ids that map to different tokens. Return None if no ids do, or if a tokenizer cannot be parsed."""
    folders = {one.files[0].path.parent for one in checkpoints if one.files}
    tokens_by_id: dict[int, dict[str, str]] = {}
    # The caller uses the result only for a warning, so an unreadable tokenizer must not stop the merge.
    with contextlib.suppress(SpikemeshError, LookupError, TypeError, ValueError):
        if len({_hash_vocab_files(folder) for folder in folders} - {NO_FILES_HASH}) < 2:
            return None
        for checkpoint in checkpoints:
            for vocabulary in _iter_vocabulary(checkpoint):
                for token, token_id in vocabulary.tokens.items():
                    tokens_by_id.setdefault(token_id, {})[str(checkpoint.path)] = token
    conflicts = sorted(token_id for token_id, tokens in tokens_by_id.items() if len(set(tokens.values())) > 1)
    if not conflicts:
        return None
    return TokenConflicts(num_rows=len(conflicts), first_row=conflicts[0], tokens=tokens_by_id[conflicts[0]])


def _hash_vocab_files(folder: Path) -> tuple[bytes, ...]:
    """Hash every file that `read_vocabulary` can read, so that identical tokenizers need not be parsed."""
    return tuple(blake3(_read_bytes(folder / name) or b"").digest() for name in VOCAB_FILES)


def _iter_vocabulary(checkpoint: Checkpoint) -> Iterator[Vocabulary]:
    if checkpoint.files:  # An in-memory state dict has no folder.
        vocabulary = read_vocabulary(checkpoint.files[0].path.parent)
        if vocabulary is not None:
            yield vocabulary


def extend_tokenizer(
    aux_files: Mapping[str, AuxFile], new_tokens: Mapping[str, int], vocabularies: Sequence[Vocabulary]
) -> Mapping[str, bytes]:
    """Add tokens to a tokenizer's JSON files.

    Args:
        aux_files: The config and tokenizer files that the merge copies, by name. They must include `tokenizer.json`.
        new_tokens: Maps each token to add to its new id.
        vocabularies: The input vocabularies, from which each new token's settings (such as `special`) are copied. If
            several have the token, the vocabulary with the smallest `digest` is used.

    Returns:
        The new contents of the tokenizer files, by name.

    Raises:
        CheckpointError: If `tokenizer.json` is missing, or a new token is a regular token rather than an added one.
    """
    documents = {
        name: _decode_json(aux_files[name].path, aux_files[name].read())
        for name in (TOKENIZER_JSON, TOKENIZER_CONFIG, ADDED_TOKENS_JSON)
        if name in aux_files and aux_files[name].size_bytes <= MAX_BYTES
    }
    if TOKENIZER_JSON not in documents:
        raise CheckpointError(
            f"--vocab union needs a {TOKENIZER_JSON} to extend, but there is none to copy. Use --vocab base."
        )
    model_tokens = dict(_parse_model_tokens(documents[TOKENIZER_JSON]["model"]))
    entries = _build_added_entries(new_tokens, vocabularies, model_tokens)
    documents[TOKENIZER_JSON]["added_tokens"] = [*(documents[TOKENIZER_JSON].get("added_tokens") or ()), *entries]
    decoder = documents.get(TOKENIZER_CONFIG, {}).get("added_tokens_decoder")
    if isinstance(decoder, dict):
        decoder.update({str(entry["id"]): {key: entry[key] for key in entry if key != "id"} for entry in entries})
    documents.get(ADDED_TOKENS_JSON, {}).update(new_tokens)
    return {name: msgspec.json.format(msgspec.json.encode(document), indent=2) for name, document in documents.items()}


def _build_added_entries(
    new_tokens: Mapping[str, int], vocabularies: Sequence[Vocabulary], model: Mapping[str, int]
) -> Sequence[Mapping[str, Any]]:
    """Build the `added_tokens` entries for `new_tokens`. `model` holds the tokenizer's regular tokens."""
    definitions: dict[str, Mapping[str, Any]] = {}
    for vocabulary in sorted(vocabularies, key=lambda vocabulary: vocabulary.digest, reverse=True):
        definitions.update(vocabulary.added)
    replaced = next((token for token in new_tokens if token in model or token not in definitions), None)
    if replaced is not None:
        raise CheckpointError(
            f"One tokenizer replaced {replaced[:50]!r} with an added token, but another still uses {replaced[:50]!r}. "
            "A union cannot contain both tokens. Use --vocab base to keep a single vocabulary."
        )
    return [{**definitions[token], "id": token_id} for token, token_id in new_tokens.items()]


def read_vocabulary(folder: Path) -> Vocabulary | None:
    """Read the vocabulary in `folder`, or return None if there is none. Raise `InvalidData` if it is corrupt."""
    path = folder / TOKENIZER_JSON
    document = _read_json(path)
    try:
        if document is not None:
            return Vocabulary(
                path,
                _combine_tokens(_parse_model_tokens(document["model"]), _parse_added_tokens(document)),
                is_byte_level=_is_byte_level(document),
                pipeline_hash=blake3(msgspec.json.encode([document.get(name) for name in PIPELINE_KEYS])).hexdigest(),
                added={entry["content"]: entry for entry in document.get("added_tokens") or ()},
            )
        path = folder / VOCAB_JSON
        document = _read_json(path)
        if document is not None:
            added = _read_json(folder / ADDED_TOKENS_JSON) or {}
            return Vocabulary(path, _combine_tokens(document.items(), added.items()))
        path = folder / VOCAB_TXT
        text = _read_bytes(path)
        if text is not None:
            lines = text.decode().removesuffix("\n").split("\n")
            tokens = [(line.removesuffix("\r"), token_id) for token_id, line in enumerate(lines)]
            return Vocabulary(path, _combine_tokens(tokens, (_read_json(folder / ADDED_TOKENS_JSON) or {}).items()))
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise InvalidData(f"{path} is not a valid tokenizer vocabulary: {error!r:.200}") from error
    return None


def _read_json(path: Path) -> dict[str, Any] | None:
    data = _read_bytes(path)
    return None if data is None else _decode_json(path, data)


def _read_bytes(path: Path) -> bytes | None:
    with os_errors("reading", path):
        if not path.is_file():
            return None
        if path.stat().st_size > MAX_BYTES:
            raise InvalidData(f"{path}: expected a tokenizer of at most {MAX_BYTES >> 20} MB.")
        return path.read_bytes()


def _decode_json(path: Path, data: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidData(f"{path} is not a valid tokenizer vocabulary: {error!s:.200}") from error


def _parse_model_tokens(model: Mapping[str, Any]) -> Iterable[tuple[str, int]]:
    """Return (token, id) pairs from either a `{token: id}` mapping or a Unigram list of `[token, score]`."""
    vocab = model["vocab"]
    return vocab.items() if isinstance(vocab, dict) else [(entry[0], token_id) for token_id, entry in enumerate(vocab)]


def _parse_added_tokens(document: Mapping[str, Any]) -> Iterable[tuple[str, int]]:
    return [(entry["content"], entry["id"]) for entry in document.get("added_tokens") or ()]


def _is_byte_level(document: Mapping[str, Any]) -> bool:
    return b'"ByteLevel"' in msgspec.json.encode([document.get("pre_tokenizer"), document.get("decoder")])


def _combine_tokens(model: Iterable[tuple[str, int]], added: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Combine a tokenizer's regular tokens (`model`) and its added tokens into one mapping from token to id.

    An added token replaces a regular token that has the same id.
    """
    tokens = _validate_tokens(model)
    ids = {token_id: token for token, token_id in tokens.items()}
    for token, token_id in _validate_tokens(added).items():
        if tokens.get(token, token_id) != token_id:
            raise ValueError(f"the token {token[:100]!r} has the ids {tokens[token]} and {token_id}")
        tokens.pop(ids.get(token_id, token), None)
        tokens[token] = token_id
    if not tokens:
        raise ValueError("it has no tokens")
    return tokens


def _validate_tokens(items: Iterable[tuple[str, int]]) -> dict[str, int]:
    tokens: dict[str, int] = {}
    for token, token_id in items:
        if not isinstance(token, str) or type(token_id) is not int or not 0 <= token_id < MAX_ID:
            raise ValueError(f"expected a token and its id, got {token!r:.100} and {token_id!r:.100}")
        if tokens.setdefault(token, token_id) != token_id:
            raise ValueError(f"the token {token[:100]!r} has the ids {tokens[token]} and {token_id}")
    if len(set(tokens.values())) < len(tokens):
        raise ValueError(f"two of {len(tokens)} tokens have the same id")
    return tokens
