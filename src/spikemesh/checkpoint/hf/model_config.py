"""Update a Hugging Face `config.json` so that it matches the merged tensors.

Model loaders trust the config. If `dtype` still says bfloat16, transformers rounds float32 weights to bfloat16. If
`tie_word_embeddings` is wrongly true, transformers replaces the merged LM head with the embedding. The affected values
are edited in place with regular expressions, so every other byte of the file is preserved.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from spikemesh.checkpoint.hf.auxiliary_files import AuxFile, decode_file
from spikemesh.checkpoint.io.filenames import STANDARD_STEM, parse_stem
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo

NAME = "config.json"
MAX_BYTES = 4 << 20
"""Real configs are a few kilobytes. A file above this size is left unchanged."""
DTYPES = {"F64": b"float64", "F32": b"float32", "F16": b"float16", "BF16": b"bfloat16"}
DTYPE = re.compile(rb'("(?:torch_)?dtype"\s*:\s*"(?:torch\.)?)(float64|float32|float16|bfloat16)(")')
TIED = re.compile(rb'("tie_word_embeddings"\s*:\s*)(true|false)\b')
OBJECT_START = re.compile(rb'\A(\s*\{\s*)(?=")')
HEAD = re.compile(r"(.*\.)?lm_head\.weight", re.DOTALL)
EMBEDDING = re.compile(r"(.*\.)?(embed_tokens|wte|embed_in|word_embeddings|shared)\.weight", re.DOTALL)


@dataclass(frozen=True)
class ConfigChange:
    """A config value that was corrected."""

    key: str
    before: str
    after: str


def read_config(files: Mapping[str, AuxFile], name: str = NAME) -> bytes | None:
    """Return the contents of a JSON file in UTF-8, or None if it is missing, too large or not a JSON object.

    Raises:
        CheckpointError: If it has an invalid byte.
    """
    file = files.get(name)
    if file is None or file.size_bytes > MAX_BYTES:
        return None
    text = decode_file(file.path, file.read()).encode()
    try:
        return text if isinstance(json.loads(text), dict) else None
    except (ValueError, RecursionError):
        return None


def load_config(checkpoint: Checkpoint, *, check_encoding: bool = False) -> Mapping[str, object]:
    """Parse the `config.json` that belongs to a checkpoint. Return an empty mapping if it is missing or unreadable.

    With `check_encoding`, an invalid byte raises `CheckpointError` instead.
    """
    location = checkpoint.path
    is_standard_file = STANDARD_STEM.fullmatch(parse_stem(location.name)) and location.is_file()
    path = (location.parent if is_standard_file else location) / NAME
    try:
        is_readable = checkpoint.files and path.is_file() and path.stat().st_size <= MAX_BYTES
        data = path.read_bytes() if is_readable else b"{}"
        config = json.loads(decode_file(path, data) if check_encoding else data)
    except (OSError, ValueError, RecursionError):
        return {}
    return config if isinstance(config, dict) else {}


def update_config(
    text: bytes,
    tensors: Sequence[TensorInfo],
    are_same: Callable[[str, str], bool],
    *,
    inputs_are_tied: bool,
    excluded: Collection[str],
) -> tuple[bytes, tuple[ConfigChange, ...]]:
    """Correct `dtype` and `tie_word_embeddings` in a config.

    If the config names a dtype that no tensor has, that name is replaced by the dtype that takes up the most bytes in
    `tensors`.

    Args:
        text: The contents of `config.json`.
        tensors: The tensors of the merged model.
        are_same: Returns whether the two merged tensors with these names are bit-identical.
        inputs_are_tied: Whether the inputs' own configs say that their heads are tied.
        excluded: Names of the tensors that the merge left out.

    Returns:
        The corrected config, and the changes that were made.
    """
    changes: dict[ConfigChange, None] = {}

    def change(key: str, match: re.Match[bytes], after: bytes) -> bytes:
        if match[2] != after:
            changes[ConfigChange(key, match[2].decode(), after.decode())] = None
        # Group 2 of `DTYPE` and of `TIED` is the value, and the other groups are the text around it.
        return match[1] + after + b"".join(match.groups()[2:])

    sizes: Counter[bytes] = Counter()
    for tensor in tensors:
        if tensor.dtype.name in DTYPES:
            sizes[DTYPES[tensor.dtype.name]] += max(1, tensor.size_bytes)
    if sizes:
        dominant = min(sizes, key=lambda name: (-sizes[name], name))
        text = DTYPE.sub(lambda m: change("dtype", m, m[2] if m[2] in sizes else dominant), text)
    tied = _infer_tied([tensor.name for tensor in tensors], are_same, inputs_are_tied, excluded)
    if tied is not None:
        # The default of `tie_word_embeddings` varies by architecture, so the config must state the value if the merge
        # excluded the LM head. If the key is missing, insert it with the wrong value. `TIED.sub` below then
        # corrects the value and records the change.
        if any(map(HEAD.fullmatch, excluded)) and TIED.search(text) is None:
            opposite = b"false" if tied == b"true" else b"true"
            text = OBJECT_START.sub(rb'\1"tie_word_embeddings": ' + opposite + b", ", text)
        text = TIED.sub(lambda m: change("tie_word_embeddings", m, tied), text)
    return text, tuple(changes)


def _infer_tied(
    names: Sequence[str],
    are_same: Callable[[str, str], bool],
    inputs_are_tied: bool,
    excluded: Iterable[str],
) -> bytes | None:
    """Return the correct JSON value of `tie_word_embeddings`, or None if it cannot be determined.

    The value is false if the LM head differs from the embedding. It is true if the merge removed the head or the
    inputs never stored one, because a loader would otherwise initialize a head at random.
    """
    heads = [name for name in names if HEAD.fullmatch(name)]
    embeddings = [name for name in names if EMBEDDING.fullmatch(name)]
    if heads and embeddings and not any(are_same(head, other) for head in heads for other in embeddings):
        return b"false"
    if embeddings and not heads and (inputs_are_tied or any(map(HEAD.fullmatch, excluded))):
        return b"true"
    return None
