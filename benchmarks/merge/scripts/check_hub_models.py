"""Runs where transformers is, and nothing of ours: gets published models, and compares a merge with what it is of.

python published.py get NAME...                  downloads them; prints their folders as JSON
python published.py check CLASS MERGED INPUT...  loads all with that class of transformers; prints JSON
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence

import huggingface_hub
import torch
import transformers

FILES = ["*.safetensors", "*.json", "*.txt"]
ELSEWHERE = ["onnx/*", "openvino/*"]


def weights(kind: str, folder: str) -> tuple[dict[str, torch.Tensor], list[str]]:
    """What a user's program gets by name, but for what it was not given and drew itself; and the names of that."""
    model, told = getattr(transformers, kind).from_pretrained(folder, output_loading_info=True, dtype=torch.float32)
    drawn = [*map(str, told["missing_keys"]), *map(str, told["mismatched_keys"])]
    return {name: values for name, values in model.state_dict().items() if name not in drawn}, drawn


def check(kind: str, merged: str, inputs: Sequence[str]) -> dict[str, int]:
    sources = [weights(kind, folder) for folder in inputs]
    result, drawn = weights(kind, merged)
    apart = compared = 0
    for name, values in result.items():
        held = [source[name].double() for source, _ in sources if name in source]
        count = sum((one != 0).double() for one in held)
        mean = sum(held) / torch.clamp(torch.as_tensor(count), min=1)
        apart += int((values != mean.to(values.dtype)).sum())
        compared += values.numel()
    missed = set(drawn) - {name for _, names in sources for name in names}
    return {"compared": compared, "apart": apart, "keys": len(missed)}


def main() -> None:
    what, *words = sys.argv[1:]
    if what == "get":
        found = {
            name: huggingface_hub.snapshot_download(name, allow_patterns=FILES, ignore_patterns=ELSEWHERE)
            for name in words
        }
    else:
        kind, merged, *inputs = words
        found = check(kind, merged, inputs)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
