"""The merge engine: read each input tensor once, hash it, combine it with the others, and send the result to a sink.

A *sink* receives the output bytes. `merge` passes one that writes them, and `verify` one that compares them with a
file. The work is split into tiles. Each thread holds one tile per input, so memory use does not depend on the size of
the model. Only a tensor that is pruned is held whole.

Besides its inputs, a merge can read a base model and a mask file. The default merge method skips an input's value if
the value is zero. With a base, it instead skips values that equal the base's value. The mask marks the elements at
which no value is skipped.

The engine also computes the content hash of each file. The output's metadata names the files by these hashes, so that
the merge can be repeated.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from functools import cached_property, partial

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.elements import (
    compute_maximum,
    is_not_finite,
    make_weights_positive,
    merge_non_finite,
    to_byte_mask,
    upcast,
)
from spikemesh.checkpoint.io.hashing import CHECKSUM, CHUNK_BYTES, TreeHash
from spikemesh.checkpoint.io.source import Tensor, TensorView
from spikemesh.checkpoint.io.tiles import Buffers, Bytes, Tile, iter_tiles, parallel_for_each
from spikemesh.checkpoint.plan.prepare import PreparedMerge
from spikemesh.checkpoint.plan.sources import BASE_INDEX, MASK_INDEX
from spikemesh.checkpoint.plan.tensors import IntegerRule, MergedTensor
from spikemesh.checkpoint.pruning import find_smallest, iter_pruned_groups
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels import Method, combine, scan
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.progress import Progress
from spikemesh.utils.units import quote_path

Sink = Callable[[str, int, Bytes], None]
"""`sink(name, start, data)` receives the bytes of tensor `name` from byte offset `start`.

