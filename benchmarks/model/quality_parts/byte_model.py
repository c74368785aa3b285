"""Build the byte model that preceded tokens, and its C runtime, from this repository's history."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from benchmarks import ROOT
from benchmarks.edge.parts.timing import Command, build_runtime_timer

COMMIT = "62977906"
LOSS = 1.579
"""The test loss of its 1 M shape on the books after one CPU hour, in bits per byte."""
TRANSFORMER_LOSS = 1.534
"""The same for the best transformer that read bytes. It had that model's n-gram tables and copy head."""

WRITE_MODEL = """
import sys
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np

# The old package's extension is not compiled. Its layers also exist in plain torch.
sys.modules["spikemesh.kernels.dispatch"] = MagicMock()
from spikemesh.lm.layers import compiled
from spikemesh.lm.model import ModelConfig, initialize, write_model_file

compiled.KERNEL_DEVICES = ()
config = ModelConfig(
    d_model=256, d_ff=640, num_layers=4, density=0.25, fast_weight_heads=2, copy_length=16,
    ngram_order=3, ngram_rows=1406, ngram_dim=64, word_embedding=True, column_embedding=True,
    block_rate=0.19, head_rate=0.2,
)
sample = np.frombuffer(sys.stdin.buffer.read(16 * 256), np.uint8).reshape(16, 256).astype(np.int64)
write_model_file(Path(sys.argv[1]), initialize(config, sample, seed=0).to_weights().quantize("int8"))
"""
"""A script for the package of `COMMIT`, which writes an untrained model of the 1 M shape.

The runtime's speed depends on how often neurons fire, and not on what they have learned. The script calibrates them to
the mean rates of that commit's trained 1 M models, which its `benchmarks/results/books` lists.
"""


def build_byte_model_timer(folder: Path, text: bytes) -> Command:
    """Return the command that times the byte model in int8. The start of `text` calibrates it."""
    tree = folder.resolve() / COMMIT
    tree.mkdir(parents=True, exist_ok=True)
    archive = subprocess.run(["git", "archive", COMMIT, "src", "runtime"], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode != 0:
        raise SystemExit(f"This needs the commit {COMMIT}. Run it in a clone that has the whole history.")
    subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)

    # An editable install redirects the import of spikemesh from a .pth file. The option -S ignores such files.
    search_path = os.pathsep.join([str(tree / "src"), *sys.path])
    model_path = tree / "model.safetensors"
    command = [sys.executable, "-S", "-c", WRITE_MODEL, model_path]
    subprocess.run(command, input=text, env=os.environ | {"PYTHONPATH": search_path}, check=True)
    return [build_runtime_timer(tree, tree / "runtime"), model_path]
