"""Write safetensors checkpoints with random values and random sparsity masks, using bounded memory.

One pool of 2^24 values is sampled for each kind of tensor (weight, first moment, second moment). A tensor consists of
slices of its pool, which start at random offsets. The moments of a masked weight are zero too. Matrices are sparse,
vectors and scalars are dense, and buffers are equal in all files.
"""

from __future__ import annotations

import itertools
import json
import math
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

SPARSITY = 0.93
POOL_SIZE = 1 << 24
TENSOR_TABLE = Path(__file__).parent / "spiking_lm_1b.json"
DTYPE_BYTES = {"F32": 4, "I64": 8}
BUFFER = "buffer"

Array = npt.NDArray[Any]


@dataclass(frozen=True)
class Entry:
    """One tensor of a checkpoint.

    `kind` is "weight", "exp_avg", "exp_avg_sq" or "buffer". Tensors with the same `source` share a mask.
    """

    name: str
    dtype: str
    kind: str
    shape: tuple[int, ...]
    source: str

    @property
    def num_values(self) -> int:
        return math.prod(self.shape)

    @property
    def num_bytes(self) -> int:
        return self.num_values * DTYPE_BYTES[self.dtype]


def list_published_tensors() -> list[Entry]:
    """List the tensors of the published 1.088-billion-parameter model, with two fp32 moments each (12.2 GiB)."""
    table = json.loads(TENSOR_TABLE.read_text())["tensors"]
    entries = []
    for pattern, dtype, role, shape in table:
        names = sorted({pattern.format(layer=layer) for layer in range(4)})
        kinds = ("weight", "exp_avg", "exp_avg_sq") if role == "param" else (BUFFER,)
        for name, kind in itertools.product(names, kinds):
            prefix = kind if kind.startswith("exp") else "model"
            entries.append(Entry(f"{prefix}.{name}", dtype, kind, tuple(shape), name))
    return entries


def list_square_layers(num_bytes: int, num_layers: int = 60) -> list[Entry]:
    """List `num_layers` square matrices that take about `num_bytes` in total."""
    side = math.isqrt(num_bytes // DTYPE_BYTES["F32"] // num_layers)
    names = [f"layer.{n}.weight" for n in range(num_layers)]
    return [Entry(name, "F32", "weight", (side, side), name) for name in names]


def write(path: Path, entries: Sequence[Entry], *, value_seed: int, mask_seed: int | None) -> Path:
    """Write a checkpoint. If `mask_seed` is None, all weights are zero."""
    # Put the widest dtypes first, so that every tensor is aligned.
    entries = sorted(entries, key=lambda entry: (-DTYPE_BYTES[entry.dtype], entry.name))
    header = _encode_header(entries)
    pools = _sample_pools(value_seed, mask_seed, {entry.kind for entry in entries})
    with path.open("wb") as file:
        file.write(header)
        for entry in entries:
            for piece in _iter_slices(entry, pools, 0 if mask_seed is None else mask_seed):
                file.write(piece.data)
        file.flush()
        os.fsync(file.fileno())
    return path


def read_layout(path: Path) -> dict[str, tuple[str, tuple[int, ...], int, int]]:
    """Return each tensor's dtype, shape, and start and end offsets in the file."""
    with path.open("rb") as file:
        size = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(size))
    header.pop("__metadata__", None)
    return {
        name: (item["dtype"], tuple(item["shape"]), *(8 + size + offset for offset in item["data_offsets"]))
        for name, item in header.items()
    }


def _sample_pools(value_seed: int, mask_seed: int | None, kinds: set[str]) -> dict[str, Array]:
    """Sample the pools: `kind` is the sparse pool for matrices, and `kind*` the dense one for vectors."""
    is_nonzero = (
        None if mask_seed is None else np.random.default_rng(mask_seed).random(POOL_SIZE, dtype=np.float32) >= SPARSITY
    )
    pools = {BUFFER: np.random.default_rng(0).standard_normal(POOL_SIZE >> 4, dtype=np.float32)}
    for kind in sorted(kinds - {BUFFER}):
        rng = np.random.default_rng([value_seed, *kind.encode()])
        if is_nonzero is None:
            pools[kind] = pools[f"{kind}*"] = np.zeros(POOL_SIZE, np.float32)
            continue
        pools[f"{kind}*"] = _sample_values(rng, kind, POOL_SIZE >> 4)
        pools[kind] = np.zeros(POOL_SIZE, np.float32)
        pools[kind][is_nonzero] = _sample_values(rng, kind, int(np.count_nonzero(is_nonzero)))
    return pools


def _sample_values(rng: np.random.Generator, kind: str, size: int) -> Array:
    values = rng.standard_normal(size, dtype=np.float32)
    values[values == 0] = 1
    if kind == "exp_avg_sq":
        return np.maximum(values * values * np.float32(1e-6), np.float32(1e-20))
    return values * np.float32(1e-3 if kind == "exp_avg" else 0.02)


def _iter_slices(entry: Entry, pools: dict[str, Array], mask_seed: int) -> Iterator[Array]:
    """Yield the values of one tensor as slices of its pool."""
    if entry.dtype == "I64":
        yield np.arange(entry.num_values, dtype=np.int64) // 16
        return
    dense = "*" if len(entry.shape) < 2 and entry.kind != BUFFER else ""
    pool = pools[entry.kind + dense]
    rng = np.random.default_rng([0 if entry.kind == BUFFER else mask_seed, *entry.source.encode()])
    remaining = entry.num_values
    while remaining:
        start = int(rng.integers(len(pool)))
        piece = pool[start : start + remaining]
        yield piece
        remaining -= len(piece)


def _encode_header(entries: Sequence[Entry]) -> bytes:
    header: dict[str, object] = {}
    offset = 0
    for entry in entries:
        end = offset + entry.num_bytes
        header[entry.name] = {"dtype": entry.dtype, "shape": list(entry.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
