"""Use in-memory state dicts of NumPy arrays or torch tensors as the inputs and output of a merge.

`open_state_dict` lets the merge read a state dict like a file. For a merge with `out=None`, `make_array` turns the
merged bytes back into tensors.
"""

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


def make_array(info: TensorInfo, data: Bytes, *, as_torch: bool) -> Any:
    """Turn the raw bytes of an output tensor into a torch tensor or a NumPy array."""
    if not as_torch:
        return data.view(info.dtype.numpy).reshape(info.shape)
    import torch

    dtype = next(name for name, safetensors_name in DTYPE_NAMES.items() if safetensors_name == info.dtype.name)
    flat = torch.empty(info.num_elements, dtype=getattr(torch, dtype.removeprefix("torch.")), device="cpu")
    flat.view(torch.uint8).numpy()[:] = data
    return flat.reshape(info.shape)


def require_numpy_dtypes(outputs: Sequence[TensorInfo]) -> None:
    """Raise `CheckpointError` if an output tensor has a dtype that NumPy lacks, such as bfloat16."""
    for result in outputs:
        if not result.dtype.numpy:
            raise CheckpointError(
                f"{result.name[:200]!r} has dtype {result.dtype.name}, which NumPy does not support. Choose another "
                'dtype, such as dtype="f32", pass torch tensors, or write the output to a file.'
            )
