"""Train and score the best model with the command line, as docs/how-to/wikitext.md does.

Its hyperparameters were fixed before it was trained, so no choice depends on its test loss.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.model.support.processes import COMMAND, create_run, export
from benchmarks.model.wikitext_parts.measurement import measure_generation, measure_operations, read_split
from benchmarks.model.wikitext_parts.training import PRECISION
from spikemesh.lm.model import SpikingLM
from spikemesh.lm.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from spikemesh.utils.files import write_file_atomic

PRESET = "base"
OVERRIDES = {"train.num_rounds": 124, "train.weight_decay": 0.2, "outer.topk_fraction": 1.0}
"""Three epochs. A volunteer that trains alone sends nothing, so sparse updates would only cost loss."""

WEIGHT_FORMATS = "float", "int8", "int4"
POLL_S = 5.0


@dataclass(frozen=True)
class BestRun:
    """A run of one volunteer, whose folder is in `checkpoints`."""

    data: Path
    checkpoints: Path

    @property
    def inputs(self) -> dict[str, Any]:
        """Everything that the results depend on."""
        return {name: config.to_dict() for name, config in load_preset(PRESET, OVERRIDES)._asdict().items()}

    @property
    def name(self) -> str:
        return f"best.{hashlib.sha256(json.dumps(self.inputs).encode()).hexdigest()[:8]}"

    @property
    def folder(self) -> RunFolder:
        return RunFolder(self.checkpoints / self.name / "run")

    def train(self, num_threads: int) -> dict[str, Any]:
        """Create or resume the run, and train it to the end. Return its size and the CPU time of all attempts."""
        path, cpu_path = self.folder.path, self.folder.path.with_name("cpu_s")
        if not path.exists():
            create_run(path, PRESET, OVERRIDES, "--data", self.data)
        earlier_s = float(cpu_path.read_text()) if cpu_path.exists() else 0.0
        options = ["--bind", "127.0.0.1:0", "--device", "cpu", "--threads", str(num_threads)]
        with LocalSwarm([node := NodeProcess(self.folder, options)]):
            node.start(str(path))
            while not have_converged([node.statistics()]):
                time.sleep(POLL_S)
                node.check()
                write_file_atomic(cpu_path, str(earlier_s + _read_cpu_seconds(node.pid)).encode())
        statistics = node.statistics()
        assert statistics is not None
        return {
            "num_parameters": statistics.num_parameters,
            "epochs": round(statistics.num_tokens / len(read_split(self.data, "train")), 2),
            "precision": PRECISION,
            "train_cpu_s": round(float(cpu_path.read_text())),
        }

    def test(self, weight_format: str) -> dict[str, Any]:
        """Export the trained model, and return the file's size and test loss. For floats, add the operations."""
        path, start_s = export(self.folder.path, weight_format), sum(os.times()[:4])
        scores = json.loads(subprocess.check_output([*COMMAND, "eval", path, "--data", self.data, "--json"]))
        result = {"bits_per_byte": round(scores["bits_per_byte"], 4), "file_bytes": path.stat().st_size}
        if weight_format == "float":
            result |= measure_operations(SpikingLM.from_pretrained(path), read_split(self.data, "test"))
        return result | {"score_cpu_s": round(sum(os.times()[:4]) - start_s)}

    def time_generation(self) -> dict[str, int]:
        return measure_generation(SpikingLM.from_pretrained(export(self.folder.path, "float")))


def _read_cpu_seconds(pid: int | None) -> float:
    """Return the user and system time of a running process. This needs Linux."""
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
