"""The LoRA engine: read each tensor of the base model once, add the adapters, and send the result to a sink.

An adapter adds `weight * scale * B @ A` to a tensor. The low-rank matrices A and B are its *factors*, `scale` comes
from its config, and `weight` is its merge coefficient. An adapter can also hold *fully trained* tensors, which are
complete new versions of base tensors (PEFT's `modules_to_save`).

A *sink* receives the output bytes, for example to write them to a file. The engine can also supply the data for a
*residual file*, which stores the merge's rounding errors so that the base can be restored from the output.

Tensors are processed in *tiles*, which are contiguous ranges of elements. Only a few tiles and the factors of one or
two tensors are in memory at a time, so memory use does not depend on the size of the model.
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
from spikemesh.kernels import ALL_DTYPES, DType, LowRankFactors, Method, add_products, combine, upcast
from spikemesh.progress import SILENT, Progress
from spikemesh.system import usable_cores

TILE_ELEMENTS = 1 << 20
"""The number of elements per tile.

Each tile has a fixed cost for preparing the factors, and a large tile makes that cost negligible. In every dtype, the
size of a tile in bytes is a multiple of `hashing.CHUNK_BYTES`, because data can only be hashed in whole chunks.
"""


class ResidualSink(Protocol):
    """Receives the data for a residual file.

    In `add`, `base` is a tile of the base model. `predicted` is an estimate of that tile, made by subtracting the
    adapters from the rounded output. The residual file stores the difference between `base` and `predicted`.
    """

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
        size = tensor.base.dtype.size_bytes
        data = buffers(0, tile.count * size)
        self.checkpoint.tensors[tensor.name].read(tile.start * size, data.data)
        return data


@dataclass
class AdapterStats:
    """Counters that the engine updates as it runs."""

    num_elements: int = 0
    """Number of elements in the tensors that adapters change."""
    exact_fallbacks: int = 0
    """Number of elements that were recomputed with slower, exact integer arithmetic.

    This happens when the fast floating-point result is too imprecise to tell which way the exact sum rounds.
    """


def require_unit_weight_for_new(tensors: Sequence[OutputTensor], weighted: WeightedAdapters) -> None:
    """Reject a merge weight other than 1 for an adapter that adds a tensor which the base lacks.

    A merge weight scales a tensor's difference from the base, and a new tensor has no such difference.
    """
    for tensor in tensors:
        index = tensor.fully_trained[0][0] if tensor.is_new else None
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
        """Merge all tensors. Call this only once. An error in a worker thread is re-raised in the calling thread."""
        count = num_threads or usable_cores()  # the work is compute-bound, so more threads than cores do not help
        parallel_for_each(self._iter_tasks(), lambda task, buffers: task(buffers), num_threads=count)

    def _iter_tasks(self) -> Iterator[Callable[[Buffers], None]]:
        for tensor in self.tensors:
            factors = LazyFactors(tensor, self.weighted)
            for tile in iter_tiles(tensor.base.num_elements, TILE_ELEMENTS):
                yield partial(self._merge_tile, tensor, factors, tile)

    def _merge_tile(self, tensor: OutputTensor, factors: LazyFactors, tile: Tile, buffers: Buffers) -> None:
        if tensor.is_new:
            data = cast_elements(
                self._read_fully_trained(*tensor.fully_trained[0], tile), tensor.base.dtype, tensor.result.dtype
            )
            self._emit(tensor, tile, data)
            return
        base = self.base.read(tensor, tile, buffers)
        self.base_hash.add(tensor.name, tile.start * tensor.base.dtype.size_bytes, base)
        start, size = (n * tensor.result.dtype.size_bytes for n in (tile.start, tile.count))
        out = buffers(-1, size, page_offset=self.sink.get_page_offset(tensor.name, start))
        if tensor.is_copy:
            out[:] = base
        elif tensor.fully_trained:
            self._merge_fully_trained(tensor, tile, base, out)
        else:
            predicted = None if self.residual is None else buffers(-2, len(base))
            self._add_products(tensor, factors, tile, base, out, predicted)
            if self.residual is not None and predicted is not None:
                self.residual.add(tensor, tile, base, predicted)
        if tensor.fully_trained and self.residual is not None:
            guess = cast_elements(out, tensor.result.dtype, tensor.base.dtype)
            self.residual.add(tensor, tile, base, guess)
        self._emit(tensor, tile, out)

    def _emit(self, tensor: OutputTensor, tile: Tile, out: Bytes) -> None:
        start = tile.start * tensor.result.dtype.size_bytes
        self.checksum.add(tensor.name, start, out)
        self.sink.write(tensor.name, start, out)
        self.progress.advance(tile.count * tensor.base.dtype.size_bytes)

    def _read_fully_trained(self, index: int, trained: Tensor, tile: Tile) -> Bytes:
        """Read a tile of a fully trained tensor. Raise `InvalidData` if it contains NaN or infinity."""
        raw = np.empty(tile.count * trained.dtype.size_bytes, np.uint8)
        trained.read(tile.start * trained.dtype.size_bytes, raw.data)
        if trained.dtype.kind == "float" and not np.isfinite(upcast(raw, trained.dtype)).all():
            raise InvalidData(f"{self.weighted.adapters[index].path} has NaN or infinity in {trained.name[:200]!r}.")
        return raw

    def _add_products(
        self, tensor: OutputTensor, factors: LazyFactors, tile: Tile, base: Bytes, out: Bytes, predicted: Bytes | None
    ) -> None:
        """Write `base` plus the adapters' B @ A products to `out`. Fill `predicted` (see `ResidualSink`) if given."""
        dtype, out_dtype = tensor.base.dtype, tensor.result.dtype
        counts = add_products(
            base, factors.load(), dtype=dtype, start=tile.start, out=out, out_dtype=out_dtype, predicted=predicted
        )
        self._require_finite(tensor, tile, counts.first_nonfinite, counts.first_overflow)
        with self._lock:
            self.stats.num_elements += tile.count
            self.stats.exact_fallbacks += counts.exact_fallbacks

    def _merge_fully_trained(self, tensor: OutputTensor, tile: Tile, base: Bytes, out: Bytes) -> None:
        """Compute `base + sum(weight * (trained - base))` over the fully trained versions of a tensor."""
        dtypes = [tensor.base.dtype, *(trained.dtype for _, trained in tensor.fully_trained)]
        merge_dtype = ALL_DTYPES["F64" if any(e.name == "F64" for e in dtypes) else "F32"]
        values = [cast_elements(base, tensor.base.dtype, merge_dtype)]
        for index, trained in tensor.fully_trained:
            values.append(cast_elements(self._read_fully_trained(index, trained, tile), trained.dtype, merge_dtype))
        weights = [self.weighted.integers[index] for index, _ in tensor.fully_trained]
        if min(weights) <= 0 or sum(weights) + self.weighted.divisor > 1 << 28:
            raise CheckpointError(
                f"{tensor.name[:200]!r} is fully trained in an adapter, so that adapter needs a positive weight with "
                "few digits, such as 0.5 or 2."
            )
        counts = combine(
            Method.SUM,
            values[1:],
            dtype=merge_dtype,
            out=out,
            out_dtype=tensor.result.dtype,
            weights=weights,
            divisor=self.weighted.divisor,
            base=values[0],
        )
        self._require_finite(tensor, tile, counts.first_nonfinite_base, counts.first_overflow)

    def _require_finite(self, tensor: OutputTensor, tile: Tile, first_nonfinite: int, first_overflow: int) -> None:
        if first_nonfinite >= 0:
            raise InvalidData(
                f"{self.base.path} has NaN or infinity in tensor {tensor.name[:200]!r} at element "
                f"{tile.start + first_nonfinite}, so adapters cannot be added to that tensor."
            )
        if first_overflow >= 0:
            raise CheckpointError(
                f"the result overflows {tensor.result.dtype.name} in tensor {tensor.name[:200]!r} at element "
                f"{tile.start + first_overflow}. Choose a wider dtype, such as --dtype f32."
            )


EMPTY = np.zeros(0, np.float32)


def cast_elements(data: Bytes, dtype: DType, out_dtype: DType) -> Bytes:
    """Cast raw elements to another floating-point dtype, rounding once to nearest even."""
    if dtype == out_dtype:
        return data
    no_factors = LowRankFactors(
        left_MK=EMPTY.reshape(0, 0),
        right_KN=EMPTY.reshape(0, 1),
        weights_K=np.zeros(0, np.int64),
        scales_K=np.zeros(0),
        divisor=1,
        right_max_K=np.zeros(0),
    )
    out = np.empty(len(data) // dtype.size_bytes * out_dtype.size_bytes, np.uint8)
    add_products(data, no_factors, dtype=dtype, start=0, out=out, out_dtype=out_dtype)
    return out
