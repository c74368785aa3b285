"""Write and read the residual file, which lets `unmerge` remove LoRA adapters without the original base model.

Subtracting the adapters from a merged model gives only an estimate of the base, because the merge rounded its result.
The residual file stores the *corrections* that turn this estimate into the exact base. It also stores a copy of every
adapter. The merged model's metadata has a *recipe* that lists the adapters, and the copies are stored in that order.

Tensors are processed in *tiles*, which are contiguous ranges of elements. The encoded corrections for one tile are a
*chunk* (see the `corrections` module). The residual file is a safetensors file next to the merged model, with these
entries:

    codes/<tensor>      u8: the chunks of all tiles of the tensor, concatenated
    sizes/<tensor>      i64: the length of each chunk in bytes
    adapter/<n>/<name>  the tensors of the n-th adapter
    metadata            the merge's checksum and recipe, the base's metadata and dtypes, and the adapters' configs
"""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO

import msgspec
import numpy as np

from spikemesh.checkpoint.file_index import FileIndex
from spikemesh.checkpoint.io.destination import check_destination, is_single_file, would_replace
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
from spikemesh.checkpoint.lora.recipe import AdapterRecipe, read_adapter_recipe
from spikemesh.checkpoint.recipe import CHECKSUM_KEY
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.files.os_errors import os_errors
from spikemesh.kernels import ALL_DTYPES, add_products

RESIDUAL_KEY = "spikemesh.residual"
FORMAT = 1
COPY_BYTES = 1 << 20
MAX_CHUNK_BYTES = 10 * TILE_ELEMENTS
"""A size that no valid chunk exceeds. A chunk needs at most one bit plus eight bytes per element."""


def get_residual_path(out: Path) -> Path:
    """Return the path of the residual file that belongs to the merge output `out`."""
    return out.with_name(f"{out.name.removesuffix('.safetensors')}.residual.safetensors")


class ResidualHeader(msgspec.Struct):
    """The metadata of a residual file."""

    format: int
    checksum: str
    """The checksum of the merged model that this file belongs to."""
    recipe: str
    base: dict[str, str]
    """The metadata of the base."""
    types: dict[str, str]
    """The dtype of each base tensor. Empty if the merged model has the same dtypes as the base."""
    configs: list[str]
    new: list[str]
    """Tensors of the merged model that the base does not have."""


def build_residual_header(
    base: Checkpoint, adapters: Sequence[Adapter], recipe: AdapterRecipe, checksum: str, new_names: list[str]
) -> ResidualHeader:
    """Build the residual file's header for the merged model with the given checksum."""
    types = {name: tensor.dtype.name for name, tensor in base.tensors.items() if recipe.dtype != "keep"}
    configs = [adapter.config_text.decode() for adapter in adapters]
    return ResidualHeader(FORMAT, checksum, recipe.to_metadata(), dict(base.metadata), types, configs, new_names)


@dataclass
class ResidualWriter:
    """Collects chunks from any thread and in any order, and then writes the residual file.

    The residual file cannot be laid out until the sizes of all chunks are known. The chunks are therefore kept in a
    temporary file in `folder` until `finish` is called.
    """

    folder: Path
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        with os_errors("writing", self.folder):
            spool = tempfile.TemporaryFile(dir=self.folder)  # noqa: SIM115
        self._spool: IO[bytes] = spool
        self._spans: dict[str, dict[int, tuple[int, int]]] = {}
        self._end = 0

    def add(self, tensor: OutputTensor, tile: Tile, base: Bytes, predicted: Bytes) -> None:
        """Store the corrections that turn `predicted`, the estimate of one tile, into the true tile `base`."""
        chunk = encode_corrections(base, predicted, tensor.base.dtype)
        with self._lock, os_errors("writing", self.folder):
            self._spans.setdefault(tensor.name, {})[tile.start] = (self._end, len(chunk))
            self._spool.write(chunk)
            self._end += len(chunk)

    def finish(self, path: Path, adapters: Sequence[Adapter], header: ResidualHeader, *, force: bool) -> int:
        """Write the residual file and return its size in bytes.

        Args:
            adapters: All merged adapters, in recipe order.
            force: Overwrite `path` if it exists.
        """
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
            (f"adapter/{index}/{tensor.name}", tensor.dtype, tensor.shape)
            for index, adapter in enumerate(adapters)
            for tensor in adapter.checkpoint.tensors.values()
        ]
        table = [TensorInfo(name=name, dtype=e, shape=shape) for name, e, shape in (*sizes, *factors, *codes)]
        return sorted(table, key=lambda tensor: -tensor.dtype.size_bytes)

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
    header: ResidualHeader
    adapters: Sequence[Adapter]
    """All merged adapters, in recipe order."""


def open_residual(path: Path, stack: ExitStack) -> Residual:
    """Open a residual file, and keep it open until `stack` exits. Raise `InvalidData` if the file is invalid."""
    checkpoint = open_checkpoint(path)
    stack.callback(checkpoint.close)
    try:
        header = msgspec.json.decode(checkpoint.metadata.get(RESIDUAL_KEY, ""), type=ResidualHeader)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidData(f"{path} is not a valid residual file ({error!s:.200}).") from error
    if header.format != FORMAT:
        raise InvalidData(f"{path} has residual format {header.format}, but this version reads only format {FORMAT}.")
    adapters = [_extract_adapter(checkpoint, index, text.encode()) for index, text in enumerate(header.configs)]
    return Residual(checkpoint=checkpoint, header=header, adapters=adapters)


