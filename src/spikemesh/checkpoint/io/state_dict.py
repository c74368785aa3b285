"""Use in-memory state dicts of NumPy arrays or torch tensors as the inputs and output of a merge."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from spikemesh.checkpoint.io.source import Checkpoint, Tensor, TensorInfo
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.io.torch_file import DTYPE_NAMES, wrap_torch_tensor
from spikemesh.errors import CheckpointError
from spikemesh.kernels import ALL_DTYPES

StateDict = Mapping[str, Any]
"""Maps each name to a `numpy.ndarray` or a `torch.Tensor`."""

FROM_NUMPY = {dtype.numpy: dtype for dtype in ALL_DTYPES.values() if dtype.numpy}


def is_torch_tensor(value: object) -> bool:
    """Return whether `value` is a torch tensor, without importing torch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def open_state_dict(tensors: StateDict, name: str) -> Checkpoint:
    """Wrap a state dict as a `Checkpoint`.

    Args:
        tensors: The state dict. It must not be modified during the merge.
        name: The label that reports and errors show in place of a file path.

    Raises:
        ValueError: If a value is not an array or tensor with a supported dtype.
    """
    wrapped = {str(key): _wrap_value(str(key), value, name) for key, value in tensors.items()}
    return Checkpoint(path=Path(name), tensors=dict(sorted(wrapped.items())), files=())


def _wrap_value(key: str, value: Any, name: str) -> Tensor:
    if is_torch_tensor(value):
        return wrap_torch_tensor(Path(name), key, value if value.is_meta else value.cpu(), sys.maxsize)
    array = np.asarray(value)
    little_endian = array.astype(array.dtype.newbyteorder("<"), copy=False)
    dtype = FROM_NUMPY.get(little_endian.dtype.str)
    if dtype is None:
        raise ValueError(f"expected an array with a supported numeric dtype in {key[:200]!r}, got {array.dtype}")
    data = np.ascontiguousarray(little_endian).reshape(-1).view(np.uint8)
    return Tensor(name=key, dtype=dtype, shape=array.shape, read=partial(_copy, data))


def _copy(data: Bytes, start: int, out: memoryview) -> None:
    np.frombuffer(out, np.uint8)[:] = data[start : start + len(out)]


class MemorySink:
    """Collect the output of a merge in memory. This class stands in for `CheckpointWriter` to build a state dict."""

    def __init__(self, outputs: Sequence[TensorInfo]) -> None:
        self._tensors = outputs
        self._data = {result.name: np.empty(result.size_bytes, np.uint8) for result in outputs}

    def get_page_offset(self, name: str, start: int) -> int:
        """Return 0. Callers use this method to align their buffers for disk writes, but memory needs no alignment."""
        return 0

    def write(self, name: str, start: int, data: Bytes) -> None:
        self._data[name][start : start + len(data)] = data

    def state_dict(self, *, as_torch: bool) -> dict[str, Any]:
        """Return the output as torch tensors or NumPy arrays, sorted by name."""
        make = self._as_torch if as_torch else self._as_numpy
        return {result.name: make(result) for result in sorted(self._tensors, key=lambda result: result.name)}

    def _as_numpy(self, result: TensorInfo) -> Any:
        return self._data[result.name].view(result.dtype.numpy).reshape(result.shape)

    def _as_torch(self, result: TensorInfo) -> Any:
        import torch

        dtype = next(name for name, safetensors_name in DTYPE_NAMES.items() if safetensors_name == result.dtype.name)
        flat = torch.empty(result.num_elements, dtype=getattr(torch, dtype.removeprefix("torch.")), device="cpu")
        flat.view(torch.uint8).numpy()[:] = self._data[result.name]
        return flat.reshape(result.shape)


def require_numpy_dtypes(outputs: Sequence[TensorInfo]) -> None:
    """Raise `CheckpointError` if an output tensor has a dtype that NumPy lacks, such as bfloat16."""
    for result in outputs:
        if not result.dtype.numpy:
            raise CheckpointError(
                f"{result.name[:200]!r} has dtype {result.dtype.name}, which NumPy does not support. Choose another "
                'dtype, such as dtype="f32", pass torch tensors, or write the output to a file.'
            )
