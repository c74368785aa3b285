"""Compute per-tensor statistics of a checkpoint in a single pass and in bounded memory."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from spikemesh.checkpoint.elements import count_infinite
from spikemesh.checkpoint.io.hashing import CHECKSUM, TreeHash, read_chunks
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.recipe import CHECKSUM_KEY, MergeRecipe, Source, read_recipe
from spikemesh.kernels import scan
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
    """Thread-safe running totals over the tiles of one tensor."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.nonzero = self.nan = self.infinite = 0
        self.bounds: tuple[float, float] | None = None

    def add(self, nonzero: int, nan: int, infinite: int, bounds: tuple[float, float] | None) -> None:
        with self._lock:
            self.nonzero += nonzero
            self.nan += nan
            self.infinite += infinite
            if bounds is not None:
                low, high = self.bounds or bounds
                self.bounds = min(low, bounds[0]), max(high, bounds[1])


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
        stats = {name: _TensorStats() for name in checkpoint.tensors}
        content_hash = TreeHash(checkpoint.tensors)
        checksum = TreeHash(checkpoint.tensors, CHECKSUM)

        def visit(tensor: Tensor, start: int, data: Bytes) -> None:
            content_hash.add(tensor.name, start, data)
            checksum.add(tensor.name, start, data)
            stats[tensor.name].add(*_scan_tile(tensor, data))

        read_chunks(checkpoint, visit, progress, num_threads)
        return _build_report(checkpoint, stats, content_hash.hexdigest(), checksum.hexdigest())


def _scan_tile(tensor: Tensor, data: Bytes) -> tuple[int, int, int, tuple[float, float] | None]:
    """Count the nonzero, NaN and infinite elements, and find the (min, max) of the finite ones, if any."""
    if tensor.dtype.kind == "float":
        counts = scan(data, tensor.dtype)
        finite = len(data) // tensor.dtype.size_bytes - counts.non_finite
        infinite = count_infinite(data, tensor.dtype) if counts.non_finite else 0
        bounds = (counts.smallest, counts.largest) if finite else None
        return counts.nonzero, counts.non_finite - infinite, infinite, bounds
    values = data.view("u1" if tensor.dtype.kind == "bool" else tensor.dtype.numpy)
    return int(np.count_nonzero(values)), 0, 0, (float(values.min()), float(values.max())) if len(values) else None


def _build_report(
    checkpoint: Checkpoint, stats: dict[str, _TensorStats], content_hash: str, checksum: str
) -> InspectReport:
    recipe = read_recipe(checkpoint.metadata, path=checkpoint.path)
    reports = []
    for name, tensor in checkpoint.tensors.items():
        low, high = stats[name].bounds or (0.0, 0.0)
        reports.append(
            TensorReport(
                name=name,
                dtype=tensor.dtype.name,
                shape=tensor.shape,
                num_elements=tensor.num_elements,
                num_nonzero=stats[name].nonzero,
                num_nan=stats[name].nan,
                num_infinite=stats[name].infinite,
                smallest=low,
                largest=high,
            )
        )
    return InspectReport(
        path=checkpoint.path,
        content_hash=content_hash,
        checksum=checksum,
        size_bytes=checkpoint.size_bytes,
        tensors=tuple(reports),
        ignored=checkpoint.ignored,
        recipe=recipe,
        unchanged=recipe is not None and checkpoint.metadata.get(CHECKSUM_KEY) == checksum,
    )
