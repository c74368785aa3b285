"""The two memory formats of activations, whose axes are always [L, B, N]: tokens (time), batch, neurons.

- Time-major tensors are contiguous as [L, B, N], so each time step is one block of memory.
- Feature-major tensors are contiguous as [N, L, B], so each neuron's activity is one block of memory. Permuting the
  neurons then copies whole blocks, and each group of a block-sparse layer reads one contiguous matrix.

The neuron functions in `layers.functional` accept both formats and return their input's format. Elementwise arithmetic
does too. A model therefore chooses a format once, for its input, and never transposes between layers.
"""

from __future__ import annotations

import torch
from torch import Tensor

from spikemesh.utils.system.memory import request_huge_pages


def is_feature_major(x: Tensor) -> bool:
    return not x.is_contiguous() and x.permute(2, 0, 1).is_contiguous()


def to_feature_major(x: Tensor) -> Tensor:
    """Return `x` in feature-major format, copying only if necessary."""
    if is_feature_major(x) or x.stride(2) != 1:
        return x.permute(2, 0, 1).contiguous().permute(1, 2, 0)
    length, batch, neurons = x.shape
    return _transpose(x.contiguous().view(length * batch, neurons)).view(neurons, length, batch).permute(1, 2, 0)


def to_time_major(x: Tensor) -> Tensor:
    """Return `x` in time-major format, copying only if necessary."""
    if not is_feature_major(x):
        return x.contiguous()
    length, batch, neurons = x.shape
    return _transpose(x.permute(2, 0, 1).reshape(neurons, length * batch)).view(length, batch, neurons)


def _transpose(matrix: Tensor) -> Tensor:
    """Return a contiguous transposed copy of a matrix.

    Callers reshape their three axes to two first, because torch has a cache-friendly copy only for 2-D transposes.
    Transposing three axes directly is six times slower.
    """
    return matrix.t().contiguous()


def match_format(x: Tensor, like: Tensor) -> Tensor:
    """Return `x` in the memory format of `like`, copying only if necessary."""
    return to_feature_major(x) if is_feature_major(like) else x.contiguous()


def split_features(x: Tensor, num_parts: int) -> tuple[Tensor, ...]:
    """Return `x.chunk(num_parts, 2)`. Unlike there, the gradient of `x` keeps its memory format."""
    if not is_feature_major(x):
        return x.chunk(num_parts, 2)
    parts = x.permute(2, 0, 1).chunk(num_parts)
    return tuple(part.permute(1, 2, 0) for part in parts)


def concat_features(*parts: Tensor) -> Tensor:
    """Return `torch.cat(parts, 2)` in the memory format of the first part."""
    if not is_feature_major(parts[0]):
        return torch.cat(parts, 2)
    return torch.cat([part.permute(2, 0, 1) for part in parts]).permute(1, 2, 0)


def empty_like(x: Tensor) -> Tensor:
    """Allocate an uninitialized tensor like `x`, backed by the operating system's huge pages where possible."""
    return use_huge_pages(torch.empty_like(x))


def use_huge_pages(x: Tensor) -> Tensor:
    """Ask the operating system to back a new tensor with huge memory pages, and return the tensor.

    Call this before writing to the tensor, because the first write is what assigns the pages.
    """
    if x.device.type == "cpu" and not torch.compiler.is_compiling():  # traced tensors have no address
        request_huge_pages(x.data_ptr(), x.nbytes)
    return x
