"""Where a merged file differs from what its inputs give: what every verification reports, and how it is found."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass

import numpy as np

from spikemesh.checkpoint.io.filenames import is_index
from spikemesh.checkpoint.io.safetensors_file import open_safetensors
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.recorded import AnyRecipe

IN_METADATA = "__metadata__."


@dataclass(frozen=True)
class Difference:
    """The first element of a tensor at which the file is not what its inputs give, or a text of its metadata."""

    tensor: str
    """Its name; `IN_METADATA` and a key for what stands beside the tensors."""
    element: int
    expected: str
    """Bytes of the element in hexadecimal, or what the table should say."""
    seen: str


@dataclass(frozen=True, kw_only=True)
class VerifyReport:
    """`differences` is empty if the file is what its inputs give, to the bit."""

    recipe: AnyRecipe
    num_tensors: int
    num_bytes: int
    differences: tuple[Difference, ...]
    """One per tensor that differs, in name order."""


class Comparison:
    """A sink of the engine that compares instead of writing."""

    def __init__(self, merged: Checkpoint) -> None:
        self._merged = merged
        self._lock = threading.Lock()
        self.first: dict[str, Difference] = {}

    def lie(self, name: str, start: int) -> int:
        return 0

    def write(self, name: str, start: int, data: Bytes) -> None:
        tensor = self._merged.tensors[name]
        seen = np.empty(len(data), np.uint8)
        tensor.read(start, seen.data)
        if np.array_equal(seen, data):
            return
        width = tensor.element.size_bytes
        at = int(np.flatnonzero(seen != data)[0]) // width
        here = slice(at * width, (at + 1) * width)
        element = start // width + at
        found = Difference(name, element, bytes(data[here]).hex(), bytes(seen[here]).hex())
        with self._lock:
            if name not in self.first or element < self.first[name].element:
                self.first[name] = found


def table_differences(merged: Checkpoint, expected: Sequence[TensorInfo]) -> list[Difference]:
    """Tensors that one side does not have, or has in another type or shape."""
    mine = {tensor.name: tensor.describe() for tensor in expected}
    theirs = {name: tensor.describe() for name, tensor in merged.tensors.items()}
    return [
        Difference(name, 0, mine.get(name, "no such tensor"), theirs.get(name, "no such tensor"))
        for name in sorted(mine.keys() | theirs.keys())
        if mine.get(name) != theirs.get(name)
    ]


def metadata_differences(merged: Checkpoint, expected: Mapping[str, str]) -> Iterator[Difference]:
    """Texts that a merge writes and that some file of the result does not have. It may have others beside them."""
    wrong: set[str] = set()
    for file in merged.files:
        if is_index(file.path.name):
            continue
        with closing(open_safetensors(file.path)) as part:
            for key, text in expected.items():
                seen = part.metadata.get(key, "no such text")
                if seen != text and key not in wrong:
                    wrong.add(key)
                    yield Difference(IN_METADATA + key, 0, text, seen)
