"""One part of `memory.py` in a process of its own: python memory_worker.py create|train|write FOLDER [WIDTH HIDDEN]"""

from __future__ import annotations

import json
import resource
import sys
from collections.abc import Callable
from pathlib import Path

import spikemesh
from spikemesh.codec import iter_tensor_file_parts, read_tensor_file
from spikemesh.files import write_file_atomic
from spikemesh.models import ClassicConfig
from spikemesh.outer import OuterConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_file import save_model
from spikemesh.store import Store
from spikemesh.train import Corpus, TrainConfig, Trainer

STEPS = {"train.num_rounds": 2, "train.inner_steps": 2, "train.batch_size": 1, "train.seq_len": 16}


def create(folder: Path, width: int, hidden: int) -> dict[str, int]:
    shape = {"model.d_model": width, "model.d_ff": hidden}
    spikemesh.create(folder, overrides=shape | STEPS)
    return {"num_coordinates": RunFolder(folder).read_genesis().num_coordinates}


def train(folder: Path) -> dict[str, int]:
    with spikemesh.join(folder, bind="127.0.0.1:0", threads=1) as run:
        run.wait()
    return {"peak_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024}


def write(folder: Path) -> dict[str, int]:
    """What writing adds to what is there anyway."""
    run = RunFolder(folder)
    genesis = run.read_genesis()
    with Store.open(folder) as store:
        start = read_tensor_file(store.blobs.get(genesis.init_hash))
    train_config = TrainConfig.from_dict(genesis.train)
    learner = Trainer(ClassicConfig.from_dict(genesis.model), train_config, OuterConfig.from_dict(genesis.outer), start, Corpus.load(None).get_shard(0, 1), seed=0)
    learner.train(1, 0.0)
    theta = start["theta0"]
    return {
        "model": added_bytes(lambda: save_model(folder / "again.safetensors", genesis, start, theta, bytes(32))),
        "state": added_bytes(lambda: write_file_atomic(folder / "state.safetensors", iter_tensor_file_parts(learner.state()))),
    }


def added_bytes(work: Callable[[], None]) -> int:
    Path("/proc/self/clear_refs").write_text("5")  # the peak counts from now on
    before = _status_bytes("VmRSS")
    work()
    return _status_bytes("VmHWM") - before


def _status_bytes(name: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


if __name__ == "__main__":
    part, folder, *shape = sys.argv[1:]
    print(json.dumps({"create": create, "train": train, "write": write}[part](Path(folder), *map(int, shape))))
