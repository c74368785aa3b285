"""Open a PyTorch file (`.pt`, `.pth` or `.bin`) as a `Checkpoint`.

The file is memory-mapped and loaded with `weights_only=True`, so it cannot run code. Nested containers are flattened
into dotted names: `{"model": {"w": t}, "optimizer": {"state": {0: {"exp_avg": m}}}}` becomes `model.w` and
`optimizer.state.0.exp_avg`. Values that are not tensors are listed in `Checkpoint.ignored`. A sparse tensor is read
as its dense form.
"""

from __future__ import annotations

import math
import re
import warnings
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from spikemesh.checkpoint.io.source import Checkpoint, FileStamp, Reader, Tensor
from spikemesh.checkpoint.io.sparse import list_parts, make_sparse_reader
from spikemesh.errors import InvalidData, require_extras
from spikemesh.kernels import ALL_DTYPES

TorchTensor = Any
"""Stands for `torch.Tensor` in annotations, so that torch is imported only when a file needs it."""

DTYPE_NAMES = {
    "torch.float64": "F64",
    "torch.float32": "F32",
    "torch.float16": "F16",
    "torch.bfloat16": "BF16",
    "torch.float8_e4m3fn": "F8_E4M3",
    "torch.float8_e5m2": "F8_E5M2",
    "torch.int64": "I64",
    "torch.int32": "I32",
    "torch.int16": "I16",
    "torch.int8": "I8",
    "torch.uint64": "U64",
    "torch.uint32": "U32",
    "torch.uint16": "U16",
    "torch.uint8": "U8",
    "torch.bool": "BOOL",
}
NOT_A_TENSOR = "not a tensor"
MAX_DEPTH = 32
MAX_VALUES = 1 << 20
MAX_NAME_CHARACTERS = 100_000_000
"""The total length of all names. This is about what the header of a safetensors file can hold."""
MAX_SPARSE_GROWTH = 10_000
FREE_SPARSE_BYTES = 256 << 20
"""Beyond this size, the dense forms of a file's sparse tensors may be `MAX_SPARSE_GROWTH` times as large as it."""
RESERVED_NAME = "__metadata__"
"""The header key that safetensors reserves for metadata."""


def open_torch(path: Path) -> Checkpoint:
    """Open a file written by `torch.save`. Raise `InvalidData` if the file has unsafe or unsupported contents."""
    if path.suffix == ".safetensors":  # With this suffix, torch.load would misread the file as safetensors.
        raise InvalidData(f"{path} is a PyTorch file with a .safetensors suffix. Rename it to end in .pt.")
    stamp = FileStamp.read(path)
    entry_sizes = _read_zip_entry_sizes(path, stamp.size)
    return _build_checkpoint(path, stamp, _load(path, mmap=True), entry_sizes)


def open_legacy_torch(path: Path) -> Checkpoint:
    """Open a file written by PyTorch before 1.6. That format cannot be memory-mapped, so all of it is loaded."""
    stamp = FileStamp.read(path)
    return _build_checkpoint(path, stamp, _load(path, mmap=False), None)


def _load(path: Path, *, mmap: bool) -> Any:
    require_extras("train", what=f"{path}, a PyTorch file,")
    import torch

    try:
        # `make_sparse_reader` checks sparse tensors once their sizes are known to be bounded. torch warns about them.
        unchecked = torch.sparse.check_sparse_tensor_invariants(False)  # type: ignore[no-untyped-call]
        with unchecked, warnings.catch_warnings(action="ignore"):
            return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)
    except Exception as error:  # noqa: BLE001  A malicious file can make the unpickler raise any exception.
        reason = _summarize_error(error)
    # This has no cause, because the frames of torch's error would keep the file mapped.
    raise InvalidData(
        f"{path} cannot be loaded safely ({reason}). Load it in a trusted environment and save only its state_dict, "
        "or convert it to safetensors."
    )


REJECTED_OBJECT = re.compile(r"(?:GLOBAL|global|class|function|type)[: ]+([A-Za-z_][\w.]*\.[\w.]+)")
"""Finds the name of the rejected Python object in an error from `torch.load`."""
ANSI_ESCAPE = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


