"""Test helpers that write and read small checkpoints in every supported format."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from spikemesh.kernels import ALL_DTYPES
from spikemesh.utils.files.safetensors_header import pack_header


@dataclass(frozen=True)
class Raw:
    """A tensor as stored in a file: its dtype name, shape and bytes."""

    element: str
    shape: tuple[int, ...]
    data: bytes

    def __post_init__(self) -> None:
        assert len(self.data) == math.prod(self.shape) * ALL_DTYPES[self.element].size_bytes


Tensors = Mapping[str, Raw]


def f32(*values: float, shape: tuple[int, ...] | None = None) -> Raw:
    return Raw("F32", (len(values),) if shape is None else shape, np.array(values, "<f4").tobytes())


def i64(*values: int) -> Raw:
    return Raw("I64", (len(values),), np.array(values, "<i8").tobytes())


def values(raw: Raw) -> list[float]:
    """Return the values of an F32 or I64 tensor as a flat list."""
    return np.frombuffer(raw.data, {"F32": "<f4", "I64": "<i8"}[raw.element]).tolist()  # type: ignore[no-any-return]


def write_safetensors(path: Path, tensors: Tensors, metadata: Mapping[str, str] | None = None) -> Path:
    """Write the tensors in the given order, which need not be sorted by name or size."""
    entries = [(name, raw.element, raw.shape, len(raw.data)) for name, raw in tensors.items()]
    path.write_bytes(pack_header(entries, metadata) + b"".join(raw.data for raw in tensors.values()))
    return path


def write(folder: Path, **inputs: Tensors) -> list[Path]:
    """Write one safetensors file per keyword, which is the file's stem."""
    return [write_safetensors(folder / f"{name}.safetensors", tensors) for name, tensors in inputs.items()]


def read_safetensors(path: Path) -> dict[str, Raw]:
    """Parse a safetensors file independently of the reader under test."""
    data = path.read_bytes()
    end = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:end])
    header.pop("__metadata__", None)
    return {
        name: Raw(entry["dtype"], tuple(entry["shape"]), data[end:][slice(*entry["data_offsets"])])
        for name, entry in header.items()
    }


def read_metadata(path: Path) -> dict[str, str]:
    data = path.read_bytes()
    return json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")]).get("__metadata__", {})  # type: ignore[no-any-return]


def write_shards(folder: Path, tensors: Tensors, num_shards: int = 2) -> Path:
    """Write a sharded checkpoint with an index, assigning tensors to shards round-robin."""
    folder.mkdir()
    weight_map = {}
    for number in range(num_shards):
        name = f"model-{number + 1:05}-of-{num_shards:05}.safetensors"
        shard = {key: tensors[key] for key in list(tensors)[number::num_shards]}
        write_safetensors(folder / name, shard)
        weight_map |= dict.fromkeys(shard, name)
    index = folder / "model.safetensors.index.json"
    index.write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))
    return folder


def write_torch(path: Path, value: object) -> Path:
    import torch

    torch.save(value, path)
    return path


def to_torch_tensors(tensors: Tensors) -> dict[str, object]:
    """Convert to torch tensors in nested dictionaries, with one level for each component of a dotted name."""
    import torch

    from spikemesh.checkpoint.io.torch_file import DTYPE_NAMES

    types = {name: getattr(torch, key.removeprefix("torch.")) for key, name in DTYPE_NAMES.items()}
    nested: dict[str, object] = {}
    for name, raw in tensors.items():
        *parents, leaf = name.split(".")
        node = nested
        for parent in parents:
            node = node.setdefault(parent, {})  # type: ignore[assignment]
        flat = torch.empty(math.prod(raw.shape), dtype=types[raw.element])
        if raw.data:
            flat.view(torch.uint8).numpy()[:] = np.frombuffer(raw.data, np.uint8)
        node[leaf] = flat.reshape(raw.shape)
    return nested


def list_leftovers(folder: Path) -> Sequence[str]:
    """List the `.unfinished` temporary files and folders under `folder`, without the locks inside the latter."""
    return sorted(path.name for path in folder.rglob("?*.unfinished"))
