"""One weight in several tensors, as torch saves it: twice where it is tied, and with a mask where it is pruned.

Both are told by names and bytes, never by the kind of file, so equal contents give equal results.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from spikemesh.checkpoint.full.elements import nonzero
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS, Table, weight_of
from spikemesh.checkpoint.io.hashing import PIECE_BYTES
from spikemesh.checkpoint.io.source import Tensor, View
from spikemesh.checkpoint.io.tiles import Bytes, stretches
from spikemesh.kernels import widen

VALUES, MASK = "_orig", "_mask"
"""What `torch.nn.utils.prune` puts behind a weight's name. The weight is their product."""
MAX_TIEABLE = 32
"""Each is compared with each; where more have such names, they are layers."""


def with_tied(tables: Sequence[Table]) -> list[Table]:
    """Each with all names of a tied weight: `torch.save` writes every one of them, safetensors only one."""
    names = {name for table in tables for name in table.tensors}
    tieable = sorted(name for name in names if EMBEDDINGS.fullmatch(name) or HEADS.fullmatch(weight_of(name)))

    def is_tied(name: str, other: str) -> bool:
        holders = [table.tensors for table in tables if name in table.tensors]
        return all(other in tensors and _is_same(tensors[name], tensors[other]) for tensors in holders)

    def completed(table: Table) -> Table:
        tensors = dict(table.tensors)
        for name in (name for name in tieable if name not in table.tensors and _has_part(table, name)):
            tied = [table.tensors[other] for other in tieable if other in table.tensors and is_tied(name, other)]
            if tied and all(_is_same(tied[0], other) for other in tied[1:]):
                tensors[name] = tied[0]
        return replace(table, tensors=tensors)

    return [*map(completed, tables)] if len(tieable) <= MAX_TIEABLE else [*tables]


def _has_part(table: Table, name: str) -> bool:
    """Whether it has the part of a model that this layer is in. A teacher's embedding is not tied to a student's."""
    part = ".".join([*name.split(".")[:-2], ""])
    return any(other.startswith(part) for other in table.tensors)


def pruned_in(table: Table) -> list[str]:
    """Names of the weights that it holds as values and a mask."""
    names = (name.removesuffix(VALUES) for name in table.tensors if name.endswith(VALUES))
    pairs = {name: (table.tensors[name + VALUES], table.tensors.get(name + MASK)) for name in names}
    return [
        name
        for name, (values, mask) in pairs.items()
        if mask is not None and mask.shape == values.shape and name not in table.tensors and _is_hard(mask)
    ]


def _is_hard(mask: Tensor) -> bool:
    """Of zeros and ones, as far as its first piece tells. Other factors were learned, and are merged as any tensor."""
    first = _part(mask, 0, min(mask.size_bytes, PIECE_BYTES))
    return bool(np.isin(widen(first, mask.element) if mask.element.kind == "float" else first, (0, 1)).all())


def with_zeros(tables: Sequence[Table]) -> list[Table]:
    """Each with zeros for what was pruned away. A weight that one of them holds plainly, all do, without a mask."""
    names = {name for table in tables for name in table.tensors}

    def zeroed(table: Table) -> Table:
        tensors = dict(table.tensors)
        for name in pruned_in(table):
            values, mask = tensors.pop(name + VALUES), tensors.pop(name + MASK)
            read = partial(_read_masked, values, mask)
            weight = View(name=values.name, element=values.element, shape=values.shape, read=read)
            tensors |= {name: weight} if name in names else {name + VALUES: weight, name + MASK: mask}
        return replace(table, tensors=tensors)

    return [*map(zeroed, tables)]


def _read_masked(values: Tensor, mask: Tensor, start: int, out: memoryview) -> None:
    values.read(start, out)
    width, mask_width = values.element.size_bytes, mask.element.size_bytes
    kept = nonzero(_part(mask, start // width * mask_width, len(out) // width * mask_width), mask.element)
    np.frombuffer(out, f"u{width}")[kept == 0] = 0


def _is_same(one: Tensor, other: Tensor) -> bool:
    return one.describe() == other.describe() and all(
        np.array_equal(_part(one, part.start, part.count), _part(other, part.start, part.count))
        for part in stretches(one.size_bytes, PIECE_BYTES)
    )


def _part(tensor: Tensor, start: int, num_bytes: int) -> Bytes:
    data = np.empty(num_bytes, np.uint8)
    tensor.read(start, data.data)
    return data