Threads call it concurrently and in any order. `data` is valid only during the call.
"""

OUTPUT_SLOT = -3
"""The key of a thread's output buffer. Read buffers use the file's index: -1 for the base, -2 for the mask."""


def _iter_output_tiles(tensor: MergedTensor) -> Iterator[Tile]:
    return iter_tiles(tensor.result.num_elements, CHUNK_BYTES // tensor.smallest_element_bytes)


class Engine:
    """Runs one merge.

    Args:
        get_page_offset: Given the `name` and `start` of a call of the sink, returns how many bytes after a memory page
            boundary `data` should begin. A sink that writes a file needs this alignment for direct I/O.

    Attributes:
        checksum: The checksum of the output. Like the counters, it is complete after `run`.
        nonzero: Per floating-point tensor, the number of nonzero elements.
        underflows: Per tensor, the number of values that rounded to zero in the output dtype.
        non_finite: Per tensor, the number of NaN and infinite values in the output.
        integer_conflicts: Per integer or boolean tensor, the number of elements that differed between the inputs.
    """

    def __init__(
        self,
        prepared: PreparedMerge,
        sink: Sink,
        progress: Progress,
        get_page_offset: Callable[[str, int], int] = lambda name, start: 0,
    ) -> None:
        self._prepared = prepared
        self._sink = sink
        self._progress = progress
        self._get_page_offset = get_page_offset
        self._lock = threading.Lock()
        self._hashes = {index: TreeHash(file.tensors) for index, file in prepared.files.items()}
        self.checksum = TreeHash({output.name: output for output in prepared.outputs}, CHECKSUM)
        self.nonzero: Counter[str] = Counter()
        self.underflows: Counter[str] = Counter()
        self.non_finite: Counter[str] = Counter()
        self.integer_conflicts: Counter[str] = Counter()
        self._has_negative_input: set[str] = set()
        self._has_negative_output: set[str] = set()

    @property
    def turned_negative(self) -> list[str]:
        """The tensors that have a negative value only in the output. Any of them may be a variance."""
        return sorted(self._has_negative_output - self._has_negative_input)

    @cached_property
    def content_hashes(self) -> dict[int, str]:
        """The content hash of each of `PreparedMerge.files`. Use this only after all tensors have been read."""
        return {index: hasher.hexdigest() for index, hasher in self._hashes.items()}

    def run(self, label: str, num_threads: int | None) -> None:
        """Merge all tensors, and show the progress under `label`. Call this only once.

        Raises:
            InvalidData: If a file has changed since the merge was prepared. An error in any thread is re-raised too.
        """
        prepared = self._prepared
        # A view, such as a dequantized tensor, is read in addition to its stored tensor, and can be far larger.
        views = [t for tensor in prepared.plan.tensors for t in tensor.operands if isinstance(t, TensorView)]
        self._progress.begin(label, prepared.input_bytes + sum(view.size_bytes for view in views))
        density = prepared.settings.max_density
        groups = [] if density is None else list(iter_pruned_groups(prepared.plan))
        tasks = self._iter_tasks(skipped={tensor.name for group in groups for tensor in group})
        parallel_for_each(tasks, lambda task, buffers: task(buffers), num_threads=num_threads)
        for group in groups:
            self._merge_and_prune(group, density or 1, num_threads)

        expected = {index: source.content_hash for index, source in enumerate(prepared.sources)}
        expected |= {BASE_INDEX: prepared.settings.base, MASK_INDEX: prepared.settings.mask}
        for index, actual in self.content_hashes.items():
            if expected[index] not in (None, actual):  # None means that the file was not hashed before.
                raise InvalidData(
                    f"{prepared.files[index].path} has changed: expected content hash {expected[index]}, but read "
                    f"{actual}. Try again."
                )
        if len({self.content_hashes[index] for index in range(len(prepared.sources))}) < len(prepared.sources):
            raise InvalidData("two inputs changed and became identical while they were being read. Try again.")

    def _iter_tasks(self, skipped: Container[str]) -> Iterator[Callable[[Buffers], object]]:
        """Yield one task per tile, except for the output tensors `skipped`.

        Integer tensors go first, so that the merge fails early if the inputs have conflicting integers. These tensors
        are usually small.
        """
        for tensor in sorted(self._prepared.plan.tensors, key=lambda tensor: tensor.dtype.kind == "float"):
            if tensor.name not in skipped:
                for tile in _iter_output_tiles(tensor):
                    yield partial(self._merge_tile, self._emit, tensor, tile)
        used = {id(source) for tensor in self._prepared.plan.tensors for source in tensor.operands}
        for index, file in self._prepared.files.items():
            for unused in file.tensors.values():
                if id(unused) not in used:  # It is read only because it is part of the content hash.
                    for tile in iter_tiles(unused.num_elements, CHUNK_BYTES // unused.dtype.size_bytes):
                        yield partial(self._read, index, unused, tile)

    def _read(self, index: int, tensor: Tensor, tile: Tile, buffers: Buffers) -> Bytes:
        """Read one tile of a tensor of the file at `index`, and add it to that file's content hash."""
        start = tile.start * tensor.dtype.size_bytes
        data = buffers(index, tile.count * tensor.dtype.size_bytes)
        tensor.read(start, data.data)
        # A `TensorView` transforms the data as it is read, but the hash must cover the original bytes in the file.
        # `_iter_tasks` counts the original as unused, so it is read and hashed separately.
        if not isinstance(tensor, TensorView):
            self._hashes[index].add(tensor.name, start, data)
        self._progress.advance(len(data))
        return data

    def _merge_and_prune(self, group: Sequence[MergedTensor], density: float, num_threads: int | None) -> None:
        """Merge a weight and its pruning mask, if it has one. Set both to zero where the weight is small."""
        weight = group[0].result
        require_memory(4 * weight.size_bytes + 2 * weight.num_elements, f"pruning {weight.name[:200]!r}")
        merged = {tensor.name: np.empty(tensor.result.size_bytes, np.uint8) for tensor in group}

        def store(name: str, start: int, data: Bytes) -> None:
            merged[name][start : start + len(data)] = data

        for tensor in group:
            merge_tile = partial(self._merge_tile, store, tensor)
            parallel_for_each(_iter_output_tiles(tensor), merge_tile, num_threads=num_threads)
        is_dropped = find_smallest(merged[weight.name], weight.dtype, density)
        for tensor in group:
            data = merged[tensor.name]
            data.view(f"u{tensor.result.dtype.size_bytes}")[is_dropped] = 0
            if tensor.dtype.kind == "float":
                self.nonzero[tensor.name] = scan(data, tensor.result.dtype).nonzero
            for start in range(0, len(data), CHUNK_BYTES):
                self._emit(tensor.name, start, data[start : start + CHUNK_BYTES])

    def _emit(self, name: str, start: int, data: Bytes) -> None:
        self.checksum.add(name, start, data)
        self._sink(name, start, data)

    def _merge_tile(self, sink: Sink, tensor: MergedTensor, tile: Tile, buffers: Buffers) -> None:
        values = [self._read(index, source, tile, buffers) for index, source in tensor.sources]
        element_bytes = tensor.result.dtype.size_bytes
        start = tile.start * element_bytes
        out = buffers(OUTPUT_SLOT, tile.count * element_bytes, page_offset=self._get_page_offset(tensor.name, start))
        if tensor.copied:
            self._copy(tensor, tile, values[0], out)
        elif tensor.dtype.kind == "float":
            self._merge_floats(tensor, tile, values, out, buffers)
        else:
            out[:] = self._merge_integers(tensor, tile, values)
        sink(tensor.name, start, out)

    def _copy(self, tensor: MergedTensor, tile: Tile, data: Bytes, out: Bytes) -> None:
        """Copy a tile, including NaN and infinity, and cast it to the output dtype if necessary."""
        dtype = tensor.dtype
        out_dtype = tensor.result.dtype
        if dtype == out_dtype:
            out[:] = data
        else:
            # The mean of one input is a cast. Each `first_` field is an index in the tile, or negative for none.
            counts = combine(Method.MEAN, [data], dtype=dtype, out=out, out_dtype=out_dtype, weights=[1])
            if counts.first_overflow >= 0 and counts.first_nonfinite[0] < 0:
                self._raise_overflow(tensor, tile.start + counts.first_overflow)
            self._count(self.underflows, tensor, counts.underflowed)
            merge_non_finite([data], dtype, out, out_dtype, propagate=False)
        if dtype.kind == "float":
            scanned = scan(out, out_dtype)
            self._count(self.nonzero, tensor, scanned.nonzero)
            self._count(self.non_finite, tensor, scanned.non_finite)

    def _merge_floats(
        self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes], out: Bytes, buffers: Buffers
    ) -> None:
        """Run the merge kernel on one tile. `values` holds that tile of each source."""
        base = mask = None
        if tensor.base is not None:
            base = upcast(self._read(BASE_INDEX, tensor.base, tile, buffers), tensor.base.dtype, tensor.dtype)
        if tensor.mask is not None:
            mask = to_byte_mask(self._read(MASK_INDEX, tensor.mask, tile, buffers), tensor.mask.dtype)
        dtypes = [source.dtype for _, source in tensor.sources]
        values = [upcast(data, dtype, tensor.dtype) for data, dtype in zip(values, dtypes, strict=True)]
        operands = values if base is None else [*values, base]

        weights = tensor.weights
        # The method "sum" allows negative weights, but the kernel does not.
        if min(weights) <= 0:
            values, weights = make_weights_positive(values, weights, tensor.divisor, base, tensor.dtype)
            base = None  # It has become one of the values.
        counts = combine(
            tensor.method,
            values,
            dtype=tensor.dtype,
            out=out,
            out_dtype=tensor.result.dtype,
            weights=weights,
            divisor=tensor.divisor,
            base=base,
            mask=mask,
        )
        if max(*counts.first_nonfinite, counts.first_nonfinite_base) >= 0:
            self._handle_non_finite(tensor, tile, operands, out)
        elif counts.first_overflow >= 0:
            self._raise_overflow(tensor, tile.start + counts.first_overflow)
        self._count(self.nonzero, tensor, counts.nonzero)
        self._count(self.underflows, tensor, counts.underflowed)
        if tensor.method == Method.SUM:  # The results of all other methods lie between their operands.
            self._record_signs(tensor, operands, out)

    def _record_signs(self, tensor: MergedTensor, operands: Sequence[Bytes], out: Bytes) -> None:
        """Note whether a tile has negative values. For ordinary weights, the first tile settles the question."""
        if tensor.name in self._has_negative_input:
            return
        if any(scan(values, tensor.dtype).smallest < 0 for values in operands):
            with self._lock:
                self._has_negative_input.add(tensor.name)
        elif scan(out, tensor.result.dtype).smallest < 0:
            with self._lock:
                self._has_negative_output.add(tensor.name)

    def _handle_non_finite(self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes], out: Bytes) -> None:
        """Fill in the elements of `out` for which some input is NaN or infinite.

        If all inputs have the same value at such an element, that value is kept. If the inputs differ, this method
        raises `InvalidData` or, with `allow_non_finite`, writes NaN or infinity.
        """
        out_dtype = tensor.result.dtype
        allowed = self._prepared.settings.allow_non_finite
        overflowed = is_not_finite(out, out_dtype)
        if overflowed.any():
            self._raise_overflow(tensor, tile.start + int(overflowed.argmax()))
        conflicts = merge_non_finite(values, tensor.dtype, out, out_dtype, propagate=allowed)
        if conflicts.any():
            self._raise_not_finite(tensor, tile, values, conflicts)
        count = int(np.count_nonzero(is_not_finite(out, out_dtype)))
        self._count(self.nonzero, tensor, count)
        self._count(self.non_finite, tensor, count)

    def _count(self, counter: Counter[str], tensor: MergedTensor, count: int) -> None:
        if count:
            with self._lock:
                counter[tensor.name] += count

    def _raise_not_finite(
        self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes], conflicts: npt.NDArray[np.bool_]
    ) -> None:
        paths = [self._prepared.files[index].path for index in tensor.operand_indices]
        offset = int(conflicts.argmax())
        byte_range = slice(offset * tensor.dtype.size_bytes, (offset + 1) * tensor.dtype.size_bytes)
        path = next(p for p, v in zip(paths, values, strict=True) if is_not_finite(v[byte_range], tensor.dtype)[0])
        raise InvalidData(
            f"{path} has NaN or infinity in tensor {tensor.name[:200]!r} at element {tile.start + offset}, and the "
            "inputs differ there.",
            hint=f"Count such values with `spikemesh inspect {quote_path(path)}`, exclude the tensor (--exclude), "
            "take it from one input (--take), or propagate the values (--allow-non-finite).",
        )

    def _raise_overflow(self, tensor: MergedTensor, element_index: int) -> None:
        raise CheckpointError(
            f"the result overflows {tensor.result.dtype.name} in tensor {tensor.name[:200]!r} at element "
            f"{element_index}.",
            hint="Choose a wider dtype (--dtype f32).",
        )

    def _merge_integers(self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes]) -> Bytes:
        """Merge integer or boolean tiles. If the inputs differ, `tensor.integer_rule` decides what happens."""
        indices = tensor.operand_indices
        if tensor.dtype.kind == "bool":
            for index, data in zip(indices, values, strict=True):
                if (data > 1).any():
                    path = self._prepared.files[index].path
                    raise InvalidData(f"{path} has values other than 0 and 1 in the BOOL tensor {tensor.name[:200]!r}.")
        if all(np.array_equal(values[0], other) for other in values[1:]):
            return values[0]
        if tensor.integer_rule in (IntegerRule.REFUSE, IntegerRule.REFUSE_QUANTIZED):
            self._raise_integer_conflict(tensor, tile, values)
        maximum, num_differing = compute_maximum(values, tensor.dtype)
        self._count(self.integer_conflicts, tensor, num_differing)
        return maximum if tensor.picked_source is None else values[indices.index(tensor.picked_source)]

    def _raise_integer_conflict(self, tensor: MergedTensor, tile: Tile, values: Sequence[Bytes]) -> None:
        paths = [self._prepared.files[index].path for index in tensor.operand_indices]
        position = next(i for i, other in enumerate(values) if not np.array_equal(values[0], other))
        offset = int(np.flatnonzero(values[0] != values[position])[0]) // tensor.dtype.size_bytes
        problem = (
            f"the {tensor.dtype.name} tensor {tensor.name[:200]!r} differs between {paths[0]} and "
            f"{paths[position]}, first at element {tile.start + offset}."
        )
        if tensor.integer_rule is IntegerRule.REFUSE_QUANTIZED:
            raise CheckpointError(
                f"{problem} It holds quantized weights, which cannot be averaged.",
                hint="Merge the unquantized models and quantize the result.",
            )
        raise CheckpointError(
            f"{problem} Integers cannot be averaged.",
            hint="Keep the maximum (--integers max), keep one input's values (--integers first), take the tensor "
            "from an input of your choice (--take), or exclude it (--exclude).",
        )
