"""Helpers that write a small base model and LoRA adapters in PEFT's format."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file

Matrix = np.ndarray[Any, Any]
SHAPES = {"l.q_proj.weight": (12, 8), "l.k_proj.weight": (5, 9)}


def write_base(path: Path, *, seed: int = 0, dtype: Any = np.float16) -> dict[str, Matrix]:
    """Write a base with two LoRA targets, a norm, negative zeros and an integer tensor. Return its tensors."""
    rng = np.random.default_rng(seed)
    tensors = {name: rng.normal(0, 0.1, shape).astype(dtype) for name, shape in SHAPES.items()}
    tensors["l.q_proj.weight"][0, 0] = -0.0
    tensors |= {"norm.weight": np.array([1, -0.0, 3], dtype), "ids": np.arange(4)}
    save_file(tensors, path, metadata={"format": "pt", "note": "from the base"})
    return tensors


def write_adapter(
    folder: Path,
    *,
    seed: int,
    rank: int = 3,
    alpha: float = 8,
    dtype: Any = np.float32,
    shapes: Mapping[str, tuple[int, int]] = SHAPES,
    tensors: Mapping[str, Matrix] | None = None,
    **config: object,
) -> dict[str, Matrix]:
    """Write a folder with adapter_config.json and adapter_model.safetensors. Return the tensors."""
    rng = np.random.default_rng(seed)
    folder.mkdir()
    contents: dict[str, Matrix] = dict(tensors or {})
    for name, (out, fan_in) in shapes.items():
        module = "base_model.model." + name.removesuffix(".weight")
        contents[f"{module}.lora_A.weight"] = rng.normal(0, 0.3, (rank, fan_in)).astype(dtype)
        contents[f"{module}.lora_B.weight"] = rng.normal(0, 0.3, (out, rank)).astype(dtype)
    save_file(contents, folder / "adapter_model.safetensors")
    fields = {"peft_type": "LORA", "r": rank, "lora_alpha": alpha, **config}
    (folder / "adapter_config.json").write_text(json.dumps(fields))
    return contents
