"""The LoRA engine: read each base tensor once, add the adapters' products, and send the result to a sink.

Tensors are processed in tiles, which are contiguous ranges of elements. Memory holds a few tiles and the factors of one
or two tensors, so it does not depend on the size of the model.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Protocol

import numpy as np

from spikemesh.checkpoint.io.hashing import CHECKSUM, TreeHash
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.io.tiles import Buffers, Bytes, Tile, iter_tiles, parallel_for_each
from spikemesh.checkpoint.job import Sink
from spikemesh.checkpoint.lora.factors import LazyFactors, WeightedAdapters
from spikemesh.checkpoint.lora.plan import OutputTensor
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels import ALL_DTYPES, DType, LowRankFactors, Method, ProductStats, add_products, combine, upcast
from spikemesh.progress import SILENT, Progress
from spikemesh.system import usable_cores

TILE_ELEMENTS = 1 << 20
"""Elements per tile: enough to amortize preparing the factors, and a whole number of hash chunks in any dtype."""


class ResidualSink(Protocol):
    """Receives each base tile and its prediction from the merged tile, in order to store the difference."""

    def add(self, tensor: OutputTensor, tile: Tile, base: Bytes, predicted: Bytes) -> None: ...


class BaseReader(Protocol):
    """A provider of base tensors: either a checkpoint file or a base that is restored from a residual file."""

    @property
    def path(self) -> Path: ...

    def read(self, tensor: OutputTensor, tile: Tile, buffers: Buffers) -> Bytes:
        """Return the raw bytes of a tile. They are valid until the next call with the same `buffers`."""


@dataclass(frozen=True)
class CheckpointBase:
    """A `BaseReader` for a checkpoint file."""

    checkpoint: Checkpoint

    @property
    def path(self) -> Path:
        return self.checkpoint.path

    def read(self, tensor: OutputTensor, tile: Tile, buffers: Buffers) -> Bytes:
        size = tensor.base.element.size_bytes
        data = buffers(0, tile.count * size)
        self.checkpoint.tensors[tensor.name].read(tile.start * size, data.data)
        return data


@dataclass
class AdapterStats:
    """Counters that the engine updates as it runs."""

    num_elements: int = 0
    """Number of elements in the tensors that adapters change."""
    exact_fallbacks: int = 0
    """Number of elements so close to a rounding boundary that they needed exact wide-integer arithmetic."""


def require_unit_weight_for_new(tensors: Sequence[OutputTensor], weighted: WeightedAdapters) -> None:
    """Reject a weight other than 1 for a tensor that the base lacks, since there is no difference to scale."""
    for tensor in tensors:
        index = tensor.saved[0][0] if tensor.is_new else None
        if index is not None and weighted.integers[index] != weighted.divisor:
            raise CheckpointError(
                f"the base has no {tensor.name[:200]!r}, so that tensor of {weighted.adapters[index].path} cannot be "
                "weighted. Give the adapter weight 1 and use --method sum."
            )


@dataclass
class AdapterEngine:
    """Runs one merge of adapters. After `run`, the statistics, the base hash and the output checksum are complete."""

    base: BaseReader
    weighted: WeightedAdapters
    tensors: Sequence[OutputTensor]
    sink: Sink
    progress: Progress = SILENT
    residual: ResidualSink | None = None
    stats: AdapterStats = field(default_factory=AdapterStats)

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        require_unit_weight_for_new(self.tensors, self.weighted)
        self.base_hash = TreeHash({tensor.name: tensor.base for tensor in self.tensors if not tensor.is_new})
        self.checksum = TreeHash({tensor.name: tensor.result for tensor in self.tensors}, CHECKSUM)

    def run(self, num_threads: int | None = None) -> None:
        """Merge all tensors. Call this once. A worker's `InvalidData` or `CheckpointError` is raised here."""
        count = num_threads or usable_cores()  # the work is compute-bound, so more threads than cores do not help
        parallel_for_each(self._iter_tasks(), lambda task, buffers: task(buffers), num_threads=count)

    def _iter_tasks(self) -> Iterator[Callable[[Buffers], None]]:
        for tensor in self.tensors:
            factors = LazyFactors(tensor, self.weighted)
            for tile in iter_tiles(tensor.base.num_elements, TILE_ELEMENTS):
                yield partial(self._merge_tile, tensor, factors, tile)

    def _merge_tile(self, tensor: OutputTensor, factors: LazyFactors, tile: Tile, buffers: Buffers) -> None:
        if tensor.is_new:
            data = cast_elements(self._read_saved(*tensor.saved[0], tile), tensor.base.element, tensor.result.element)
            self._emit(tensor, tile, data)
            return
        base = self.base.read(tensor, tile, buffers)
        self.base_hash.add(tensor.name, tile.start * tensor.base.element.size_bytes, base)
        start, size = (n * tensor.result.element.size_bytes for n in (tile.start, tile.count))
        out = buffers(-1, size, page_offset=self.sink.get_page_offset(tensor.name, start))
        if tensor.is_copy:
            out[:] = base
        elif tensor.saved:
            self._merge_saved(tensor, tile, base, out)
        else:
            predicted = None if self.residual is None else buffers(-2, len(base))
            self._add_products(tensor, factors, tile, base, out, predicted)
            if self.residual is not None and predicted is not None:
                self.residual.add(tensor, tile, base, predicted)
        if tensor.saved and self.residual is not None:
            guess = cast_elements(out, tensor.result.element, tensor.base.element)
            self.residual.add(tensor, tile, base, guess)
        self._emit(tensor, tile, out)

    def _emit(self, tensor: OutputTensor, tile: Tile, out: Bytes) -> None:
        start = tile.start * tensor.result.element.size_bytes
        self.checksum.add(tensor.name, start, out)
        self.sink.write(tensor.name, start, out)
        self.progress.advance(tile.count * tensor.base.element.size_bytes)

    def _read_saved(self, index: int, saved: Tensor, tile: Tile) -> Bytes:
        """Read a tile of a fully trained tensor. Raise `InvalidData` if it contains NaN or infinity."""
        raw = np.empty(tile.count * saved.element.size_bytes, np.uint8)
        saved.read(tile.start * saved.element.size_bytes, raw.data)
        if saved.element.kind == "float" and not np.isfinite(upcast(raw, saved.element)).all():
            raise InvalidData(f"{self.weighted.adapters[index].path} has NaN or infinity in {saved.name[:200]!r}.")
        return raw

    def _add_products(
        self, tensor: OutputTensor, factors: LazyFactors, tile: Tile, base: Bytes, out: Bytes, predicted: Bytes | None
    ) -> None:
        counts = add_products(
            base,
            factors.load(),
            dtype=tensor.base.element,
            start=tile.start,
            out=out,
            out_dtype=tensor.result.element,
            predicted=predicted,
        )
        self._check_counts(tensor, tile, counts)
        with self._lock:
            self.stats.num_elements += tile.count
            self.stats.exact_fallbacks += counts.exact_fallbacks

    def _merge_saved(self, tensor: OutputTensor, tile: Tile, base: Bytes, out: Bytes) -> None:
        """Compute `base + sum(weight * (saved - base))` for a fully trained tensor, with the full-merge kernel."""
        elements = [tensor.base.element, *(saved.element for _, saved in tensor.saved)]
        common = ALL_DTYPES["F64" if any(e.name == "F64" for e in elements) else "F32"]
        values = [cast_elements(base, tensor.base.element, common)]
        for index, saved in tensor.saved:
            values.append(cast_elements(self._read_saved(index, saved, tile), saved.element, common))
        weights = [self.weighted.integers[index] for index, _ in tensor.saved]
        if min(weights) <= 0 or sum(weights) + self.weighted.divisor > 1 << 28:
            raise CheckpointError(
                f"{tensor.name[:200]!r} is fully trained in an adapter, so that adapter needs a positive weight with "
                "few digits."
            )
        counts = combine(
            Method.SUM,
            values[1:],
            dtype=common,
            out=out,
            out_dtype=tensor.result.element,
            weights=weights,
            divisor=self.weighted.divisor,
            base=values[0],
        )
        self._check_counts(
            tensor,
            tile,
            ProductStats(
                nonzero=0,
                exact_fallbacks=0,
                first_nonfinite=counts.first_nonfinite_base,
                first_overflow=counts.first_overflow,
            ),
        )

    def _check_counts(self, tensor: OutputTensor, tile: Tile, counts: ProductStats) -> None:
        if counts.first_nonfinite >= 0:
            raise InvalidData(
                f"{self.base.path} has NaN or infinity in tensor {tensor.name[:200]!r} at element "
                f"{tile.start + counts.first_nonfinite}, so adapters cannot be added to that tensor."
            )
        if counts.first_overflow >= 0:
            raise CheckpointError(
                f"the result overflows {tensor.result.element.name} in tensor {tensor.name[:200]!r} at element "
                f"{tile.start + counts.first_overflow}. Choose a wider dtype, such as --dtype f32."
            )


EMPTY = np.zeros(0, np.float32)


def cast_elements(data: Bytes, element: DType, out_element: DType) -> Bytes:
    """Cast raw elements to another floating-point dtype, rounding once to nearest even."""
    if element == out_element:
        return data
    no_factors = LowRankFactors(
        left_MK=EMPTY.reshape(0, 0),
        right_KN=EMPTY.reshape(0, 1),
        weights_K=np.zeros(0, np.int64),
        scales_K=np.zeros(0),
        divisor=1,
        right_max_K=np.zeros(0),
    )
    out = np.empty(len(data) // element.size_bytes * out_element.size_bytes, np.uint8)
    add_products(data, no_factors, dtype=element, start=0, out=out, out_dtype=out_element)
    return out
