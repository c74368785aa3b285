"""The residual file, which lets `unmerge` work without the base model or the other adapters.

To restore the base, all adapters are subtracted from the merged model exactly, the result is rounded, and the stored
corrections are applied. The file is a safetensors file next to the merged model, with these entries:

    codes/<tensor>      u8: one chunk of corrections per tile, concatenated (see the `corrections` module)
    sizes/<tensor>      i64: the length of each chunk in bytes
    adapter/<n>/<name>  the tensors of the n-th adapter in the recipe
    metadata            the merge's checksum and recipe, the base's metadata and dtypes, and the adapters' configs
"""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO

import msgspec
import numpy as np

from spikemesh.checkpoint.file_index import FileIndex
from spikemesh.checkpoint.io.destination import check_destination, is_single_file
from spikemesh.checkpoint.io.filenames import SUFFIX
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, Tensor, TensorInfo
from spikemesh.checkpoint.io.tiles import Buffers, Bytes, Tile
from spikemesh.checkpoint.io.writer import CheckpointWriter
from spikemesh.checkpoint.lora.adapter import Adapter, build_adapter
from spikemesh.checkpoint.lora.config import parse_config
from spikemesh.checkpoint.lora.corrections import apply_corrections, encode_corrections
from spikemesh.checkpoint.lora.engine import TILE_ELEMENTS, cast_elements
from spikemesh.checkpoint.lora.factors import LazyFactors, WeightedAdapters
from spikemesh.checkpoint.lora.plan import OutputTensor
from spikemesh.checkpoint.lora.recipe import read_adapter_recipe
from spikemesh.checkpoint.recipe import CHECKSUM_KEY
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.files.os_errors import os_errors
from spikemesh.kernels import ALL_DTYPES, add_products

RESIDUAL_KEY = "spikemesh.residual"
FORMAT = 1
COPY_BYTES = 1 << 20
MAX_CHUNK_BYTES = 10 * TILE_ELEMENTS
"""An upper bound for a valid chunk, which needs a bitmap plus at most eight bytes per element."""


def get_residual_path(out: Path) -> Path:
    """Return the path of the residual file that belongs to the merge output `out`."""
    return out.with_name(f"{out.name.removesuffix('.safetensors')}.residual.safetensors")


class _Header(msgspec.Struct):
    format: int
    checksum: str
    recipe: str
    base: dict[str, str]
    types: dict[str, str]
    configs: list[str]
    new: list[str]


@dataclass
class ResidualWriter:
    """Collects chunks from any thread and in any order. It spools them to a temporary file until all are known."""

    folder: Path
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        with os_errors("writing", self.folder):
            spool = tempfile.TemporaryFile(dir=self.folder)  # noqa: SIM115
        self._spool: IO[bytes] = spool
        self._spans: dict[str, dict[int, tuple[int, int]]] = {}
        self._end = 0

    def add(self, tensor: OutputTensor, tile: Tile, base: Bytes, predicted: Bytes) -> None:
        chunk = encode_corrections(base, predicted, tensor.base.element)
        with self._lock, os_errors("writing", self.folder):
            self._spans.setdefault(tensor.name, {})[tile.start] = (self._end, len(chunk))
            self._spool.write(chunk)
            self._end += len(chunk)

    def finish(
        self,
        path: Path,
        adapters: Sequence[Adapter],
        *,
        checksum: str,
        recipe: str,
        base: Checkpoint,
        dtype: str,
        new: Sequence[str],
        force: bool,
    ) -> int:
        """Write the residual file and return its size in bytes. `adapters` must be in recipe order."""
        header = _Header(
            format=FORMAT,
            checksum=checksum,
            recipe=recipe,
            base=dict(base.metadata),
            types={name: t.element.name for name, t in base.tensors.items() if dtype != "keep"},
            configs=[adapter.config_text.decode() for adapter in adapters],
            new=[*new],
        )
        metadata = {RESIDUAL_KEY: msgspec.json.encode(header).decode()}
        writer = CheckpointWriter(path, self._list_tensors(adapters), metadata, force=force)
        try:
            self._write(writer, adapters)
            writer.finish(metadata)
        finally:
            writer.discard()
        with os_errors("reading", path):
            return path.stat().st_size

    def _list_tensors(self, adapters: Sequence[Adapter]) -> list[TensorInfo]:
        names = sorted(self._spans)
        sizes = [(f"sizes/{name}", ALL_DTYPES["I64"], (len(self._spans[name]),)) for name in names]
        total = {name: sum(size for _, size in self._spans[name].values()) for name in names}
        codes = [(f"codes/{name}", ALL_DTYPES["U8"], (total[name],)) for name in names]
        factors = [
            (f"adapter/{index}/{tensor.name}", tensor.element, tensor.shape)
            for index, adapter in enumerate(adapters)
            for tensor in adapter.checkpoint.tensors.values()
        ]
        table = [TensorInfo(name=name, element=e, shape=shape) for name, e, shape in (*sizes, *factors, *codes)]
        return sorted(table, key=lambda tensor: -tensor.element.size_bytes)

    def _write(self, writer: CheckpointWriter, adapters: Sequence[Adapter]) -> None:
        for name, spans in self._spans.items():
            in_order = [spans[start] for start in sorted(spans)]
            sizes = np.array([size for _, size in in_order], "<i8")
            writer.write(f"sizes/{name}", 0, sizes.view(np.uint8))
            done = 0
            for offset, size in in_order:
                self._spool.seek(offset)
                writer.write(f"codes/{name}", done, np.frombuffer(self._spool.read(size), np.uint8))
                done += size
        buffer = np.empty(COPY_BYTES, np.uint8)
        for index, adapter in enumerate(adapters):
            for tensor in adapter.checkpoint.tensors.values():
                for start in range(0, tensor.size_bytes, COPY_BYTES):
                    part = buffer[: min(COPY_BYTES, tensor.size_bytes - start)]
                    tensor.read(start, part.data)
                    writer.write(f"adapter/{index}/{tensor.name}", start, part)

    def close(self) -> None:
        self._spool.close()


