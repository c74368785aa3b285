"""Run one step of the `volunteer_memory` benchmark, and print its measurements as JSON.

python memory_worker.py create|train|write FOLDER [D_MODEL D_FF]
"""

from __future__ import annotations

import json
import resource
import sys
from collections.abc import Callable
from pathlib import Path

import spikemesh
from spikemesh.codec import iter_tensor_file_parts, read_tensor_file
from spikemesh.files import write_file_atomic
from spikemesh.models import ClassicConfig, ModelWeights, write_model_file
from spikemesh.outer import OuterConfig
from spikemesh.run.folder import RunFolder
from spikemesh.store import Store
from spikemesh.train import Corpus, TrainConfig, Trainer

TINY_TRAINING = {"train.num_rounds": 2, "train.inner_steps": 2, "train.batch_size": 1, "train.seq_len": 16}


def create(folder: Path, d_model: int, d_ff: int) -> dict[str, int]:
    shape = {"model.d_model": d_model, "model.d_ff": d_ff}
    spikemesh.create(folder, preset="classic-nano", overrides=shape | TINY_TRAINING)
    return {"num_coordinates": RunFolder(folder).read_genesis().num_coordinates}


def train(folder: Path) -> dict[str, int]:
    with spikemesh.join(folder, bind="127.0.0.1:0", threads=1) as run:
        run.wait()
    return {"peak_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024}


def write(folder: Path) -> dict[str, int]:
    """Return the extra memory needed to save the model and the training state."""
    run = RunFolder(folder)
    genesis = run.read_genesis()
    with Store.open(folder) as store:
        initial_tensors = read_tensor_file(store.blobs.get(genesis.init_hash))
    train_config = TrainConfig.from_dict(genesis.train)
    trainer = Trainer(
        ClassicConfig.from_dict(genesis.model),
        train_config,
        OuterConfig.from_dict(genesis.outer),
        initial_tensors,
        Corpus.load(None).get_shard(0, 1),
        seed=0,
    )
    trainer.train(1, 0.0)
    weights = ModelWeights.from_flat(ClassicConfig.from_dict(genesis.model), initial_tensors["theta0"])
    return {
        "model": measure_added_bytes(lambda: write_model_file(folder / "copy.safetensors", weights)),
        "state": measure_added_bytes(
            lambda: write_file_atomic(folder / "state.safetensors", iter_tensor_file_parts(trainer.state()))
        ),
    }


def measure_added_bytes(function: Callable[[], None]) -> int:
    """Return how far resident memory rises above its current level during a call."""
    Path("/proc/self/clear_refs").write_text("5")  # Resets the process's peak memory counter.
    before = _read_status_bytes("VmRSS")
    function()
    return _read_status_bytes("VmHWM") - before


def _read_status_bytes(name: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


if __name__ == "__main__":
    part, folder, *shape = sys.argv[1:]
    print(json.dumps({"create": create, "train": train, "write": write}[part](Path(folder), *map(int, shape))))
