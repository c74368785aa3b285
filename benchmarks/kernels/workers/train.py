"""Train a model step by step. The arguments are `FOLDER sparse|dense THREADS`.

FOLDER holds the inputs that the `train_step` benchmark wrote. `dense` multiplies dense weights with masks, and with
SPIKEMESH_KERNELS=numpy its neurons are loops in torch. The first output line gives the model's size in bytes, and each
later line the loss and peak memory of one step.
"""

from __future__ import annotations

import json
import resource
import sys
from pathlib import Path

import torch
from safetensors.numpy import load_file

from benchmarks.kernels.workers.protocol import serve_steps
from spikemesh.models import ClassicConfig, model_from_flat_tensors
from spikemesh.snn import SparseLinear
from spikemesh.system import keep_freed_memory
from spikemesh.train import AdamW, TrainConfig, sample_batch, train_step

PEAK_UNIT_BYTES = 1024 if sys.platform == "linux" else 1


def main() -> None:
    folder, kind, threads = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    torch.set_num_threads(threads)
    keep_freed_memory()
    configs = json.loads((folder / "config.json").read_text())
    config, train_config = ClassicConfig.from_dict(configs["model"]), TrainConfig.from_dict(configs["train"])
    tensors = load_file(folder / "initial.safetensors")
    text = tensors.pop("text")
    model = model_from_flat_tensors(config, tensors, sparse=kind == "sparse")
    optimizer, steps = AdamW(model, train_config), iter(range(train_config.num_steps))

    def step() -> dict[str, float]:
        index = next(steps)
        sequences = sample_batch(
            text, seed=1, step=index, batch_size=train_config.batch_size, seq_len=train_config.seq_len
        )
        result = train_step(
            model,
            optimizer,
            torch.from_numpy(sequences),
            train_config.lr_at(index / train_config.num_steps),
            train_config,
        )
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * PEAK_UNIT_BYTES
        return {"loss": result.loss, "peak_bytes": peak}

    weight_bytes = sum(values.numel() * values.element_size() for values in model.parameters())
    layers = [layer for layer in model.modules() if isinstance(layer, SparseLinear)]
    pattern_bytes = sum(layer.pattern.num_bytes for layer in layers)
    serve_steps(step, {"weight_bytes": weight_bytes, "pattern_bytes": pattern_bytes}, "cpu" if threads == 1 else "wall")


if __name__ == "__main__":
    main()