def _summarize_error(error: Exception) -> str:
    """Reduce an error from `torch.load` to its cause, without PyTorch's own advice."""
    text = ANSI_ESCAPE.sub("", str(error))
    match = REJECTED_OBJECT.search(text)
    if match is not None:
        return f"it contains a Python object: {match[1]:.200}"
    _, marker, rest = text.partition("WeightsUnpickler error:")
    return f"{(rest if marker else text).strip().partition(chr(10))[0] or type(error).__name__:.200}"


def _build_checkpoint(path: Path, stamp: FileStamp, loaded: Any, entry_sizes: frozenset[int] | None) -> Checkpoint:
    """Collect the tensors in `loaded`, the object that `torch.load` returned.

    `entry_sizes` holds the sizes of the file's ZIP entries. It is None for the legacy format, which is not a ZIP file.
    """
    import torch

    tensors: dict[str, Tensor] = {}
    # Only these refer to torch's memory map, so closing the checkpoint releases the file, which Windows locks.
    readers: dict[str, Reader] = {}
    resources = ExitStack()
    resources.callback(readers.clear)

    def read(name: str, start: int, out: memoryview) -> None:
        readers[name](start, out)

    ignored: set[str] = set()
    spare_sparse_bytes = max(FREE_SPARSE_BYTES, MAX_SPARSE_GROWTH * stamp.size)
    for name, value in _flatten(loaded, path):
        if not isinstance(value, torch.Tensor):
            ignored.add(name)
        elif name in tensors:
            raise InvalidData(f"{path} has two tensors named {name[:200]!r} after nested keys are joined with dots.")
        else:
            parts = list_parts(value)
            if value.layout != torch.strided:
                spare_sparse_bytes -= math.prod(value.shape) * value.element_size()
                if spare_sparse_bytes < 0:
                    raise InvalidData(
                        f"the sparse tensors of {path}, such as {name[:200]!r}, would be more than "
                        f"{MAX_SPARSE_GROWTH:,} times as large as the file in their dense form."
                    )
            tensor = wrap_torch_tensor(path, name, value, stamp.size)
            readers[name] = tensor.read
            tensors[name] = replace(tensor, read=partial(read, name))
            # Each tensor storage should be one ZIP entry. If no entry has the size that the storage claims, the
            # claimed size is wrong, and reading the memory-mapped tensor could run past the end of its entry.
            if entry_sizes is not None and any(part.untyped_storage().nbytes() not in entry_sizes for part in parts):
                raise InvalidData(f"{path} contains only part of tensor {name[:200]!r}. Download or copy it again.")
    return Checkpoint(
        path=path,
        tensors=dict(sorted(tensors.items())),
        ignored=dict.fromkeys(sorted(ignored), NOT_A_TENSOR),
        files=(stamp,),
        resources=resources,
    )


def _read_zip_entry_sizes(path: Path, size: int) -> frozenset[int]:
    """Return the sizes of the entries in a PyTorch file, which is a ZIP archive with one entry per tensor storage.

    `torch.save` never compresses, so compressed entries are rejected as possible ZIP bombs.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            entries = archive.infolist()
    except (OSError, ValueError, NotImplementedError, zipfile.BadZipFile) as error:
        raise InvalidData(f"{path} is not a valid PyTorch file ({error!s:.200}). Download or copy it again.") from error
    for entry in entries:
        if entry.compress_type != zipfile.ZIP_STORED or entry.file_size > size:
            raise InvalidData(
                f"{path}: expected uncompressed entries as written by torch.save, but {entry.filename[:200]!r} "
                f"expands from {entry.compress_size} to {entry.file_size} bytes. If this is a ZIP archive of "
                "checkpoints, extract it first."
            )
    # 0 is added so that an empty storage always passes the check.
    return frozenset(entry.file_size for entry in entries) | {0}


def _flatten(loaded: Any, path: Path) -> Iterator[tuple[str, Any]]:
    """Yield `(dotted name, value)` for every leaf of nested dictionaries, lists and tuples.

    A pickle can refer to one object many times, so the size of the file limits neither the values nor their names.
    """
    num_characters = 0
    for count, (keys, value) in enumerate(_walk(loaded), 1):
        name = ".".join(keys)
        num_characters += len(name)
        if len(keys) > MAX_DEPTH:
            raise InvalidData(f"{path} is nested more than {MAX_DEPTH} levels deep.")
        if count > MAX_VALUES:
            raise InvalidData(f"{path} contains more than {MAX_VALUES} values. Save only its state_dict.")
        if num_characters > MAX_NAME_CHARACTERS:
            raise InvalidData(f"the names in {path} are too long. Save only its state_dict.")
        if not isinstance(value, Mapping | list | tuple):
            yield name or "tensor", value


def _walk(value: Any, keys: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield `value` and then everything within it, each with the keys that lead to it."""
    yield keys, value
    if isinstance(value, Mapping | list | tuple):
        for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _walk(inner, (*keys, str(key)))


