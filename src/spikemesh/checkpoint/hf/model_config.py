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

from spikemesh.checkpoint.hf.auxiliary_files import AuxFile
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
CLASSIFIER = re.compile(r"(classifier(\.out_proj)?|score)\.weight")
NUM_LABELS = re.compile(rb'("num_labels"\s*:\s*)[0-9]+\b')
ADDED_LABELS = re.compile(rb'\A(\s*\{\s*)"num_labels": [0-9]+, ')
"""Matches a `num_labels` key that `_set_num_labels` inserted at the start of the file in an earlier merge."""
DEFAULT_NUM_LABELS = 2
"""The number of labels that transformers assumes if the config does not specify one."""
EMBEDDING = re.compile(r"(.*\.)?(embed_tokens|wte|embed_in|word_embeddings|shared)\.weight", re.DOTALL)


@dataclass(frozen=True)
class ConfigChange:
    """A config value that was corrected."""

    key: str
    before: str
    after: str


def read_config(files: Mapping[str, AuxFile]) -> bytes | None:
    """Return the contents of `config.json`, or None if it is missing, too large or not a JSON object."""
    file = files.get(NAME)
    if file is None or file.size_bytes > MAX_BYTES:
        return None
    text = file.read()
    try:
        return text if isinstance(json.loads(text), dict) else None
    except (ValueError, RecursionError):
        return None


def load_config(checkpoint: Checkpoint) -> Mapping[str, object]:
    """Parse the `config.json` that belongs to a checkpoint. Return an empty mapping if it is missing or unreadable."""
    location = checkpoint.path
    is_standard_file = STANDARD_STEM.fullmatch(parse_stem(location.name)) and location.is_file()
    path = (location.parent if is_standard_file else location) / NAME
    try:
        is_readable = checkpoint.files and path.is_file() and path.stat().st_size <= MAX_BYTES
        config = json.loads(path.read_bytes()) if is_readable else None
    except (OSError, ValueError, RecursionError):
        return {}
    return config if isinstance(config, dict) else {}


def has_labels(files: Mapping[str, AuxFile]) -> bool:
    """Return whether the `config.json` among `files` names a classifier's labels."""
    return b'"id2label"' in (read_config(files) or b"")


def update_config(
    text: bytes,
    tensors: Sequence[TensorInfo],
    are_same: Callable[[str, str], bool],
    input_configs: Iterable[bytes | None] = (),
    excluded: Collection[str] = (),
) -> tuple[bytes, tuple[ConfigChange, ...]]:
    """Correct `dtype`, `tie_word_embeddings` and `num_labels` in a config.

    If the config names a dtype that no tensor has, that name is replaced by the dtype that takes up the most bytes in
    `tensors`. `num_labels` is updated only if the merge excluded a classifier head.

    Args:
        text: The contents of `config.json`.
        tensors: The tensors of the merged model.
        are_same: Returns whether the two merged tensors with these names are bit-identical.
        input_configs: The configs of the inputs, with None for an input that has none.
        excluded: Names of the tensors that the merge left out.

    Returns:
        The corrected config, and the changes that were made.
    """
    changes: dict[ConfigChange, None] = {}

    def change(key: str, match: re.Match[bytes], after: bytes) -> bytes:
        if match[2] != after:
            changes[ConfigChange(key, match[2].decode(), after.decode())] = None
        return match[1] + after + b"".join(match.groups()[2:])

    sizes: Counter[bytes] = Counter()
    for tensor in tensors:
        if tensor.dtype.name in DTYPES:
            sizes[DTYPES[tensor.dtype.name]] += max(1, tensor.size_bytes)
    if sizes:
        dominant = min(sizes, key=lambda name: (-sizes[name], name))
        text = DTYPE.sub(lambda m: change("dtype", m, m[2] if m[2] in sizes else dominant), text)
    tied = _infer_tied([tensor.name for tensor in tensors], are_same, input_configs, excluded)
    if tied is not None:
        # The default of `tie_word_embeddings` varies by architecture, so the config must state the value if the merge
        # excluded the LM head. If the key is missing, insert it with the wrong value. `TIED.sub` below then
        # corrects the value and records the change.
        if any(map(HEAD.fullmatch, excluded)) and TIED.search(text) is None:
            opposite = b"false" if tied == b"true" else b"true"
            text = OBJECT_START.sub(rb'\1"tie_word_embeddings": ' + opposite + b", ", text)
        text = TIED.sub(lambda m: change("tie_word_embeddings", m, tied), text)
    if any(map(CLASSIFIER.fullmatch, excluded)):
        before = _read_num_labels(text)
        text = _set_num_labels(text, tensors)
        if _read_num_labels(text) != before:
            changes[ConfigChange("num_labels", before, _read_num_labels(text))] = None
    return text, tuple(changes)


def _read_num_labels(text: bytes) -> str:
    config = json.loads(text)
    labels = config.get("id2label")
    return str(config.get("num_labels", len(labels) if isinstance(labels, dict) else DEFAULT_NUM_LABELS))


def _set_num_labels(text: bytes, tensors: Sequence[TensorInfo]) -> bytes:
    """Set `num_labels` to the number of rows of the classifier.

    If there is no classifier, remove the `num_labels` key that an earlier merge inserted, if any.
    """
    text = ADDED_LABELS.sub(rb"\1", text)
    rows = next((t.shape[0] for t in tensors if CLASSIFIER.fullmatch(t.name) and t.shape), None)
    if rows is None or str(rows) == _read_num_labels(text):
        return text
    if "num_labels" in json.loads(text):
        return NUM_LABELS.sub(rb"\g<1>%d" % rows, text)
    return OBJECT_START.sub(rb'\1"num_labels": %d, ' % rows, text)


def _infer_tied(
    names: Sequence[str],
    are_same: Callable[[str, str], bool],
    input_configs: Iterable[bytes | None],
    excluded: Iterable[str],
) -> bytes | None:
    """Return the correct JSON value of `tie_word_embeddings`, or None if it cannot be determined.

    The value is false if the LM head differs from the embedding. It is true if the merge removed the head, because a
    loader would otherwise initialize a head at random. In other cases, the value comes from the input configs,
    provided that they agree with each other.
    """
    heads = [name for name in names if HEAD.fullmatch(name)]
    embeddings = [name for name in names if EMBEDDING.fullmatch(name)]
    if heads and embeddings and not any(are_same(head, other) for head in heads for other in embeddings):
        return b"false"
    if embeddings and not heads and any(map(HEAD.fullmatch, excluded)):
        return b"true"
    values = {match[2] for text in input_configs if text is not None for match in TIED.finditer(text)}
    return values.pop() if len(values) == 1 else None