@dataclass(frozen=True, kw_only=True)
class Residual:
    """An opened residual file."""

    checkpoint: Checkpoint
    checksum: str
    """The checksum of the merged model that this file belongs to."""
    recipe: str
    base_metadata: Mapping[str, str]
    types: Mapping[str, str]
    """The dtype of each base tensor. Empty if the merge kept the dtypes."""
    new_names: Sequence[str]
    """Tensors of the merged model that the base does not have."""
    adapters: Sequence[Adapter]
    """All merged adapters, in recipe order."""


def open_residual(path: Path, stack: ExitStack) -> Residual:
    """Open a residual file until `stack` exits. Raise `InvalidData` if it is not a valid one."""
    checkpoint = open_checkpoint(path)
    stack.callback(checkpoint.close)
    try:
        header = msgspec.json.decode(checkpoint.metadata.get(RESIDUAL_KEY, ""), type=_Header)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidData(f"{path} is not a valid residual file ({error!s:.200}).") from error
    if header.format != FORMAT:
        raise InvalidData(f"{path} has residual format {header.format}, but this version reads only format {FORMAT}.")
    adapters = [_extract_adapter(checkpoint, index, text.encode()) for index, text in enumerate(header.configs)]
    return Residual(
        checkpoint=checkpoint,
        checksum=header.checksum,
        recipe=header.recipe,
        base_metadata=header.base,
        types=header.types,
        new_names=header.new,
        adapters=adapters,
    )


def find_residual(merged: Checkpoint, stack: ExitStack) -> Residual | None:
    """Open the residual file next to `merged`. Return None if it is missing or left over from another merge."""
    path = get_residual_path(merged.path if merged.path.name not in ("", "..") else merged.path.resolve())
    residual = open_residual(path, stack) if path.is_file() else None
    return residual if residual is not None and residual.checksum == merged.metadata.get(CHECKSUM_KEY) else None


def require_base_recoverable(merged: Checkpoint, out: Path, file_index: FileIndex) -> None:
    """Refuse to overwrite `merged` if it and its residual file are the only way to recover the base."""
    recipe = read_adapter_recipe(merged.metadata, path=merged.path)
    is_replaced = any(file.path.resolve().is_relative_to(out.resolve()) for file in merged.files)
    if recipe is None or not is_replaced or file_index.find(recipe.base) is not None:
        return
    with ExitStack() as stack:
        if (residual := find_residual(merged, stack) or find_residual(replace(merged, path=out), stack)) is not None:
            raise CheckpointError(
                f"overwriting {out} would make the base unrecoverable, because {residual.checkpoint.path} works only "
                "with the current version. Choose another output name, or delete that file if you do not need the base."
            )


