"""Define `Checkpoint` and `Tensor`, the format-independent interface through which merges read their inputs.

Opening a checkpoint reads only the names, dtypes and shapes of its tensors. Their data is read on demand, from any byte
offset and any thread.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from spikemesh.errors import StoreError
from spikemesh.kernels import DType
from spikemesh.utils.files.os_errors import os_errors

Reader = Callable[[int, memoryview], None]
"""`read(start, out)` fills `out` with a tensor's bytes, beginning at byte `start`. It must be thread-safe."""


@dataclass(frozen=True, kw_only=True)
class TensorInfo:
    """The name, dtype and shape of a tensor. Its data is always little-endian and row-major."""

    name: str
    dtype: DType
    shape: tuple[int, ...]

    @property
    def num_elements(self) -> int:
        return math.prod(self.shape)

    @property
    def size_bytes(self) -> int:
        return self.num_elements * self.dtype.size_bytes

    def describe(self) -> str:
        """Format the dtype and shape for a message, such as `F32 [2, 3]`."""
        return f"{self.dtype.name} {list(self.shape)}"


@dataclass(frozen=True, kw_only=True)
class Tensor(TensorInfo):
    """A tensor of an open checkpoint, with a function that reads its data."""

    read: Reader = field(compare=False, repr=False)


@dataclass(frozen=True, kw_only=True)
class TensorView(Tensor):
    """A tensor that is transformed as it is read, for example by applying a pruning mask or dequantizing it.

    The hash that identifies a checkpoint is always computed from the stored tensor, not from the transformed one.
    """


@dataclass(frozen=True)
class FileStamp:
    """A file's size, timestamps and inode at one moment, used to detect later changes without reading the file."""

    path: Path
    size: int
    mtime_ns: int
    ctime_ns: int
    inode: int

    @classmethod
    def read(cls, path: Path) -> FileStamp:
        """Record the current state of `path`. Raise `StoreError` if it does not exist."""
        with os_errors("opening", path):
            stat = path.stat()
        return cls(path, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino)

    @property
    def is_unchanged(self) -> bool:
        try:
            return self.read(self.path) == self
        except StoreError:
            return False


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """An open checkpoint. It holds file descriptors, so close it when you are done."""

    path: Path
    """The file, shard index or folder that was passed to `open_checkpoint`."""
    tensors: Mapping[str, Tensor]
    """The tensors, sorted by name."""
    metadata: Mapping[str, str] = field(default_factory=dict)
    ignored: Mapping[str, str] = field(default_factory=dict)
    """The reason why each entry of the files that is not in `tensors` was skipped, by name."""
    files: tuple[FileStamp, ...]
    """The state of each weight file and of the shard index (if any), recorded just before the file was opened."""
    resources: ExitStack = field(default_factory=ExitStack, compare=False, repr=False)

    @property
    def size_bytes(self) -> int:
        return sum(tensor.size_bytes for tensor in self.tensors.values())

    def close(self) -> None:
        self.resources.close()
