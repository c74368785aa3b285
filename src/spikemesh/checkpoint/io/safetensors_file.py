"""Open a safetensors file as a `Checkpoint`, whose tensor data is read directly from the file on demand."""

from __future__ import annotations

import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from spikemesh.checkpoint.io.source import Checkpoint, FileStamp, Tensor
from spikemesh.errors import InvalidData
from spikemesh.kernels import ALL_DTYPES
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.safetensors_header import read_header
from spikemesh.utils.system.files import open_file, read_at, read_into

ELEMENT_BYTES = {name: dtype.size_bytes for name, dtype in ALL_DTYPES.items()}


def open_safetensors(path: Path) -> Checkpoint:
    """Open a safetensors file. Raise `InvalidData` if it is truncated, corrupt or has an unsupported dtype."""
    stamp = FileStamp.read(path)
    with os_errors("opening", path):
        fd = open_file(path, os.O_RDONLY)
    with ExitStack() as stack:
        stack.callback(os.close, fd)
        try:
            with os_errors("reading", path):
                header = read_header(partial(read_at, fd), stamp.size, ELEMENT_BYTES)
        except InvalidData as error:
            raise InvalidData(
                f"{path} is not a valid safetensors file ({error}). Download or copy it again."
            ) from error
        tensors = {}
        for name, stored in sorted(header.tensors.items()):
            read = partial(_read_exactly, path, fd, stored.start)
            tensors[name] = Tensor(name=name, dtype=ALL_DTYPES[stored.dtype], shape=stored.shape, read=read)
        resources = stack.pop_all()
    return Checkpoint(path=path, tensors=tensors, metadata=header.metadata, files=(stamp,), resources=resources)


def _read_exactly(path: Path, fd: int, offset: int, start: int, out: memoryview) -> None:
    """Fill `out` with a tensor's bytes. Raise `InvalidData` if the file ends first.

    `offset` is where the tensor begins in the file, and `start` is the first byte to read within the tensor.
    """
    done = 0
    with os_errors("reading", path):
        while done < len(out):
            count = read_into(fd, offset + start + done, out[done:])
            if count == 0:
                raise InvalidData(f"{path} was truncated after it was opened: it ends at byte {offset + start + done}.")
            done += count
