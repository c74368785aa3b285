"""Compute per-tensor statistics of a checkpoint in a single pass and in bounded memory.

This is the work behind `spikemesh inspect`. Threads read each tensor in tiles, and add every tile to the tensor's
totals and to the checkpoint's two hashes.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from spikemesh.checkpoint.elements import count_infinite
from spikemesh.checkpoint.io.hashing import CHECKSUM, TreeHash, read_chunks
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Tensor
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.recipe import CHECKSUM_KEY, MergeRecipe, Source, read_recipe
from spikemesh.kernels import scan
from spikemesh.kernels.merge.combine import ScanResult
from spikemesh.utils.progress import SILENT, Progress


@dataclass(frozen=True, kw_only=True)
class TensorReport:
    """Statistics of one tensor. `smallest` and `largest` cover the finite elements, and are 0 if there are none."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    num_elements: int
    num_nonzero: int
    num_nan: int
    num_infinite: int
    smallest: float
    largest: float

    @property
    def num_non_finite(self) -> int:
        return self.num_nan + self.num_infinite

    @property
    def density(self) -> float:
        return self.num_nonzero / self.num_elements if self.num_elements else 0.0


@dataclass(frozen=True, kw_only=True)
class InspectReport:
    """The result of `inspect`. The tensors are sorted by name."""

    path: Path
    content_hash: str
    """A cryptographic hash of the tensors. It does not depend on the file format in which they are stored."""
    checksum: str
    """A faster, non-cryptographic hash of the tensors. A merged checkpoint also stores its checksum in its metadata."""
    size_bytes: int
    tensors: tuple[TensorReport, ...]
    ignored: Mapping[str, str]
    """The entries of the file that were skipped, such as values that are not tensors, each with the reason."""
    recipe: MergeRecipe | None
    """The stored description of the merge that produced this checkpoint, or None if there is none."""
    unchanged: bool
    """Whether this is a merged checkpoint whose tensors still match the checksum in its metadata."""

    @property
    def sources(self) -> list[Source]:
        """The checkpoints that this checkpoint was merged from, sorted by content hash."""
        return [] if self.recipe is None else sorted(self.recipe.sources)

    @property
    def num_elements(self) -> int:
        return sum(tensor.num_elements for tensor in self.tensors)

    @property
    def num_nonzero(self) -> int:
        return sum(tensor.num_nonzero for tensor in self.tensors)

    @property
    def num_non_finite(self) -> int:
        return sum(tensor.num_non_finite for tensor in self.tensors)

    @property
    def density(self) -> float:
        return self.num_nonzero / self.num_elements if self.num_elements else 0.0


class _TensorStats:
    """Running totals over the tiles of one tensor. Several threads may add tiles at once."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self._lock = threading.Lock()
        self._nonzero = 0
        self._non_finite = 0
        self._infinite = 0
        self._smallest = math.inf
        self._largest = -math.inf

    def add(self, data: Bytes) -> None:
        dtype = self._tensor.dtype
        if dtype.kind == "float":
            tile = scan(data, dtype)
        else:
            values = data.view("u1" if dtype.kind == "bool" else dtype.numpy)
            tile = ScanResult(int(np.count_nonzero(values)), 0, float(values.min()), float(values.max()))
        infinite = count_infinite(data, dtype) if tile.non_finite else 0
        with self._lock:
            self._nonzero += tile.nonzero
            self._non_finite += tile.non_finite
            self._infinite += infinite
            if tile.non_finite < len(data) // dtype.size_bytes:  # Otherwise the tile has no range.
                self._smallest = min(self._smallest, tile.smallest)
                self._largest = max(self._largest, tile.largest)

    def build_report(self) -> TensorReport:
        has_range = self._smallest <= self._largest
        return TensorReport(
            name=self._tensor.name,
            dtype=self._tensor.dtype.name,
            shape=self._tensor.shape,
            num_elements=self._tensor.num_elements,
            num_nonzero=self._nonzero,
            num_nan=self._non_finite - self._infinite,
            num_infinite=self._infinite,
            smallest=self._smallest if has_range else 0.0,
            largest=self._largest if has_range else 0.0,
        )


def inspect(path: str | Path, *, progress: Progress = SILENT, num_threads: int | None = None) -> InspectReport:
    """Read a whole checkpoint and report its hashes, its merge recipe, and statistics for each tensor.

    Raises:
        CheckpointError: If there is no supported checkpoint at `path`.
        InvalidData: If the checkpoint is corrupt.

    Example:
        >>> import spikemesh
        >>> spikemesh.inspect("ours.safetensors").density
        0.6666666666666666
    """
    with closing(open_checkpoint(Path(path))) as checkpoint:
        stats = {name: _TensorStats(tensor) for name, tensor in checkpoint.tensors.items()}
        content_hash = TreeHash(checkpoint.tensors)
        checksum = TreeHash(checkpoint.tensors, CHECKSUM)

        def visit(tensor: Tensor, start: int, data: Bytes) -> None:
            content_hash.add(tensor.name, start, data)
            checksum.add(tensor.name, start, data)
            stats[tensor.name].add(data)

        read_chunks(checkpoint, visit, progress, num_threads)
    recipe = read_recipe(checkpoint.metadata, path=checkpoint.path)
    return InspectReport(
        path=checkpoint.path,
        content_hash=content_hash.hexdigest(),
        checksum=checksum.hexdigest(),
        size_bytes=checkpoint.size_bytes,
        tensors=tuple(totals.build_report() for totals in stats.values()),
        ignored=checkpoint.ignored,
        recipe=recipe,
        unchanged=recipe is not None and checkpoint.metadata.get(CHECKSUM_KEY) == checksum.hexdigest(),
    )
