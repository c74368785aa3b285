"""Open a safetensors file as a `Checkpoint`.

The safetensors library validates the header. Tensor data is then read directly from the file, on demand.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from safetensors import SafetensorError, safe_open

from spikemesh.checkpoint.io.source import Checkpoint, FileStamp, Tensor
from spikemesh.errors import InvalidData
from spikemesh.files.os_errors import os_errors
from spikemesh.kernels import ALL_DTYPES

LENGTH_BYTES = 8
"""A safetensors file starts with an integer of this many bytes, which is the length of the JSON header."""


def open_safetensors(path: Path) -> Checkpoint:
    """Open a safetensors file. Raise `InvalidData` if it is truncated, corrupt or has an unsupported dtype."""
    stamp = FileStamp.read(path)
    with os_errors("opening", path):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    with ExitStack() as stack:
        stack.callback(os.close, fd)
        tensors, metadata = _read_header(path, fd)
        return Checkpoint(path=path, tensors=tensors, metadata=metadata, files=(stamp,), resources=stack.pop_all())


def _read_header(path: Path, fd: int) -> tuple[dict[str, Tensor], dict[str, str]]:
    try:
        with safe_open(path, framework="np") as file:
            metadata = dict(file.metadata() or {})
            slices = [(name, file.get_slice(name)) for name in file.offset_keys()]
            entries = [(name, view.get_dtype(), tuple(view.get_shape())) for name, view in slices]
    except (SafetensorError, OSError) as error:
        raise InvalidData(
            f"{path} is not a valid safetensors file ({error!s:.200}). Download or copy it again."
        ) from error
    # The library has verified that the tensors follow the header without gaps, so the sizes give the offsets.
    offset = LENGTH_BYTES + int.from_bytes(os.pread(fd, LENGTH_BYTES, 0), "little")
    tensors = {}
    for name, dtype, shape in entries:
        if dtype not in ALL_DTYPES:
            raise InvalidData(
                f"{path}: tensor {name[:200]!r} has the unsupported dtype {dtype}. Supported: {', '.join(ALL_DTYPES)}."
            )
        tensors[name] = Tensor(
            name=name, dtype=ALL_DTYPES[dtype], shape=shape, read=partial(read_exactly, path, fd, offset)
        )
        offset += tensors[name].size_bytes
    return dict(sorted(tensors.items())), metadata


def read_exactly(path: Path, fd: int, offset: int, start: int, out: memoryview) -> None:
    """Fill `out` with a tensor's bytes. Raise `InvalidData` if the file ends first.

    `offset` is where the tensor begins in the file, and `start` is the first byte to read within the tensor.
    """
    done = 0
    with os_errors("reading", path):
        while done < len(out):
            count = os.preadv(fd, [out[done:]], offset + start + done)
            if count == 0:
                raise InvalidData(f"{path} was truncated after it was opened: it ends at byte {offset + start + done}.")
            done += count
