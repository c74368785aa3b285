"""A training run of real processes on this machine, which the `membership` benchmark drives by the command line."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.datasets import InMemoryDataset
from spikemesh.lm.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.monitor.statistics import WorkerStatistics
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged

NUM_HONEST = 3
HELD_OUT_BYTES = 256_000
POLL_S = 0.25
HANG_S = 900.0
LOCAL = "--bind", "127.0.0.1:0", "--threads", "1", "--device", "cpu", "--nice", "0"


class Node(NodeProcess):
    """A node with one of the behaviors of `instrumented_node`. Like separate machines, nodes share no admin keys."""

    def __init__(self, path: Path, behavior: str, *options: str) -> None:
        self._measurements = path.with_suffix(".jsonl")
        self.python = "env", f"{ADMIN_KEYS_VARIABLE}={path}.keys", sys.executable
        program = *self.python, "-m", f"{__package__}.instrumented_node", behavior, str(self._measurements)
        super().__init__(RunFolder(path), [*LOCAL, "--name", path.name, *options], program)

    @property
    def worker(self) -> WorkerStatistics | None:
        return (statistics := self.statistics()) and statistics.worker

    @property
    def round(self) -> int:
        return volunteer.round if (volunteer := self.worker) else 0

    @property
    def is_waiting(self) -> bool:
        return (volunteer := self.worker) is not None and volunteer.state in ("paused", "done")

    def read_measurements(self, key: str) -> list[float]:
        lines = self._measurements.read_text().splitlines() if self._measurements.exists() else []
        return [value for name, value in map(json.loads, lines) if name == key]


class LocalRun:
    """An admin's node that does not train, three honest volunteers, and any further volunteers."""

    def __init__(self, root: Path, preset: str, num_rounds: int) -> None:
        root.mkdir()
        self.root = root
        self.num_rounds = num_rounds
        self.admin = Node(root / "admin", "admin", "--no-train")
        self.volunteers: list[Node] = []
        self._swarm = LocalSwarm([self.admin])
        self.loss_nats = float("nan")
        budget_tokens = NUM_HONEST * num_rounds * load_preset(preset).train.round_tokens
        self._execute("init", "--preset", preset, "--tokens", budget_tokens)

    @property
    def honest(self) -> list[Node]:
        return self.volunteers[:NUM_HONEST]

    def _execute(self, subcommand: str, *arguments: object) -> str:
        command = [*self.admin.python, "-m", "spikemesh", *subcommand.split(), self.admin.folder.path, *arguments]
        return subprocess.check_output([*map(str, command)], text=True)

    def command(self, subcommand: str, *arguments: object) -> Any:
        """Run a subcommand on the admin's folder, and return its JSON output."""
        return json.loads(self._execute(subcommand, *arguments, "--json"))

    def read_merged_updates(self) -> list[dict[str, Any]]:
        return [entry for entry in self.command("admin log", "--limit", 0) if entry["state"] == "merged"]

    def add_volunteers(self, **behaviors: str) -> None:
        """Start volunteers with these names and behaviors. Nobody trains until all are ready."""
        for node in self.volunteers:
            write_pause(node.folder.path, Pause(time.time()))
        for name, behavior in behaviors.items():
            self._start_paused(name, behavior)
        self.wait_until(lambda: all(node.is_waiting for node in self.volunteers))
        for node in self.volunteers:
            write_pause(node.folder.path, None)

    def _start_paused(self, name: str, behavior: str) -> None:
        """Start a member with its own invite."""
        index = len(self.volunteers)
        node = Node(self.root / name, behavior, "--seed", str(index))
        node.folder.path.mkdir()
        (node.folder.path / "lock").touch()  # Otherwise `join` refuses a folder that contains files.
        write_pause(node.folder.path, Pause(time.time()))
        node.start(self.command("admin invite", name)["ticket"])
        self.volunteers.append(node)
        self._swarm.workers.append(node)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + HANG_S
        while not condition():
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the run in {self.root} has stopped making progress")
            for node in self._swarm:
                node.check()
            time.sleep(POLL_S)

    @contextlib.contextmanager
    def train(self, **others: str) -> Iterator[None]:
        """Start all volunteers at the same moment, and run the block while they train. Then let them finish.

        `others` maps the names of further volunteers to their behaviors.
        """
        with self._swarm:
            self.admin.start(str(self.admin.folder.path))
            self.admin.wait_for_ticket()
            self.add_volunteers(**{f"honest{index}": "honest" for index in range(NUM_HONEST)}, **others)
            yield
            self.wait_until(self._has_converged)
        self.loss_nats = self._evaluate()

    def _has_converged(self) -> bool:
        admin = self.admin.statistics()
        volunteers = [node.statistics() for node in self.volunteers]
        return have_converged(volunteers) and admin.digest == volunteers[0].digest

    def _evaluate(self) -> float:
        text = bytes(InMemoryDataset.standard_library().held_out_text[:HELD_OUT_BYTES]).decode(errors="ignore")
        (path := self.root / "held_out.txt").write_text(text)
        return self.command("eval", "--data", path)["bits_per_byte"] * np.log(2)
