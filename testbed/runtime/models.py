"""Tiny model files that together reach every branch of the runtime."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

from spikemesh.models.spiking.model import ModelConfig, write_model_file
from spikemesh.models.spiking.model.quantization import WeightFormat
from testbed.runtime.handmade import WITH_MERGES
from testbed.runtime.reference import make_random_weights

BASE = ModelConfig(d_model=8, d_ff=8, density=0.5)
CONFIGS = {
    "smallest": BASE.replace(d_model=1, d_ff=1, density=1.0, conv_size=1, copy_length=1),
    "odd": BASE.replace(d_model=11, d_ff=5, d_memory=7, density=1.0, gate=False, copy_length=255, **WITH_MERGES),
    "wide": BASE.replace(d_model=3, d_ff=70, density=1.0),  # Even its 4-bit rows are longer than a cache line.
    "groups": BASE.replace(d_model=12, embedding_divisor=2, density=0.25, num_layers=2, d_memory=12, **WITH_MERGES),
    "large-events": BASE.replace(d_ff=24, max_event=127, norm=False, d_memory=38),
    "binary": BASE.replace(max_event=1, gate=False, norm=False, copy_length=0),
    "long-context": BASE.replace(d_model=4, embedding_divisor=4, conv_size=32, **WITH_MERGES),
}


def write_tiny_models(folder: Path) -> dict[str, Path]:
    """Write each config in each weight format, and return the files by names such as "odd.int4"."""
    paths = {}
    for config_name, config in CONFIGS.items():
        weights = make_random_weights(config)
        for weight_format in get_args(WeightFormat):
            name = f"{config_name}.{weight_format}"
            paths[name] = folder / f"{name}.safetensors"
            write_model_file(paths[name], weights.quantize(weight_format))
    return paths