def find_residual(merged: Checkpoint, stack: ExitStack) -> Residual | None:
    """Open the residual file next to `merged`. Return None if it is missing or left over from another merge."""
    path = get_residual_path(merged.path if merged.path.name not in ("", "..") else merged.path.resolve())
    residual = open_residual(path, stack) if path.is_file() else None
    return residual if residual is not None and residual.header.checksum == merged.metadata.get(CHECKSUM_KEY) else None


def require_base_recoverable(merged: Checkpoint, out: Path, file_index: FileIndex) -> None:
    """Refuse to overwrite `merged` with the output `out` if that would destroy the last way to recover the base.

    A residual file can restore the base only together with the merged model that it was written for. This function
    therefore raises `CheckpointError` if `out` would overwrite `merged`, `merged` has a residual file, and no copy of
    the base is known on this machine.
    """
    recipe = read_adapter_recipe(merged.metadata, path=merged.path)
    if recipe is None or not would_replace(out, merged) or file_index.find(recipe.base) is not None:
        return
    with ExitStack() as stack:
        if (residual := find_residual(merged, stack) or find_residual(replace(merged, path=out), stack)) is not None:
            raise CheckpointError(
                f"overwriting {out} would make the base unrecoverable, because {residual.checkpoint.path} works only "
                "with that model. Choose another output name, or delete the residual file if you do not need the base."
            )


def check_residual_destination(out: Path, *, force: bool) -> None:
    """Check that the residual file for `out` may be written.

    The outputs `m` (a folder) and `m.safetensors` both use the residual file `m.residual.safetensors`. Writing one of
    them must not overwrite a residual file that belongs to the other.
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
    """Reads tiles of the base, by subtracting the adapters from the merged model and applying the corrections."""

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
        self._offsets: dict[str, list[int]] = {}

    @property
    def path(self) -> Path:
        return self._merged.path

    def read(self, tensor: OutputTensor, tile: Tile, buffers: Buffers) -> Bytes:
        original = self._tensors[tensor.name]
        element_bytes = original.result.dtype.size_bytes
        merged = buffers(-3, tile.count * element_bytes)
        self._merged.tensors[tensor.name].read(tile.start * element_bytes, merged.data)
        if original.is_copy:
            return merged
        if original.fully_trained:
            predicted = cast_elements(merged, original.result.dtype, original.base.dtype)
        else:
            predicted = buffers(-4, tile.count * original.base.dtype.size_bytes)
            factors = self._get_factors(original).load()
            dtype, out_dtype = original.result.dtype, original.base.dtype
            add_products(merged, factors, dtype=dtype, start=tile.start, out=predicted, out_dtype=out_dtype)
        return apply_corrections(predicted, self._read_chunk(tensor.name, tile), original.base.dtype)

    def _get_factors(self, tensor: OutputTensor) -> LazyFactors:
        """Return the LoRA matrices of all adapters for one tensor.

        Only the most recent tensor's matrices are cached, so that threads share them but memory use stays bounded.
        """
        with self._lock:
            if self._current is None or self._current.tensor is not tensor:
                self._current = LazyFactors(tensor, self._weighted)
            return self._current

    def _read_chunk(self, name: str, tile: Tile) -> bytes:
        codes = self._get_tensor(f"codes/{name}")
        with self._lock:
            if name not in self._offsets:
                self._offsets[name] = self._read_offsets(name, codes.size_bytes)
            offsets = self._offsets[name]
        index = tile.start // TILE_ELEMENTS
        if index + 1 >= len(offsets):
            raise InvalidData(f"{self._residual.checkpoint.path} is corrupt: a chunk of {name[:200]!r} is missing.")
        size = offsets[index + 1] - offsets[index]
        if size > MAX_CHUNK_BYTES:
            raise InvalidData(f"{self._residual.checkpoint.path} is corrupt: a chunk of {name[:200]!r} is too long.")
        chunk = bytearray(size)
        codes.read(offsets[index], memoryview(chunk))
        return bytes(chunk)

    def _read_offsets(self, name: str, num_bytes: int) -> list[int]:
        """Return the offset of each chunk in `codes/<name>`, followed by the total size `num_bytes`."""
        sizes = self._get_tensor(f"sizes/{name}")
        raw = np.empty(sizes.size_bytes, np.uint8)
        sizes.read(0, raw.data)
        values = raw.view("<i8").tolist() if sizes.dtype.name == "I64" else [-1]
        if min(values, default=0) < 0 or sum(values) != num_bytes:
            raise InvalidData(f"{self._residual.checkpoint.path} is corrupt: invalid chunk sizes for {name[:200]!r}.")
        return [0, *np.cumsum(values).tolist()]

    def _get_tensor(self, name: str) -> Tensor:
        tensor = self._residual.checkpoint.tensors.get(name)
        if tensor is None:
            raise CheckpointError(
                f"{self._residual.checkpoint.path} has no {name[:200]!r}, so it belongs to another merge. Pass the "
                "residual file that was written with this model."
            )
        return tensor
