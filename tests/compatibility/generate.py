"""Write the model files and merged checkpoints of a release, which all later versions must read.

`python -m tests.compatibility.generate` writes them to a new folder beside this file, named after the minor version.
Run it for a release that changes one of these formats. **Never change the folder of an earlier version:** if its tests
fail, fix the code.

    models/                 A briefly trained model, with its tokenizer, in each kind of file.
    inputs/, merged/        Checkpoints and their merges.
    expected.json           What the version that wrote these files has read from them.

The folder of 2.0 has only one model file, which must be refused. Its merges were identical to those of 3.0.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from safetensors.torch import save_file

import spikemesh
from spikemesh.kernels.merge.methods import METHODS
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.model.file_format import read_model_file, write_model_file
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from testbed.hang import HANG_S
from tests.run.moderated import LOOPBACK

ROOT = Path(__file__).parent
MINOR_VERSION = ".".join(spikemesh.__version__.split(".")[:2])

TEXT = "".join(f"{number} times {number} is {number * number}, n'est-ce pas, Zoë?\n" for number in range(500))
LINES = [*TEXT.splitlines()[::40], "times times  is\tis is", "語" * 40, "1234567890" * 4]
"""The texts that each model file scores. The last two are longer than a word may be."""

OVERRIDES = {
    "model.vocab_size": 288,
    "model.d_model": 16,
    "model.embedding_divisor": 2,
    "model.d_ff": 16,
    "model.d_memory": 16,
    "model.shuffle_seed": 7,
    "train.inner_steps": 16,
}
"""A very small model with every optional part."""
ROUND_TOKENS = 16 * 4 * 32


def score_in_torch(model: spikemesh.SpikingLM, line: str) -> float:
    """Return the loss of a text in nats."""
    tokens = torch.from_numpy(np.append(END_OF_TEXT, model.config.tokenizer.encode(line)).astype(np.int64))
    with torch.no_grad():
        logits, _ = model(tokens[None, :-1])
    return torch.nn.functional.cross_entropy(logits[0], tokens[1:], reduction="sum").item()


def train_model(scratch: Path) -> spikemesh.SpikingLM:
    text = scratch / "text.txt"
    text.write_bytes(TEXT.encode())
    run = spikemesh.create(scratch / "run", preset="tiny", data=text, overrides=OVERRIDES, tokens=6 * ROUND_TOKENS)
    with spikemesh.join(run, **LOOPBACK) as node:
        node.wait(HANG_S)
    return run.load_model()


def write_models(model: spikemesh.SpikingLM) -> dict[str, Any]:
    model.save_pretrained("models/float.safetensors")
    model.save_pretrained("models/int8.safetensors", quantize="int8")
    model.save_pretrained("models/int4.safetensors", quantize="int4")
    write_model_file(Path("models/dense.safetensors"), read_model_file(Path("models/float.safetensors")), dense=True)
    losses = {}
    for path in sorted(Path("models").iterdir()):
        loaded = spikemesh.SpikingLM.from_pretrained(path)
        losses[path.stem] = {line: score_in_torch(loaded, line) for line in LINES}
    return {"tokens": {line: model.config.tokenizer.encode(line).tolist() for line in LINES}, "losses_nats": losses}


def write_merges() -> dict[str, Any]:
    """Write sparse checkpoints and their merges. Return the arguments of each merge, by the name of its file."""
    Path("inputs").mkdir()
    Path("merged").mkdir()
    paths = [f"inputs/{index}.safetensors" for index in range(5)]
    for index, path in enumerate(paths):
        weight = torch.randn(8, 8) * (torch.rand(8, 8) < 0.7)
        save_file({"weight": weight, "bias": torch.randn(8).bfloat16(), "steps": torch.tensor(index)}, path)
    base, *inputs = paths
    merges: dict[str, Any] = {method: {"inputs": inputs, "method": method} for method in METHODS}
    merges["base"] = {"inputs": inputs, "base": base, "weights": [1, 2, 3, 0.5], "dtype": "f16"}
    merges["selection"] = {"inputs": inputs, "exclude": ["steps"], "take": ["bias=2"]}
    merges["nested"] = {"inputs": ["merged/mean.safetensors", base], "sources": inputs}
    merges["models"] = {"inputs": ["models/float.safetensors", "models/int4.safetensors"]}
    for name, arguments in merges.items():
        spikemesh.merge(out=f"merged/{name}.safetensors", **arguments)
    return {"merges": merges}


def write_release(model: spikemesh.SpikingLM) -> None:
    """Write all files to the current folder."""
    torch.manual_seed(0)
    write_json(Path("expected.json"), write_models(model) | write_merges())


def write_json(path: Path, content: object) -> None:
    path.write_bytes(msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n")


def check_is_anonymous(release: Path, *secrets: str) -> None:
    """Exit if a file reveals something about this machine."""
    for path in release.rglob("*"):
        for text in (*secrets, f"{Path.home()}{os.sep}", str(ROOT.parents[1]), socket.gethostname()):
            # Random bytes would contain a very short name by chance.
            if path.is_file() and len(text) > 3 and text.encode() in path.read_bytes():
                raise SystemExit(f"{path.relative_to(release)} contains {text}")


def main() -> None:
    target = ROOT / MINOR_VERSION
    if (target / "expected.json").exists():
        raise SystemExit(f"{target} exists. Delete it first, but only if that version has not been released.")
    with tempfile.TemporaryDirectory() as scratch_name:
        scratch = Path(scratch_name)
        release = scratch / "release"
        release.mkdir()
        os.environ[ADMIN_KEYS_VARIABLE] = str(scratch / "admin-keys")
        os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"
        with contextlib.chdir(release):
            write_release(train_model(scratch))
        check_is_anonymous(release, scratch.name)
        shutil.copytree(release, target, dirs_exist_ok=True)


if __name__ == "__main__":
    main()
