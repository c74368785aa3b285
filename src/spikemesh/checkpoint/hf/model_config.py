"""What `config.json` says of the tensors, made to agree with them.

Loaders believe it: transformers rounds float32 weights to the bfloat16 of an old `dtype`, and ties a head that was
merged by itself to the embedding. Only those words are changed; every other byte of the file stays.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from spikemesh.checkpoint.hf.auxiliary_files import Companion
from spikemesh.checkpoint.io.source import TensorInfo

NAME = "config.json"
MAX_BYTES = 4 << 20
"""A configuration is a few kilobytes; a larger file stays as it is."""
DTYPES = {"F64": b"float64", "F32": b"float32", "F16": b"float16", "BF16": b"bfloat16"}
DTYPE = re.compile(rb'("(?:torch_)?dtype"\s*:\s*"(?:torch\.)?)(float64|float32|float16|bfloat16)(")')
TIED = re.compile(rb'("tie_word_embeddings"\s*:\s*)(true|false)\b')
START = re.compile(rb'\A(\s*\{\s*)(?=")')
VOCAB_SIZE = re.compile(rb'("vocab_size"\s*:\s*)([0-9]+)\b')
HEAD = re.compile(r"(.*\.)?lm_head\.weight", re.DOTALL)
CLASSIFIER = re.compile(r"(classifier(\.out_proj)?|score)\.weight")
NUM_LABELS = re.compile(rb'("num_labels"\s*:\s*)[0-9]+\b')
ADDED_LABELS = re.compile(rb'\A(\s*\{\s*)"num_labels": [0-9]+, ')
USUAL_LABELS = 2
"""What transformers takes where a configuration says nothing."""
EMBEDDING = re.compile(r"(.*\.)?(embed_tokens|wte|embed_in|word_embeddings|shared)\.weight", re.DOTALL)


@dataclass(frozen=True)
class Change:
    """A word of a configuration that would have been wrong."""

    key: str
    before: str
    after: str


def read_config(files: Mapping[str, Companion]) -> bytes | None:
    """The configuration among the files beside a checkpoint; None if there is none, or none that is JSON."""
    file = files.get(NAME)
    if file is None or file.size_bytes > MAX_BYTES:
        return None
    text = file.read()
    try:
        return text if isinstance(json.loads(text), dict) else None
    except (ValueError, RecursionError):
        return None


def has_labels(files: Mapping[str, Companion]) -> bool:
    """Whether the configuration among these files says what a classifier's classes are."""
    return b'"id2label"' in (read_config(files) or b"")


def agree(
    text: bytes,
    tensors: Sequence[TensorInfo],
    are_same: Callable[[str, str], bool],
    others: Iterable[bytes | None] = (),
    num_rows: int | None = None,
    moved: Collection[str] = (),
) -> tuple[bytes, tuple[Change, ...]]:
    """`text` as it is for a result of `tensors`, and what was changed.

    A type that no tensor has becomes the one of most bytes. Whether head and embedding are tied is what all `others`,
    the inputs' configurations, say alike; no if the result has both and `are_same` says that they differ. `moved` are
    tensors that were left out or added: without its head a model is tied, as a loader would draw one by chance.
    With a classifier the number of its labels comes and goes. `num_rows` is the length of a matched vocabulary.
    """
    changes: dict[Change, None] = {}

    def change(key: str, match: re.Match[bytes], after: bytes) -> bytes:
        if match[2] != after:
            changes[Change(key, match[2].decode(), after.decode())] = None
        return match[1] + after + b"".join(match.groups()[2:])

    sizes: Counter[bytes] = Counter()
    for tensor in tensors:
        if tensor.element.name in DTYPES:
            sizes[DTYPES[tensor.element.name]] += max(1, tensor.size_bytes)
    if sizes:
        most = min(sizes, key=lambda name: (-sizes[name], name))
        text = DTYPE.sub(lambda m: change("dtype", m, m[2] if m[2] in sizes else most), text)
    tied = _tied([tensor.name for tensor in tensors], are_same, others, moved)
    if tied is not None:
        if any(map(HEAD.fullmatch, moved)) and TIED.search(text) is None:  # what that means differs from model to model
            other = b"false" if tied == b"true" else b"true"
            text = START.sub(rb'\1"tie_word_embeddings": ' + other + b", ", text)
        text = TIED.sub(lambda m: change("tie_word_embeddings", m, tied), text)
    if num_rows is not None and len({match[2] for match in VOCAB_SIZE.finditer(text)}) == 1:
        text = VOCAB_SIZE.sub(lambda m: change("vocab_size", m, str(num_rows).encode()), text)
    if any(map(CLASSIFIER.fullmatch, moved)):
        before, text = _num_labels(text), _labelled(text, tensors)
        if _num_labels(text) != before:
            changes[Change("num_labels", before, _num_labels(text))] = None
    return text, tuple(changes)


def _num_labels(text: bytes) -> str:
    said = json.loads(text)
    labels = said.get("id2label")
    return str(said.get("num_labels", len(labels) if isinstance(labels, dict) else USUAL_LABELS))


def _labelled(text: bytes, tensors: Sequence[TensorInfo]) -> bytes:
    """With as many labels as the classifier has rows, or as before there was one."""
    text = ADDED_LABELS.sub(rb"\1", text)
    rows = next((t.shape[0] for t in tensors if CLASSIFIER.fullmatch(t.name) and t.shape), None)
    if rows is None or str(rows) == _num_labels(text):
        return text
    if "num_labels" in json.loads(text):
        return NUM_LABELS.sub(rb"\g<1>%d" % rows, text)
    return START.sub(rb'\1"num_labels": %d, ' % rows, text)


def _tied(
    names: Sequence[str], are_same: Callable[[str, str], bool], others: Iterable[bytes | None], moved: Iterable[str]
) -> bytes | None:
    """What a configuration has to say; None if that cannot be told."""
    heads = [name for name in names if HEAD.fullmatch(name)]
    embeddings = [name for name in names if EMBEDDING.fullmatch(name)]
    if heads and embeddings and not any(are_same(head, other) for head in heads for other in embeddings):
        return b"false"
    if embeddings and not heads and any(map(HEAD.fullmatch, moved)):
        return b"true"
    said = {match[2] for text in others if text is not None for match in TIED.finditer(text)}
    return said.pop() if len(said) == 1 else None
