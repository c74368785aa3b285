"""The merge engine: read each input tensor once, hash it, combine it with the others, and send the result to a sink.

A *sink* receives the output bytes, for example to write them to a file. Besides its inputs, a merge can read a base and
a *mask* file. The default merge method skips an input's value if the value is zero. With a base, it instead skips
values that equal the base's value. The mask marks the elements at which no value is skipped.

The engine also computes the content hash of each file that it reads, for the output's recipe.

Each thread holds one tile per input, so memory use does not depend on the size of the model.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.elements import (
    Terms,
    compute_maximum,
    is_not_finite,
    make_weights_positive,
    merge_non_finite,
    to_byte_mask,
    upcast,
)
from spikemesh.checkpoint.io.hashing import CHECKSUM, CHUNK_BYTES, TreeHash
from spikemesh.checkpoint.io.source import Checkpoint, Tensor, TensorView
from spikemesh.checkpoint.io.tiles import Buffers, Bytes, Tile, iter_tiles, parallel_for_each
from spikemesh.checkpoint.plan.sources import EngineInputs
from spikemesh.checkpoint.plan.tensors import BASE_INDEX, MergedTensor
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels import Method, combine, scan
from spikemesh.kernels.merge.combine import CombineStats
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.units import quote_path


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


class Sink(Protocol):
    """A receiver of output bytes. Threads call it concurrently and in any order."""

    def get_page_offset(self, name: str, start: int) -> int:
        """Return the memory alignment that the sink prefers for the `data` of `write(name, start, data)`.

        The result is the preferred number of bytes between a memory page boundary and the start of `data`. A sink that
        writes to a file can use direct I/O for data with this alignment, which avoids a copy. Other sinks return 0.
        """

    def write(self, name: str, start: int, data: Bytes) -> None:
        """Receive the bytes of tensor `name` from byte offset `start`. `data` is valid only during the call."""


class Engine:
    """Runs one merge. After `run`, the statistics, the input hashes and the output checksum are complete."""

    def __init__(self, engine_inputs: EngineInputs, sink: Sink, progress: Progress = SILENT) -> None:
        self._inputs = engine_inputs
        self._sink = sink
        self._progress = progress
        self._lock = threading.Lock()
        self.stats = MergeStats()
        self.input_hashes = [TreeHash(checkpoint.tensors) for checkpoint in engine_inputs.inputs]
        self.base_hash = _make_hash(engine_inputs.base)
        self.mask_hash = _make_hash(engine_inputs.mask)
        self.checksum = TreeHash({tensor.name: tensor.result for tensor in engine_inputs.tensors}, CHECKSUM)

    def run(self, num_threads: int | None = None) -> None:
        """Merge all tensors. Call this only once. An error in any thread is re-raised in the calling thread."""
        parallel_for_each(self._iter_tasks(), lambda task, buffers: task(buffers), num_threads=num_threads)

    def _iter_tasks(self) -> Iterator[Callable[[Buffers], None]]:
        """Yield one task per tile.

        Integer tensors go first, so that the merge fails early if the inputs have conflicting integers. These tensors
        are usually small.
        """
        for tensor in sorted(self._inputs.tensors, key=lambda tensor: tensor.dtype.kind == "float"):
            for tile in iter_tiles(tensor.result.num_elements, CHUNK_BYTES // tensor.smallest_element_bytes):
                yield partial(self._merge_tile, tensor, tile)
        used = {id(source) for tensor in self._inputs.tensors for source in tensor.operands}
        for checkpoint, hasher in self._iter_hashes():
            for unused in checkpoint.tensors.values():  # unused tensors are still part of the content hash
                for tile in () if id(unused) in used else iter_tiles(unused.size_bytes, CHUNK_BYTES):
                    yield partial(self._hash_only, unused, tile, hasher)

    def _iter_hashes(self) -> Iterator[tuple[Checkpoint, TreeHash]]:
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
        dtype = tensor.dtype
        out_dtype = tensor.result.dtype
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
        self._run_kernel(tensor, tile, values, base, mask, out)

    def _run_kernel(
        self, tensor: MergedTensor, tile: Tile, values: list[Bytes], base: Bytes | None, mask: Bytes | None, out: Bytes
    ) -> None:
        operands = [*values, *([base] if base is not None else [])]
        terms = Terms(values, tensor.weights, base)
        if min(tensor.weights) <= 0:
            terms = make_weights_positive(values, tensor.weights, tensor.divisor, base, tensor.dtype)
        counts = combine(
            tensor.method,
            terms.values,
            dtype=tensor.dtype,
            out=out,
            out_dtype=tensor.result.dtype,
            weights=terms.weights,
            divisor=tensor.divisor,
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
        out_dtype = tensor.result.dtype
        allowed = self._inputs.allow_non_finite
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
            "inputs differ there.",
            hint=f"Count such values with `spikemesh inspect {quote_path(path)}`, exclude the tensor (--exclude), "
            "take it from one input (--take), or propagate the values (--allow-non-finite).",
        )

    def _require_in_range(self, tensor: MergedTensor, tile: Tile, counts: CombineStats) -> None:
        if counts.first_overflow >= 0 and max(*counts.first_nonfinite, counts.first_nonfinite_base) < 0:
            self._raise_overflow(tensor, tile.start + counts.first_overflow)

    def _raise_overflow(self, tensor: MergedTensor, element_index: int) -> None:
        raise CheckpointError(
            f"the result overflows {tensor.result.dtype.name} in tensor {tensor.name[:200]!r} at element "
            f"{element_index}.",
            hint="Choose a wider dtype (--dtype f32).",
        )

    def _merge_integers(self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes]) -> Bytes:
        """Merge integer or boolean tiles. If the inputs differ, `tensor.integers` decides what happens."""
        inputs = self._inputs.inputs
        indices = [index for index, _ in tensor.sources]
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
        inputs = self._inputs.inputs
        indices = [index for index, _ in tensor.sources]
        position = next(i for i, other in enumerate(values) if not np.array_equal(values[0], other))
        offset = int(np.flatnonzero(values[0] != values[position])[0]) // tensor.dtype.size_bytes
        problem = (
            f"the {tensor.dtype.name} tensor {tensor.name[:200]!r} differs between {inputs[indices[0]].path} and "
            f"{inputs[indices[position]].path}, first at element {tile.start + offset}."
        )
        if tensor.integers == "quantized":
            raise CheckpointError(
                f"{problem} It holds quantized weights, which cannot be averaged.",
                hint="Merge the unquantized models and quantize the result.",
            )
        raise CheckpointError(
            f"{problem} Integers cannot be averaged.",
            hint="Keep the maximum (--integers max), keep one input's values (--integers first), take the tensor "
            "from an input of your choice (--take), or exclude it (--exclude).",
        )


def _make_hash(checkpoint: Checkpoint | None) -> TreeHash | None:
    return None if checkpoint is None else TreeHash(checkpoint.tensors)