def check_residual_destination(out: Path, *, force: bool) -> None:
    """Check that the residual file for `out` may be written.

    The folder `m` and the file `m.safetensors` map to the same residual path, so one must not overwrite the other's.
    """
    path = get_residual_path(out)
    check_destination(path, force=force)
    sibling = out.with_suffix("") if is_single_file(out) else out.with_name(out.name + SUFFIX)
    if path.exists() and sibling.exists():
        raise CheckpointError(f"{path} may be the residual file of {sibling}. Choose an output name other than {out}.")


def _extract_adapter(checkpoint: Checkpoint, index: int, text: bytes) -> Adapter:
    prefix = f"adapter/{index}/"
    tensors = {
        name.removeprefix(prefix): replace(tensor, name=name.removeprefix(prefix))
        for name, tensor in checkpoint.tensors.items()
        if name.startswith(prefix)
    }
    part = Checkpoint(path=checkpoint.path, tensors=tensors, files=checkpoint.files)
    return build_adapter(checkpoint.path, part, parse_config(text, checkpoint.path), text)


class RestoredBase:
    """A `BaseReader` that restores the base by subtracting the adapters and applying the stored corrections."""

    def __init__(
        self, merged: Checkpoint, residual: Residual, weighted: WeightedAdapters, tensors: Sequence[OutputTensor]
    ) -> None:
        """Set up the reader. `weighted` and `tensors` are the adapters and the plan of the original merge."""
        self._merged = merged
        self._residual = residual
        self._tensors = {tensor.name: tensor for tensor in tensors}
        self._weighted = weighted.negated
        self._lock = threading.Lock()
        self._current: LazyFactors | None = None
        self._ends: dict[str, list[int]] = {}

    @property
    def path(self) -> Path:
        return self._merged.path

    def read(self, tensor: OutputTensor, tile: Tile, buffers: Buffers) -> Bytes:
        original = self._tensors[tensor.name]
        width = original.result.element.size_bytes
        merged = buffers(-3, tile.count * width)
        self._merged.tensors[tensor.name].read(tile.start * width, merged.data)
        if original.is_copy:
            return merged
        if original.saved:
            predicted = cast_elements(merged, original.result.element, original.base.element)
        else:
            predicted = buffers(-4, tile.count * original.base.element.size_bytes)
            add_products(
                merged,
                self._get_factors(original).load(),
                dtype=original.result.element,
                start=tile.start,
                out=predicted,
                out_dtype=original.base.element,
            )
        return apply_corrections(predicted, self._read_chunk(tensor.name, tile), original.base.element)

    def _get_factors(self, tensor: OutputTensor) -> LazyFactors:
        """Share one tensor's factors between the threads, and release them when the next tensor starts."""
        with self._lock:
            if self._current is None or self._current.tensor is not tensor:
                self._current = LazyFactors(tensor, self._weighted)
            return self._current

    def _read_chunk(self, name: str, tile: Tile) -> bytes:
        codes = self._get_tensor(f"codes/{name}")
        with self._lock:
            if name not in self._ends:
                self._ends[name] = self._read_ends(name, codes.size_bytes)
            ends = self._ends[name]
        index = tile.start // TILE_ELEMENTS
        if index + 1 >= len(ends):
            raise InvalidData(f"{self._residual.checkpoint.path} is corrupt: a chunk of {name[:200]!r} is missing.")
        size = ends[index + 1] - ends[index]
        if size > MAX_CHUNK_BYTES:
            raise InvalidData(f"{self._residual.checkpoint.path} is corrupt: a chunk of {name[:200]!r} is too long.")
        chunk = bytearray(size)
        codes.read(ends[index], memoryview(chunk))
        return bytes(chunk)

    def _read_ends(self, name: str, num_bytes: int) -> list[int]:
        sizes = self._get_tensor(f"sizes/{name}")
        raw = np.empty(sizes.size_bytes, np.uint8)
        sizes.read(0, raw.data)
        values = raw.view("<i8").tolist() if sizes.element.name == "I64" else [-1]
        if min(values, default=0) < 0 or sum(values) != num_bytes:
            raise InvalidData(f"{self._residual.checkpoint.path} is corrupt: invalid chunk sizes for {name[:200]!r}.")
        return [0, *np.cumsum(values).tolist()]

    def _get_tensor(self, name: str) -> Tensor:
        tensor = self._residual.checkpoint.tensors.get(name)
        if tensor is None:
            raise CheckpointError(
                f"{self._residual.checkpoint.path} has no {name[:200]!r}, so it belongs to another merge."
            )
        return tensor
