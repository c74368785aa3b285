"""Give tied and pruned weights the same form in all inputs of a merge.

A *tied* weight has several names, as when an LM head shares the embedding matrix. `torch.save` stores the weight
under each name, but safetensors files use only one of the names. A *pruned* weight is stored as two tensors: the values
and a mask.

Both cases are detected from tensor names and data, never from the file format, so that the format of an input cannot
affect the result. A *table* (`TensorTable`) holds the tensors of one checkpoint by name.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from spikemesh.checkpoint.elements import to_byte_mask, upcast
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS, TensorTable
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.checkpoint.io.source import Tensor, TensorView
from spikemesh.checkpoint.io.tiles import Bytes, iter_tiles
from spikemesh.kernels import ALL_DTYPES

VALUES_SUFFIX, PRUNING_MASK_SUFFIX = "_orig", "_mask"
"""The suffixes that `torch.nn.utils.prune` appends to a weight's name. The weight is the product of the two tensors."""
MAX_TIEABLE = 32
"""Tied weights are not detected if more than this many tensors are named like an embedding or an LM head.

Detection compares every pair of these tensors, so it would be too slow for more of them.
"""


def add_tied_aliases(tables: Sequence[TensorTable]) -> list[TensorTable]:
    """If one table has a tied weight under several names, add the missing names to the other tables."""
    names = {name for table in tables for name in table.tensors}
    tieable = sorted(name for name in names if EMBEDDINGS.fullmatch(name) or HEADS.fullmatch(_bias_to_weight(name)))

    def is_tied(name: str, other: str) -> bool:
        """Return whether every table that has `name` also has `other`, with the same data."""
        holders = [table.tensors for table in tables if name in table.tensors]
        return all(other in tensors and _is_same(tensors[name], tensors[other]) for tensors in holders)

    def add_aliases(table: TensorTable) -> TensorTable:
        tensors = dict(table.tensors)
        for name in (name for name in tieable if name not in table.tensors and _has_submodel(table, name)):
            tied = [table.tensors[other] for other in tieable if other in table.tensors and is_tied(name, other)]
            if tied and all(_is_same(tied[0], other) for other in tied[1:]):
                tensors[name] = tied[0]
        return replace(table, tensors=tensors)

    return [*map(add_aliases, tables)] if len(tieable) <= MAX_TIEABLE else [*tables]


def _bias_to_weight(name: str) -> str:
    """Map `x.bias` to `x.weight`, and return any other name unchanged."""
    return name.removesuffix(".bias") + ".weight" if name.endswith(".bias") else name


def _has_submodel(table: TensorTable, name: str) -> bool:
    """Return whether the table has any tensor of the submodel that `name` belongs to.

    For example, `teacher.lm_head.weight` belongs to the submodel `teacher.`. A checkpoint that holds only a student
    model must not get this tensor, even if other checkpoints tie the teacher's head to the student's embedding.
    """
    prefix = ".".join([*name.split(".")[:-2], ""])
    return any(other.startswith(prefix) for other in table.tensors)


def find_pruned(table: TensorTable) -> list[str]:
    """Return the names of the weights that the table stores as values and a binary mask."""
    names = (name.removesuffix(VALUES_SUFFIX) for name in table.tensors if name.endswith(VALUES_SUFFIX))
    pairs = {
        name: (table.tensors[name + VALUES_SUFFIX], table.tensors.get(name + PRUNING_MASK_SUFFIX)) for name in names
    }
    return [
        name
        for name, (values, mask) in pairs.items()
        if mask is not None and mask.shape == values.shape and name not in table.tensors and _is_binary(mask)
    ]


def _is_binary(mask: Tensor) -> bool:
    """Return whether the first `CHUNK_BYTES` of the mask hold only zeros and ones.

    A mask with other values is a learned parameter rather than a pruning mask, and is merged like any other tensor.
    """
    first = _read_bytes(mask, 0, min(mask.size_bytes, CHUNK_BYTES))
    values = upcast(first, mask.dtype, ALL_DTYPES["F64"]).view("<f8") if mask.dtype.kind == "float" else first
    return bool(np.isin(values, (0, 1)).all())


def apply_pruning_masks(tables: Sequence[TensorTable]) -> list[TensorTable]:
    """In each pruned weight, set the values to zero where the mask is zero.

    Normally the result keeps the names `weight_orig` and `weight_mask`. But if any table has the plain name `weight`,
    the masked values get that name and the mask is dropped, so that the names match across the tables.
    """
    names = {name for table in tables for name in table.tensors}

    def apply_masks(table: TensorTable) -> TensorTable:
        tensors = dict(table.tensors)
        for name in find_pruned(table):
            values = tensors.pop(name + VALUES_SUFFIX)
            mask = tensors.pop(name + PRUNING_MASK_SUFFIX)
            read = partial(_read_masked, values, mask)
            weight = TensorView(name=values.name, dtype=values.dtype, shape=values.shape, read=read)
            tensors |= (
                {name: weight} if name in names else {name + VALUES_SUFFIX: weight, name + PRUNING_MASK_SUFFIX: mask}
            )
        return replace(table, tensors=tensors)

    return [*map(apply_masks, tables)]


def _read_masked(values: Tensor, mask: Tensor, start: int, out: memoryview) -> None:
    values.read(start, out)
    value_bytes = values.dtype.size_bytes
    mask_bytes = mask.dtype.size_bytes
    keep = to_byte_mask(
        _read_bytes(mask, start // value_bytes * mask_bytes, len(out) // value_bytes * mask_bytes), mask.dtype
    )
    np.frombuffer(out, f"u{value_bytes}")[keep == 0] = 0


def _is_same(one: Tensor, other: Tensor) -> bool:
    return one.describe() == other.describe() and all(
        np.array_equal(_read_bytes(one, tile.start, tile.count), _read_bytes(other, tile.start, tile.count))
        for tile in iter_tiles(one.size_bytes, CHUNK_BYTES)
    )


def _read_bytes(tensor: Tensor, start: int, num_bytes: int) -> Bytes:
    data = np.empty(num_bytes, np.uint8)
    tensor.read(start, data.data)
    return data
