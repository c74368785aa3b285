"""Train one run of the `swarm_scaling` benchmark, or load its cached result."""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from fractions import Fraction
from pathlib import Path
from typing import Any, Literal
from unittest import mock

import torch

from benchmarks.common.cache import Rerun, load_or_measure
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.processes import LOCAL, create_run, wait_until
from benchmarks.swarm.support import emulation
from benchmarks.swarm.support.emulation import NO_DELAYS, Delays, Floats, Task
from spikemesh.diloco.outer import step
from spikemesh.lm.loading import read_model_config
from spikemesh.lm.model import ModelConfig
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import InnerOptimizer
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from tests.support.sealing import get_visible

PRESET = "nano"
LATENCY_STEPS = 2.0
SPARSELOCO_ERROR_DECAY = 0.95

DELAYS = {"background": Delays(publishing=2, rebase=1), "late": Delays(publishing=4, rebase=1)}
"""The delays of background jobs, in rounds of 22 steps.

"background" is `1b` on a T4, as a fraction of a round. That round has 128 steps of an estimated 0.9 s. The host needs
about 10 s to publish it, and at most 2 s to rebase, which is rounded up to a step. "late" has a host that is half as
fast, or a GPU that is twice as fast.
"""

Method = Literal[
    "swarm",
    "processes",
    "background",
    "late",
    "no_floor",
    "centralized",
    "diloco",
    "sparseloco",
]


@dataclass(frozen=True)
class Run:
    """One training run of `nano`.

    Attributes:
        method: "swarm" emulates our outer optimizer, and "processes" runs it in real nodes. "no_floor" leaves out the
            floor of Adam's moments. The keys of `DELAYS` emulate it with jobs in the background.
        rounds: The budget, in rounds per volunteer.
        outer_lr: The outer learning rate of DiLoCo and SparseLoCo.
        outer_momentum: The Nesterov momentum of DiLoCo.
        seed: The seed of the batches.
    """

    method: Method
    volunteers: int = 4
    rounds: int = 24
    topk: Fraction = Fraction(1, 4)
    outer_lr: float = 1.0
    outer_momentum: float = 0.0
    seed: int = 0

    @property
    def name(self) -> str:
        parts = [PRESET, self.method, f"{self.volunteers}x{self.rounds}"]
        if self.method not in ("centralized", "diloco"):
            parts.append(f"top{self.topk.numerator}_{self.topk.denominator}")
        if self.method in ("diloco", "sparseloco"):
            parts.append(f"lr{self.outer_lr:g}" + (f"_momentum{self.outer_momentum:g}" * bool(self.outer_momentum)))
        if self.seed:
            parts.append(f"seed{self.seed}")
        return ".".join(parts)

    @property
    def overrides(self) -> dict[str, float]:
        budget_tokens = self.volunteers * self.rounds * load_preset(PRESET).train.round_tokens
        return {"train.budget_tokens": budget_tokens, "outer.topk_fraction": float(self.topk)}

    def describe(self) -> dict[str, Any]:
        """Return everything that the result depends on, for use as a cache key."""
        config, train_config, _ = load_preset(PRESET, self.overrides)
        inputs = asdict(self) | {"topk": str(self.topk), "model": PRESET, "train": train_config.to_dict()}
        del inputs["seed"]  # It is part of the name.
        inputs["config"] = config.to_dict()  # It has no merges yet. They follow from the text and `vocab_size`.
        if self.method not in ("centralized", "diloco", "sparseloco"):
            inputs["outer"] = {
                "weight": step.compute_update_weight(float(self.topk), self.volunteers),
                "momentum": [round(step.compute_momentum(float(self.topk), self.volunteers, t), 4) for t in (1, 100)],
                "unsent_decay": step.UNSENT_DECAY,
            }
        if self.method in DELAYS:
            inputs["delays"] = DELAYS[self.method]._asdict()
        return inputs


def measure(run: Run, rerun: Rerun = None, *, folder: str = "swarm_scaling") -> Mapping[str, Any]:
    """Return the run's held-out `loss` in nats per byte, and the `sent_bytes` of one volunteer in the whole run."""
    return load_or_measure(folder, run.name, run.describe(), lambda: _train(run), rerun=rerun)


