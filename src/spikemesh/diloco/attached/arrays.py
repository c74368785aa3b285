"""Convert tensors of any dtype and layout to the plain arrays that nodes send and save, and compare them.

The buffers and frozen parameters of a user's model may be bf16, quantized or sparse, which NumPy cannot represent.
`to_array` makes them dense and picks a dtype that loses nothing, and `from_array` and `to_layout` go back. For a tensor
that is not sent, workers compare its fingerprint instead.
"""

from __future__ import annotations

import json
from typing import Any, cast, get_args

import numpy.typing as npt
import torch
from blake3 import blake3
from torch import Tensor

from spikemesh.utils.coordinates import BufferSpec
from spikemesh.utils.coordinates.table import BufferDType

Array = npt.NDArray[Any]

_SENT_DTYPES = {getattr(torch, name): cast(BufferDType, name) for name in get_args(BufferDType)}


def describe_buffer(name: str, tensor: Tensor) -> BufferSpec:
    """Return the dtype and the shape of `to_array(tensor)`."""
    return BufferSpec(name, _SENT_DTYPES[_choose_dtype(tensor)], tuple(tensor.shape))


def _choose_dtype(tensor: Tensor) -> torch.dtype:
    if tensor.dtype in _SENT_DTYPES:
        return tensor.dtype
    if _is_packed(tensor):
        return torch.uint8 if tensor.element_size() == 1 else torch.uint16
    return torch.complex64 if tensor.is_complex() else torch.float32


def _is_packed(tensor: Tensor) -> bool:
    """Return whether PyTorch cannot convert the elements, as with `bits8`, `int4` and `float4_e2m1fn_x2`."""
    if tensor.dtype in _SENT_DTYPES or tensor.is_quantized or tensor.is_complex():
        return False
    return not tensor.is_floating_point() or str(tensor.dtype).endswith("_x2")


def to_array(tensor: Tensor) -> Array:
    """Return the exact values as a new dense array."""
    dtype = _choose_dtype(tensor)
    tensor = tensor.detach().to("cpu", copy=True)  # Storage that NumPy has seen can never be resized.
    if tensor.is_quantized:
        tensor = tensor.dequantize()
    tensor = tensor.view(dtype) if _is_packed(tensor) else tensor.to(dtype)
    return tensor.to_dense().numpy(force=True)


def from_array(values: Array, like: Tensor) -> Tensor:
    """Return a dense CPU tensor with a copy of `values`, and with the dtype and the shape of `like`.

    Another worker may use a wider dtype. A finite value that is too large for `like` stays finite, at the limit.
    """
    tensor = torch.from_numpy(values.copy()).reshape(like.shape)
    if _is_packed(like):
        return tensor.to(_choose_dtype(like)).view(like.dtype)
    if like.is_floating_point() and tensor.is_floating_point():
        limit = min(torch.finfo(like.dtype).max, torch.finfo(tensor.dtype).max)
        tensor = torch.where(tensor.isfinite(), tensor.clamp(-limit, limit), tensor)
    return tensor.to(like.dtype)


def to_layout(dense: Tensor, like: Tensor) -> Tensor:
    """Return a copy of a dense tensor, with the device and the layout of `like`."""
    dense = dense.to(like.device, copy=True)
    if like.layout == torch.strided:
        return dense
    if like.layout == torch.sparse_coo:
        return dense.to_sparse(like.sparse_dim())
    blocksize = None
    if like.layout in (torch.sparse_bsr, torch.sparse_bsc):
        # The values have the shape [*batch, blocks, block rows, block columns, *dense dimensions].
        end = like.values().dim() - like.dense_dim()
        blocksize = like.values().shape[end - 2 : end]
    return dense.to_sparse(layout=like.layout, blocksize=blocksize, dense_dim=like.dense_dim())


def has_same_bits(first: Tensor, second: Tensor) -> bool:
    """Unlike `torch.equal`, this works for every dtype and layout, and NaN equals NaN."""
    return first.shape == second.shape and to_array(first).tobytes() == to_array(second).tobytes()


def compute_fingerprint(values: Tensor) -> str:
    """Return the shape of a CPU tensor, and hashes of its values in bf16 and in fp16, separated by spaces.

    A float32 checkpoint thus shares one hash with itself loaded in either half precision.
    """
    shape = json.dumps(values.shape, separators=(",", ":"))
    positions = b""
    if values.layout != torch.strided:  # The dense form may not fit in memory.
        coordinates = values.to_sparse(layout=torch.sparse_coo).coalesce()
        positions = coordinates.indices().numpy().tobytes()
        values = coordinates.values()
    if values.dtype not in (torch.bfloat16, torch.float16):
        values = torch.from_numpy(to_array(values))
    if values.is_complex():
        values = torch.view_as_real(values)
    versions = (values.bfloat16(), values.half()) if values.is_floating_point() else (values,)
    hashes = []
    for version in versions:
        hasher = blake3(positions)
        # `as_strided` flattens with a stride of 1, which the view as bytes requires.
        if version.numel():
            hasher.update(version.contiguous().as_strided((version.numel(),), (1,)).view(torch.uint8).numpy().data)
        hashes.append(hasher.hexdigest(8))
    return " ".join((shape, *hashes))
