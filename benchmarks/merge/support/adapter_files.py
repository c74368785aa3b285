"""Write a random bf16 base model and random LoRA adapters in PEFT's format, using bounded memory."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import IO

import numpy as np
import numpy.typing as npt

from spikemesh.files.safetensors_header import pack_header

RANK, ALPHA = 16, 32
POOL_SIZE = 1 << 22
CHUNK_SIZE = 1 << 20
BFloat16Bits = npt.NDArray[np.uint16]


def build_llama_shapes(num_layers: int, width: int, d_ff: int, vocab_size: int) -> dict[str, tuple[int, int]]:
    """Return the weight shapes of a Llama with one key-value head per eight query heads."""
    shapes = {"model.embed_tokens.weight": (vocab_size, width), "lm_head.weight": (vocab_size, width)}
    for layer in range(num_layers):
        prefix = f"model.layers.{layer}"
        for name in ("q", "o"):
            shapes[f"{prefix}.self_attn.{name}_proj.weight"] = (width, width)
        for name in ("k", "v"):
            shapes[f"{prefix}.self_attn.{name}_proj.weight"] = (width // 8, width)
        for name in ("gate", "up"):
            shapes[f"{prefix}.mlp.{name}_proj.weight"] = (d_ff, width)
        shapes[f"{prefix}.mlp.down_proj.weight"] = (width, d_ff)
    return shapes


def write_base(path: Path, tensors: Mapping[str, tuple[int, int]]) -> None:
    """Write normally distributed weights with a standard deviation of 0.02."""
    _write(path, {name: (size, 0.02) for name, size in tensors.items()}, np.random.default_rng(0))


def write_adapter(folder: Path, tensors: Mapping[str, tuple[int, int]], index: int) -> None:
    """Write a bf16 adapter of rank 16 for every projection. `index` selects the random seed."""
    folder.mkdir(exist_ok=True)
    factors = {}
    for name, (fan_out, fan_in) in tensors.items():
        if name.startswith("model.layers"):
            module = "base_model.model." + name.removesuffix(".weight")
            factors[f"{module}.lora_A.weight"] = ((RANK, fan_in), 0.02)
            factors[f"{module}.lora_B.weight"] = ((fan_out, RANK), 0.005)
    _write(folder / "adapter_model.safetensors", factors, np.random.default_rng(1 + index))
    config = {"peft_type": "LORA", "r": RANK, "lora_alpha": ALPHA}
    (folder / "adapter_config.json").write_text(json.dumps(config))


def _write(path: Path, tensors: Mapping[str, tuple[tuple[int, int], float]], rng: np.random.Generator) -> None:
    pool = rng.standard_normal(POOL_SIZE, np.float32)
    pools = {std: _to_bfloat16(pool * std) for std in {d for _, d in tensors.values()}}
    entries = [(name, "BF16", size, 2 * math.prod(size)) for name, (size, _) in tensors.items()]
    with path.open("wb", buffering=0) as file:
        file.write(pack_header(entries, {"format": "pt"}))
        for size, std in tensors.values():
            _write_values(file, pools[std], math.prod(size), rng)


def _write_values(file: IO[bytes], pool: BFloat16Bits, count: int, rng: np.random.Generator) -> None:
    for start in range(0, count, CHUNK_SIZE):
        size = min(CHUNK_SIZE, count - start)
        offset = int(rng.integers(0, POOL_SIZE - size))
        file.write(pool[offset : offset + size].tobytes())


def _to_bfloat16(values: npt.NDArray[np.float32]) -> BFloat16Bits:
    """Truncate to bf16. Rounding is unnecessary, because the values are random."""
    return (values.view(np.uint32) >> 16).astype(np.uint16)