def wrap_torch_tensor(path: Path, name: str, tensor: TorchTensor, max_bytes: int) -> Tensor:
    """Wrap a torch tensor without copying it.

    Args:
        path: The source file, for error messages.
        name: The tensor's name in the checkpoint.
        tensor: A CPU tensor. It does not have to be contiguous. The values of a sparse one are copied.
        max_bytes: The largest size of its stored values, normally the size of its file. The limit is needed
            because a tensor made with `expand()` takes a few bytes in the file, but can be huge when it is read.

    Raises:
        InvalidData: If the tensor is too large, or cannot be stored in a safetensors file.
    """
    import torch

    dtype = str(tensor.dtype)
    parts = list_parts(tensor)
    if dtype not in DTYPE_NAMES or parts[-1].layout != torch.strided or tensor.device.type != "cpu":
        raise InvalidData(
            f"{path}: tensor {name[:200]!r} is unsupported ({dtype}, {tensor.layout}, {tensor.device}). Remove it, or "
            f"convert it to a dense CPU tensor with one of these dtypes: {', '.join(DTYPE_NAMES)}."
        )
    if name == RESERVED_NAME or not _is_valid_utf8(name):
        raise InvalidData(f"{path}: {name[:200]!r} is not a valid tensor name in a safetensors file. Rename it.")
    stored_bytes = max(part.numel() * part.element_size() for part in parts)
    if stored_bytes > max_bytes:
        raise InvalidData(
            f"{path} has {max_bytes} bytes, but its tensor {name[:200]!r} expands to {stored_bytes} bytes. Save "
            "the tensor without calling expand() on it."
        )
    if tensor.layout == torch.strided:
        read: Reader = partial(_read, tensor.detach().resolve_conj().resolve_neg())
    else:
        try:
            read = make_sparse_reader(tensor.detach())
        except RuntimeError as error:
            problem = f"{path}: the sparse tensor {name[:200]!r} cannot be read ({_summarize_error(error)})."
            raise InvalidData(problem, hint="Save its dense form.") from error
    return Tensor(name=name, dtype=ALL_DTYPES[DTYPE_NAMES[dtype]], shape=tuple(tensor.shape), read=read)


def _is_valid_utf8(name: str) -> bool:
    try:
        name.encode()
    except UnicodeEncodeError:  # Pickled strings can contain unpaired surrogates.
        return False
    return True


def _read(tensor: TorchTensor, start: int, out: memoryview) -> None:
    """Copy the tensor's row-major bytes from `start` into `out`. The range must cover whole elements."""
    import torch

    size = tensor.element_size()
    target = np.frombuffer(out, np.uint8)
    done = 0
    for part in _iter_flat_slices(tensor, start // size, len(out) // size):
        dense = part if part.stride(0) == 1 else part.clone(memory_format=torch.contiguous_format)
        data = dense.view(torch.uint8).numpy()
        target[done : done + len(data)] = data
        done += len(data)


def _iter_flat_slices(tensor: TorchTensor, start: int, count: int) -> Iterator[TorchTensor]:
    """Yield 1-D tensors that together hold the elements `[start, start + count)` in row-major order.

    For a transposed or sliced tensor, only the requested range is copied.
    """
    if count == 0:
        return
    if tensor.is_contiguous() or tensor.ndim <= 1:
        yield tensor.reshape(-1)[start : start + count]
        return
    # The range is the end of one row, the whole rows `first` to `last - 1`, and the start of row `last`.
    row_size = tensor[0].numel()
    first = -(-start // row_size)
    last = (start + count) // row_size
    if first > last:  # The range lies within one row.
        yield from _iter_flat_slices(tensor[last], start - last * row_size, count)
        return
    if first * row_size > start:
        yield from _iter_flat_slices(tensor[first - 1], start - (first - 1) * row_size, first * row_size - start)
    if last > first:
        yield tensor[first:last].reshape(-1)
    if start + count > last * row_size:
        yield from _iter_flat_slices(tensor[last], 0, start + count - last * row_size)