def _train(run: Run) -> dict[str, Any]:
    torch.set_num_threads(1)
    start_s = time.monotonic()
    corpus = InMemoryDataset.dictionary()
    config, train_config, outer_config = load_preset(PRESET, run.overrides)
    model = emulation.initialize_on_text(config, corpus.train_text, train_config.seq_len)
    task = Task(model, corpus, train_config, outer_config, run.seed, in_background=run.method in DELAYS)
    if run.method == "processes":
        run_config, theta, sent_bytes = _train_processes(run, corpus)
        task = task.with_run_model(run_config, theta)
    else:
        theta, sent_bytes = _emulate(run, task)
    return {
        "loss": round(task.compute_loss(theta), 4),
        "sent_bytes": sent_bytes // run.volunteers,
        "num_parameters": len(theta),
        "seconds": round(time.monotonic() - start_s),
    }


def _emulate(run: Run, task: Task) -> tuple[Floats, int]:
    if run.method == "centralized":
        return emulation.run_centralized(task, run.volunteers), 0
    workers = task.make_workers(run.volunteers)
    config = task.train_config
    if run.method == "diloco":
        last = emulation.run_diloco(workers, config, run.outer_lr, run.outer_momentum)
    elif run.method == "sparseloco":
        last = emulation.run_sparseloco(workers, config, run.outer_lr, SPARSELOCO_ERROR_DECAY)
    else:
        volunteers = emulation.stagger(workers, config.inner_steps, DELAYS.get(run.method, NO_DELAYS))
        with _ablate(run.method):
            *_, last = emulation.run_swarm(volunteers, config, LATENCY_STEPS)
    return last.theta, last.sent_bytes


def _ablate(method: Method) -> contextlib.AbstractContextManager[object]:
    if method == "no_floor":
        return mock.patch.object(InnerOptimizer, "floor_second_moments", lambda *_: None)
    return contextlib.nullcontext()


def _train_processes(run: Run, corpus: InMemoryDataset) -> tuple[ModelConfig, Floats, int]:
    """Train with `spikemesh join` processes that exchange updates over QUIC. All start their first round together."""
    with tempfile.TemporaryDirectory() as root:
        # Given the whole dictionary, the nodes would hold out other text, and train on that which scores the run.
        data = f"{root}/train.txt"
        Path(data).write_bytes(bytes(corpus.train_text))
        folders = [RunFolder(Path(root) / f"volunteer{index}") for index in range(run.volunteers)]
        create_run(folders[0].path, PRESET, run.overrides, "--data", data)
        volunteers = [
            NodeProcess(folder, [*LOCAL, "--data", data, "--seed", str(i)]) for i, folder in enumerate(folders)
        ]
        with LocalSwarm(volunteers):
            start_together(volunteers)
            wait_until(volunteers, lambda: have_converged([volunteer.statistics() for volunteer in volunteers]))
        merged = read_merged_weights(folders[0].path)
        config = read_model_config(folders[0].read_genesis())
    return config, merged.theta, sum(body.delta_bytes for body in get_visible(merged.records).values())


def start_together(volunteers: Sequence[NodeProcess]) -> None:
    """Start the processes, of which the first has the run, and let them begin their first round at the same time."""
    for index, volunteer in enumerate(volunteers):
        volunteer.folder.path.mkdir(exist_ok=True)
        (volunteer.folder.path / "lock").touch()  # Otherwise `join` refuses a folder that contains files.
        write_pause(volunteer.folder.path, Pause(time.time()))
        volunteer.start(volunteers[0].wait_for_ticket() if index else str(volunteer.folder.path))
    wait_until(volunteers, lambda: all(map(_is_paused, volunteers)))
    for volunteer in volunteers:
        write_pause(volunteer.folder.path, None)


def _is_paused(volunteer: NodeProcess) -> bool:
    statistics = volunteer.statistics()
    return bool(statistics and statistics.worker and statistics.worker.state == "paused")
