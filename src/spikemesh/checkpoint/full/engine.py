"""The merge engine: read each input tensor once, hash it, combine it with the others, and send the result to a sink.

A *sink* receives the output bytes, for example to write them to a file. Besides its inputs, a merge can read a *base*
(the model that the inputs were fine-tuned from) and a *mask* file. The default merge method skips an input's value if
the value is zero. With a base, it instead skips values that equal the base's value. The mask marks the elements at
which no value is skipped.

The engine also computes the hash of all tensors in each file that it reads (the file's *content hash*). The output's
metadata uses these hashes to record which files were merged.

Tensors are processed in *tiles*, which are contiguous ranges of elements. Each worker thread holds one tile per input,
so memory use does not depend on the size of the model.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.full.elements import (
    Terms,
    compute_maximum,
    is_not_finite,
    make_weights_positive,
    merge_non_finite,
    to_byte_mask,
    upcast,
)
from spikemesh.checkpoint.full.plan import BASE_INDEX, MergedTensor
from spikemesh.checkpoint.full.slerp import SlerpWeights, compute_slerp_weights
from spikemesh.checkpoint.hf.vocab_alignment import RowRun
from spikemesh.checkpoint.io.hashing import CHECKSUM, CHUNK_BYTES, TreeHash
from spikemesh.checkpoint.io.source import Checkpoint, Tensor, TensorView
from spikemesh.checkpoint.io.tiles import Buffers, Bytes, Tile, iter_tiles, parallel_for_each
from spikemesh.checkpoint.job import Sink
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels import DType, Method, combine, scan
from spikemesh.kernels.merge.combine import CombineStats
from spikemesh.progress import SILENT, Progress


@dataclass
class MergeStats:
    """Counters that the engine updates as it runs."""

    nonzero: int = 0
    """Number of nonzero floating-point elements in the output."""
    num_floats: int = 0
    """Number of floating-point elements in the output."""
    underflows: dict[str, int] = field(default_factory=dict)
    """Per tensor, the number of values that rounded to zero in the output dtype."""
    non_finite: dict[str, int] = field(default_factory=dict)
    """Per tensor, the number of NaN and infinite values in the output."""
    integer_conflicts: dict[str, int] = field(default_factory=dict)
    """Per integer or boolean tensor, the number of elements that differ between the inputs."""


@dataclass(frozen=True, kw_only=True)
class EngineInputs:
    """The opened checkpoints and the plan for each output tensor."""

    inputs: Sequence[Checkpoint]
    base: Checkpoint | None
    mask: Checkpoint | None
    tensors: Sequence[MergedTensor]
    allow_non_finite: bool = False

    @property
    def input_bytes(self) -> int:
        return sum(checkpoint.size_bytes for checkpoint in (*self.inputs, *self.extras))

    @property
    def progress_bytes(self) -> int:
        """The bytes that the engine reports as progress. A view can be far larger than its stored tensor."""
        read = (source for tensor in self.tensors for source in _list_input_tensors(tensor))
        return self.input_bytes + sum(source.size_bytes for source in read if isinstance(source, TensorView))

    @property
    def extras(self) -> Sequence[Checkpoint]:
        """The checkpoints that are read in addition to the inputs: the base and the mask, if present."""
        return [checkpoint for checkpoint in (self.base, self.mask) if checkpoint is not None]


class Engine:
    """Runs one merge. After `run`, the statistics, the input hashes and the output checksum are complete."""

    def __init__(self, engine_inputs: EngineInputs, sink: Sink, progress: Progress = SILENT) -> None:
        self._inputs = engine_inputs
        self._sink = sink
        self._progress = progress
        self._lock = threading.Lock()
        self._slerp_weights: SlerpWeights = {}
        self.stats = MergeStats()
        self.input_hashes = [TreeHash(checkpoint.tensors) for checkpoint in engine_inputs.inputs]
        self.base_hash = _make_hash(engine_inputs.base)
        self.mask_hash = _make_hash(engine_inputs.mask)
        self.checksum = TreeHash({tensor.name: tensor.result for tensor in engine_inputs.tensors}, CHECKSUM)

    def run(self, num_threads: int | None = None) -> None:
        """Merge all tensors. Call this only once. An error in a worker thread is re-raised in the calling thread."""
        self._slerp_weights = compute_slerp_weights(self._inputs.tensors, num_threads)
        parallel_for_each(self._iter_tasks(), lambda task, buffers: task(buffers), num_threads=num_threads)

    def _iter_tasks(self) -> Iterator[Callable[[Buffers], None]]:
        """Yield one task per tile.

        Integer tensors go first, so that the merge fails early if the inputs have conflicting integers. These tensors
        are usually small.
        """
        for tensor in sorted(self._inputs.tensors, key=lambda tensor: tensor.dtype.kind == "float"):
            for tile in iter_tiles(tensor.result.num_elements, CHUNK_BYTES // tensor.smallest_element_bytes):
                yield partial(self._merge_tile, tensor, tile)
        used = {id(source) for tensor in self._inputs.tensors for source in _list_input_tensors(tensor)}
        for checkpoint, hasher in self.iter_hashes():
            for unused in checkpoint.tensors.values():  # unused tensors are still part of the content hash
                for tile in () if id(unused) in used else iter_tiles(unused.size_bytes, CHUNK_BYTES):
                    yield partial(self._hash_only, unused, tile, hasher)

    def iter_hashes(self) -> Iterator[tuple[Checkpoint, TreeHash]]:
        """Yield the inputs, the base and the mask, each with its content hash."""
        yield from zip(self._inputs.inputs, self.input_hashes, strict=True)
        for checkpoint, hasher in ((self._inputs.base, self.base_hash), (self._inputs.mask, self.mask_hash)):
            if checkpoint is not None and hasher is not None:
                yield checkpoint, hasher

    def _hash_only(self, tensor: Tensor, tile: Tile, hasher: TreeHash, buffers: Buffers) -> None:
        self._read(tensor, tile.start, tile.count, hasher, buffers(0, tile.count))

    def _read(self, tensor: Tensor, start: int, size: int, hasher: TreeHash, buffer: Bytes) -> Bytes:
        """Read `size` bytes from byte offset `start` into `buffer`, and add them to the content hash."""
        tensor.read(start, buffer.data)
        # A `TensorView` transforms the data as it is read, but the hash must cover the original bytes in the file.
        # `_hash_only` reads and hashes the original bytes separately.
        if not isinstance(tensor, TensorView):
            hasher.add(tensor.name, start, buffer)
        self._progress.advance(size)
        return buffer

    def _merge_tile(self, tensor: MergedTensor, tile: Tile, buffers: Buffers) -> None:
        values = [
            self._read_tile(source, tile, self._get_hash(index), buffers, slot)
            for slot, (index, source) in enumerate(tensor.sources)
        ]
        element_bytes = tensor.result.dtype.size_bytes
        out_start = tile.start * element_bytes
        out = buffers(-1, tile.count * element_bytes, page_offset=self._sink.get_page_offset(tensor.name, out_start))
        if tensor.copied:
            self._copy(tensor, tile, values[0], out)
        elif tensor.dtype.kind == "float":
            self._merge_floats(tensor, tile, values, out, buffers)
        else:
            out[:] = self._merge_integers(tensor, tile, values)
        self.checksum.add(tensor.name, out_start, out)
        self._sink.write(tensor.name, out_start, out)

    def _get_hash(self, index: int) -> TreeHash:
        hasher = self.base_hash if index == BASE_INDEX else self.input_hashes[index]
        assert hasher is not None
        return hasher

    def _read_tile(self, source: Tensor, tile: Tile, hasher: TreeHash, buffers: Buffers, slot: int) -> Bytes:
        """Read one tile of `source`. `slot` selects which of the thread's reusable buffers receives it."""
        element_bytes = source.dtype.size_bytes
        length = tile.count * element_bytes
        return self._read(source, tile.start * element_bytes, length, hasher, buffers(slot, length))

    def _copy(self, tensor: MergedTensor, tile: Tile, data: Bytes, out: Bytes) -> None:
        """Copy a tile, including NaN and infinity, and cast it to the output dtype if necessary."""
        dtype, out_dtype = tensor.dtype, tensor.result.dtype
        if dtype == out_dtype:
            out[:] = data
        else:
            counts = combine(Method.MEAN, [data], dtype=dtype, out=out, out_dtype=out_dtype, weights=[1])
            self._require_in_range(tensor, tile, counts)
            self._count_per_tensor(self.stats.underflows, tensor, counts.underflowed)
            merge_non_finite([data], dtype, out, out_dtype, propagate=False)
        if dtype.kind == "float":
            scanned = scan(out, out_dtype)
            self._count(num_floats=tile.count, nonzero=scanned.nonzero)
            self._count_per_tensor(self.stats.non_finite, tensor, scanned.non_finite)

    def _merge_floats(
        self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes], out: Bytes, buffers: Buffers
    ) -> None:
        base = mask = None
        if tensor.base is not None and self.base_hash is not None:
            base = self._read_tile(tensor.base, tile, self.base_hash, buffers, -2)
            base = upcast(base, tensor.base.dtype, tensor.dtype)
        if tensor.mask is not None and self.mask_hash is not None:
            mask = self._read_tile(tensor.mask, tile, self.mask_hash, buffers, -3)
            mask = to_byte_mask(mask, tensor.mask.dtype)
        dtypes = [source.dtype for _, source in tensor.sources]
        values = [upcast(data, dtype, tensor.dtype) for data, dtype in zip(values, dtypes, strict=True)]
        if tensor.rows is None:
            self._run_kernel(tensor, tile, values, base, mask, out)
            return
        for run in tensor.rows.iter_runs(tile):
            self._merge_row_run(tensor, run, tile.start, values, base, out)

    def _merge_row_run(
        self,
        tensor: MergedTensor,
        run: RowRun,
        tile_start: int,
        values: Sequence[Bytes],
        base: Bytes | None,
        out: Bytes,
    ) -> None:
        """Merge a run of consecutive embedding rows, using only the inputs that have those rows.

        An input lacks a row if that row's token is not in the input's vocabulary. `values`, `base` and `out` cover not
        just the run but the whole tile, which begins at element `tile_start`.
        """

        def slice_run(data: Bytes, dtype: DType) -> Bytes:
            first = (run.tile.start - tile_start) * dtype.size_bytes
            return data[first : first + run.tile.count * dtype.size_bytes]

        result = slice_run(out, tensor.result.dtype)
        run_base = slice_run(base, tensor.dtype) if base is not None and run.has_base else None
        if run.sources:
            sources, weights = tuple(tensor.sources[i] for i in run.sources), [tensor.weights[i] for i in run.sources]
            run_tensor = replace(tensor, sources=sources, weights=weights)
            run_values = [slice_run(values[i], tensor.dtype) for i in run.sources]
            self._run_kernel(run_tensor, run.tile, run_values, run_base, None, result)
        elif run_base is not None:
            self._copy(tensor, run.tile, run_base, result)
        else:
            result[:] = 0
            self._count(num_floats=run.tile.count, nonzero=0)

    def _run_kernel(
        self, tensor: MergedTensor, tile: Tile, values: list[Bytes], base: Bytes | None, mask: Bytes | None, out: Bytes
    ) -> None:
        weights, divisor = self._slerp_weights.get(tensor.name, (tensor.weights, tensor.divisor))
        operands = [*values, *([base] if base is not None else [])]
        terms = Terms(values, weights, base)
        if min(weights) <= 0:
            terms = make_weights_positive(values, weights, divisor, base, tensor.dtype)
        counts = combine(
            tensor.method,
            terms.values,
            dtype=tensor.dtype,
            out=out,
            out_dtype=tensor.result.dtype,
            weights=terms.weights,
            divisor=divisor,
            base=terms.base,
            mask=mask,
        )
        if max(*counts.first_nonfinite, counts.first_nonfinite_base) >= 0:
            self._handle_non_finite(tensor, tile, operands, out)
        else:
            self._require_in_range(tensor, tile, counts)
        self._count(num_floats=tile.count, nonzero=counts.nonzero)
        self._count_per_tensor(self.stats.underflows, tensor, counts.underflowed)

    def _handle_non_finite(self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes], out: Bytes) -> None:
        """Fill in the elements of `out` for which some input is NaN or infinite.

        If all inputs have the same value at such an element, that value is kept. If the inputs differ, this method
        raises `InvalidData` or, with `allow_non_finite`, writes NaN or infinity.
        """
        out_dtype, allowed = tensor.result.dtype, self._inputs.allow_non_finite
        overflowed = is_not_finite(out, out_dtype)
        if overflowed.any():
            self._raise_overflow(tensor, tile.start + int(overflowed.argmax()))
        conflicts = merge_non_finite(values, tensor.dtype, out, out_dtype, propagate=allowed)
        if conflicts.any():
            self._raise_not_finite(tensor, tile, values, conflicts)
        count = int(np.count_nonzero(is_not_finite(out, out_dtype)))
        self._count(nonzero=count)
        self._count_per_tensor(self.stats.non_finite, tensor, count)

    def _count(self, *, nonzero: int, num_floats: int = 0) -> None:
        with self._lock:
            self.stats.nonzero += nonzero
            self.stats.num_floats += num_floats

    def _count_per_tensor(self, counts: dict[str, int], tensor: MergedTensor, count: int) -> None:
        if count:
            with self._lock:
                counts[tensor.name] = counts.get(tensor.name, 0) + count

    def _raise_not_finite(
        self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes], conflicts: npt.NDArray[np.bool_]
    ) -> None:
        paths = [self._inputs.inputs[index].path for index, _ in tensor.sources]
        if len(values) > len(paths) and self._inputs.base is not None:
            paths.append(self._inputs.base.path)
        offset = int(conflicts.argmax())
        byte_range = slice(offset * tensor.dtype.size_bytes, (offset + 1) * tensor.dtype.size_bytes)
        path = next(p for p, v in zip(paths, values, strict=True) if is_not_finite(v[byte_range], tensor.dtype)[0])
        raise InvalidData(
            f"{path} has NaN or infinity in tensor {tensor.name[:200]!r} at element {tile.start + offset}, and the "
            f"inputs differ there. Run `spikemesh inspect {path}` to count such values. Exclude the tensor "
            "(--exclude), take it from one input (--take), or propagate the values (--allow-non-finite)."
        )

    def _require_in_range(self, tensor: MergedTensor, tile: Tile, counts: CombineStats) -> None:
        if counts.first_overflow >= 0 and max(*counts.first_nonfinite, counts.first_nonfinite_base) < 0:
            self._raise_overflow(tensor, tile.start + counts.first_overflow)

    def _raise_overflow(self, tensor: MergedTensor, element_index: int) -> None:
        raise CheckpointError(
            f"the result overflows {tensor.result.dtype.name} in tensor {tensor.name[:200]!r} at element "
            f"{element_index}. Choose a wider dtype, such as --dtype f32."
        )

    def _merge_integers(self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes]) -> Bytes:
        """Merge integer or boolean tiles. If the inputs differ, `tensor.integers` decides what happens."""
        inputs, indices = self._inputs.inputs, [index for index, _ in tensor.sources]
        if tensor.dtype.kind == "bool":
            for index, data in zip(indices, values, strict=True):
                if (data > 1).any():
                    path = inputs[index].path
                    raise InvalidData(f"{path} has values other than 0 and 1 in the BOOL tensor {tensor.name[:200]!r}.")
        if all(np.array_equal(values[0], other) for other in values[1:]):
            return values[0]
        if tensor.integers in ("refuse", "quantized"):
            self._raise_integer_conflict(tensor, tile, values)
        maximum, num_differing = compute_maximum(values, tensor.dtype)
        self._count_per_tensor(self.stats.integer_conflicts, tensor, num_differing)
        return values[indices.index(tensor.integers)] if isinstance(tensor.integers, int) else maximum

    def _raise_integer_conflict(self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes]) -> None:
        inputs, indices = self._inputs.inputs, [index for index, _ in tensor.sources]
        position = next(i for i, other in enumerate(values) if not np.array_equal(values[0], other))
        offset = int(np.flatnonzero(values[0] != values[position])[0]) // tensor.dtype.size_bytes
        advice = (
            "It holds quantized weights, which cannot be averaged. Merge the unquantized models and quantize the result"
            if tensor.integers == "quantized"
            else "Integers cannot be averaged. Choose a policy (--integers max or first), take the tensor from one "
            "input (--take), or exclude it (--exclude)"
        )
        raise CheckpointError(
            f"the {tensor.dtype.name} tensor {tensor.name[:200]!r} differs between {inputs[indices[0]].path} and "
            f"{inputs[indices[position]].path}, first at element {tile.start + offset}. {advice}."
        )


def _list_input_tensors(tensor: MergedTensor) -> Sequence[Tensor]:
    extras = (tensor.base, tensor.mask)
    return [*(source for _, source in tensor.sources), *(source for source in extras if source is not None)]


def _make_hash(checkpoint: Checkpoint | None) -> TreeHash | None:
    return None if checkpoint is None else TreeHash(checkpoint.tensors)
