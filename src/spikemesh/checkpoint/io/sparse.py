"""Read a sparse torch tensor as its dense form, of which only the requested part is ever in memory."""

from __future__ import annotations

import math
import warnings
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.io.source import Reader
from spikemesh.checkpoint.io.tiles import Bytes


def list_parts(tensor: Any) -> list[Any]:
    """Return the dense tensors in which a tensor of any layout is stored. The last one has the values."""
    import torch

    if tensor.layout == torch.sparse_coo:
        return [tensor._indices(), tensor._values()]
    if tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        return [tensor.crow_indices(), tensor.col_indices(), tensor.values()]
    if tensor.layout in (torch.sparse_csc, torch.sparse_bsc):
        return [tensor.ccol_indices(), tensor.row_indices(), tensor.values()]
    return [tensor]


def make_sparse_reader(tensor: Any) -> Reader:
    """Copy the stored values of an untrusted sparse tensor. Raise `RuntimeError` if its indices are invalid."""
    import torch

    # torch trusts the indices and the flags of a loaded tensor, and would write out of bounds.
    parts = [part.contiguous() for part in list_parts(tensor)]
    with warnings.catch_warnings(action="ignore"):  # The compressed layouts are "in beta state".
        if tensor.layout == torch.sparse_coo:
            checked: Any = torch.sparse_coo_tensor(parts[0], parts[1], tensor.shape, check_invariants=True)
        else:
            checked = torch.sparse_compressed_tensor(
                parts[0], parts[1], parts[2], tensor.shape, layout=tensor.layout, check_invariants=True
            )
        entries = checked.to_sparse_coo().coalesce()  # This sorts the indices, and adds up repeated ones.

    # Each entry is a block of consecutive elements, which has one element unless the tensor has dense dimensions.
    block_size = math.prod(entries.shape[entries.sparse_dim() :])
    blocks = np.zeros(entries._nnz(), np.int64)
    for indices, size in zip(entries.indices().numpy(), entries.shape, strict=False):
        blocks = blocks * size + indices
    positions = (blocks[:, None] * block_size + np.arange(block_size if len(blocks) else 0)).ravel()
    values = entries.values().reshape(-1).clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy()
    return partial(_read, positions, values.reshape(-1, tensor.element_size()))


def _read(positions: npt.NDArray[np.int64], values: Bytes, start: int, out: memoryview) -> None:
    """Fill `out` from the bytes [N, element size] of the values at N sorted positions."""
    element_bytes = values.shape[1]
    elements = np.frombuffer(out, np.uint8).reshape(-1, element_bytes)
    first_position = start // element_bytes
    first, stop = np.searchsorted(positions, [first_position, first_position + len(elements)])
    elements[:] = 0
    elements[positions[first:stop] - first_position] = values[first:stop]
