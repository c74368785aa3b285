"""Download published models, and compare a merge with the mean of its inputs.

This script runs in an environment with transformers, but without spikemesh. Both commands print JSON:

    python check_hub_models.py download NAME...              prints the folder of each model
    python check_hub_models.py check CLASS MERGED INPUT...   loads all models with that transformers class
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence

import huggingface_hub
import torch
import transformers

ALLOW_PATTERNS = ["*.safetensors", "*.json", "*.txt"]
IGNORE_PATTERNS = ["onnx/*", "openvino/*"]


def load_weights(model_class: str, folder: str) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Load a model. Return the weights read from its files, and the names of those that were initialized randomly."""
    model, loading_info = getattr(transformers, model_class).from_pretrained(
        folder, output_loading_info=True, dtype=torch.float32
    )
    random_names = [*map(str, loading_info["missing_keys"]), *map(str, loading_info["mismatched_keys"])]
    return {name: values for name, values in model.state_dict().items() if name not in random_names}, random_names


def check(model_class: str, merged: str, inputs: Sequence[str]) -> dict[str, int]:
    sources = [load_weights(model_class, folder) for folder in inputs]
    result, random_names = load_weights(model_class, merged)
    num_wrong = num_compared = 0
    for name, values in result.items():
        tensors = [source[name].double() for source, _ in sources if name in source]
        count = sum((tensor != 0).double() for tensor in tensors)
        mean = sum(tensors) / torch.clamp(torch.as_tensor(count), min=1)
        num_wrong += int((values != mean.to(values.dtype)).sum())
        num_compared += values.numel()
    missing = set(random_names) - {name for _, names in sources for name in names}
    return {"compared": num_compared, "wrong_elements": num_wrong, "wrong_keys": len(missing)}


def main() -> None:
    action, *arguments = sys.argv[1:]
    if action == "download":
        output = {
            name: huggingface_hub.snapshot_download(
                name, allow_patterns=ALLOW_PATTERNS, ignore_patterns=IGNORE_PATTERNS
            )
            for name in arguments
        }
    else:
        model_class, merged, *inputs = arguments
        output = check(model_class, merged, inputs)
    print(json.dumps(output))


if __name__ == "__main__":
    main()
