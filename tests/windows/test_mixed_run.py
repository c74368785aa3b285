"""A Windows worker and a Linux worker train one run, while the Windows worker is read, killed and restarted.

Windows refuses to delete or replace a file that is in use, which small runs hide. Here, each delta is large enough to
be memory-mapped, and the disk budget is small enough for old deltas to be deleted. The readers are Windows processes,
because only those take Wine's share locks.

The workers meet in a bucket. Under Wine, each UDP packet is a call to another process, so on a busy machine a direct
download of megabytes is slower than a node accepts. `test_attach.py` connects the two systems directly.

The Linux worker is paused while the Windows worker starts, so that a slow start does not prolong the training.
"""

from __future__ import annotations

import contextlib
import json
import random
import re
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum, auto
from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.models.loading import read_model
from spikemesh.notices import Code
from spikemesh.run.folder import OPTIMIZER, RunFolder
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.run.monitor.event_log import LOG_NAME
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import Pause
from spikemesh.run.stop import stop_node
from spikemesh.swarm.store import get_blob_path
from spikemesh.utils.files.scratch import MAX_HEAP_BYTES
from spikemesh.utils.system.files import TEMP_SUFFIX
from testbed.hang import HANG_S
from testbed.installer import windows
from tests.windows.processes import Processes, is_private

OVERRIDES = {
    # A delta has 4 bits per parameter, so this is about the smallest model whose deltas are mapped.
    "model.d_model": 1024,
    "model.d_ff": 2560,
    "model.density": 1,
    "outer.topk_fraction": 1,
    "train.inner_steps": 1,
    "train.batch_size": 2,
    "train.seq_len": 16,
    "train.learning_rate": 0.002,
    "train.warmup_steps": 2,
}
NODE_OPTIONS = ("--bind", "127.0.0.1:0", "--set=keep-gb=0")
"""A node raises this disk budget to its minimum, which is about 20 deltas."""

LONG_ABSENCE = 20
"""After its last kill, the Windows worker misses this many updates. The deltas that it has are then too old to keep."""


class Stage(StrEnum):
    """What the Windows worker is doing when it is killed."""

    STARTING = auto()
    CATCHING_UP = auto()
    TRAINING = auto()
    SAVING = auto()
    PUBLISHING = auto()


class MixedRun:
    """The two workers. The one on Linux has created the run, and seals it."""

    def __init__(self, root: Path, processes: Processes) -> None:
        self.processes = processes
        self._bucket = root / "bucket"
        self._data = root / "text.txt"
        self._data.write_text("".join(f"{number} is followed by {number + 1}.\n" for number in range(2000)))
        self.run = spikemesh.create(
            root / "linux", data=self._data, buckets=[self._bucket], preset="tiny", overrides=OVERRIDES, tokens="1B"
        )
        self.linux = RunFolder(self.run.path)
        self.windows = RunFolder(root / "Zoë's node")
        self._old_blobs = set[Path]()
        self._start_time_s = 0.0
        self._num_starts = 0

    def start_both(self) -> None:
        ticket = self.run.ticket  # It has no address, because no node is running yet.
        self.run.pause()
        # With the default priority, this worker would starve on a busy machine.
        command = [sys.executable, "-m", "spikemesh", "join", self.linux.path, *NODE_OPTIONS, "--set=nice=0"]
        self.processes.start("linux", command)
        self._start_windows(ticket, "--folder", self.windows.path, "--data", self._data, "--bucket", self._bucket)
        self.processes.wait_until(self.linux.read_statistics)
        self.processes.wait_until(self.windows.read_statistics)
        self.windows.write_pause(Pause(time.time()))

    def _start_windows(self, *arguments: str | Path) -> None:
        self._old_blobs = self._list_blobs()
        self._start_time_s = time.time()
        self._num_starts += 1
        self.processes.start("windows", windows.build_command([*windows.SPIKEMESH, "join", *arguments, *NODE_OPTIONS]))

    def kill_and_restart(self, stage: Stage, num_missed: int) -> None:
        """Kill the Windows worker at `stage`, and start it again after `num_missed` updates of the Linux worker."""
        self._wait_for(stage)
        self.processes.kill("windows")

        self.run.resume()
        num_updates = get_statistics(self.linux).num_own_updates + num_missed
        self.processes.wait_until(lambda: get_statistics(self.linux).num_own_updates >= num_updates)
        self.run.pause()
        self._start_windows(self.windows.path)

    def _wait_for(self, stage: Stage) -> None:
        log = self.windows.path / LOG_NAME
        self.processes.wait_until(lambda: log.read_bytes().count(b'"node_started"') == self._num_starts)
        if stage == Stage.STARTING:
            return
        if stage == Stage.CATCHING_UP:
            self.processes.wait_until(lambda: self._list_blobs() - self._old_blobs)
            return

        # A round ends by saving the optimizer's state, and then publishing the update.
        num_updates = self._wait_for_trainer().num_own_updates
        states = self.windows.path / OPTIMIZER
        old_states = set(states.glob("*.safetensors"))
        if stage == Stage.SAVING:
            self.train_until(lambda: any(states.glob(f"*{TEMP_SUFFIX}")), poll_s=0.02)
        elif stage == Stage.PUBLISHING:
            self.train_until(lambda: set(states.glob("*.safetensors")) - old_states, poll_s=0.02)
        else:
            self.train_until(lambda: get_statistics(self.windows).num_own_updates > num_updates)

    def _wait_for_trainer(self) -> NodeStatistics:
        """Wait until the current Windows process is ready to train, and return its statistics."""
        self.processes.wait_until(lambda: get_statistics(self.windows).time_s > self._start_time_s)
        self.processes.wait_until(lambda: get_statistics(self.windows).worker)
        return get_statistics(self.windows)

    def train_together(self) -> None:
        """Let both workers train, until each has merged a new update of the other."""
        num_by_windows = self._wait_for_trainer().num_own_updates
        num_by_linux = get_statistics(self.linux).num_own_updates
        self.train_until(lambda: count_others_updates(self.linux) > num_by_windows)
        self.train_until(lambda: count_others_updates(self.windows) > num_by_linux)

    def train_until(self, condition: Callable[[], object], poll_s: float = 0.25) -> None:
        """Wait for `condition`. Each worker is paused until the other has its updates, so that neither outruns it."""

        def pace_and_check() -> object:
            for folder, other in permutations([self.linux, self.windows]):
                is_ahead = get_statistics(folder).num_own_updates > count_others_updates(other)
                if is_ahead != (folder.read_pause() is not None):
                    folder.write_pause(Pause(time.time()) if is_ahead else None)
            return condition()

        self.processes.wait_until(pace_and_check, poll_s)

    def train_until_export(self) -> None:
        """Wait for the reader's first export, which follows the deletion of a delta that it has mapped."""

        def has_exported() -> bool:
            check_mapped_deltas_are_deleted(self.windows, self.linux)
            return "export" in self.processes.read_output("reader")

        self.train_until(has_exported)

    def converge_and_stop(self) -> None:
        pause = Pause(time.time())
        self.linux.write_pause(pause)
        self.windows.write_pause(pause)

        def is_quiet(stats: NodeStatistics) -> bool:
            # A status that shows an earlier pause may hide a round that has begun since.
            reason = stats.worker.pause_reason
            is_paused = reason is not None and reason.fields.get("since_s") == pause.since_s
            return is_paused and not stats.is_about_to_average

        def has_converged() -> bool:
            both = [get_statistics(self.linux), get_statistics(self.windows)]
            return all(map(is_quiet, both)) and both[0].set_digest == both[1].set_digest

        self.processes.wait_until(has_converged)
        windows.run(*windows.SPIKEMESH, "stop", self.windows.path)
        stop_node(self.linux.path)
        self.processes.wait_for_exit("windows")
        self.processes.wait_for_exit("linux")

    def _list_blobs(self) -> set[Path]:
        return set(self.windows.path.glob("blobs/*/*"))


def get_statistics(folder: RunFolder) -> NodeStatistics:
    stats = folder.read_statistics()
    assert stats is not None
    return stats


def count_others_updates(folder: RunFolder) -> int:
    stats = get_statistics(folder)
    return stats.num_updates - stats.num_own_updates


def read_events(folder: RunFolder) -> list[dict[str, Any]]:
    *lines, _unfinished = (folder.path / LOG_NAME).read_bytes().split(b"\n")
    return [json.loads(line) for line in lines]


@contextlib.contextmanager
def watch_dashboard(folder: RunFolder, processes: Processes) -> Iterator[list[dict[str, Any]]]:
    """Serve the dashboard from Windows, and yield a list that collects the changes that a page receives."""
    processes.start("dashboard", windows.build_command([*windows.SPIKEMESH, "dashboard", folder.path]))
    processes.wait_until(lambda: "Ctrl-C" in processes.read_output("dashboard"))
    url = re.findall(r"http://\S+", processes.read_output("dashboard"))[0]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    changes: list[dict[str, Any]] = []
    is_done = False

    def follow() -> None:
        with opener.open(f"{url}events", timeout=HANG_S) as stream:
            while not is_done:
                changes.append(json.loads(stream.readline().removeprefix(b"data: ")))
                stream.readline()

    with ThreadPoolExecutor(1) as thread:
        page = thread.submit(follow)
        try:
            yield changes
        finally:
            is_done = True
        page.result()
    processes.kill("dashboard")


def shuffle_stages(num_kills: int) -> list[Stage]:
    stages = list(Stage) * (num_kills // len(Stage))
    random.Random(2).shuffle(stages)
    return stages


@pytest.mark.parametrize(
    "stages",
    [
        pytest.param([Stage.SAVING, Stage.CATCHING_UP], id="2 kills"),
        pytest.param(shuffle_stages(20), id="20 kills", marks=pytest.mark.long),
    ],
)
def test_windows_worker_survives_kills_and_readers(tmp_path: Path, stages: Sequence[Stage]) -> None:
    model_file = tmp_path / "model.safetensors"
    with Processes(tmp_path) as processes:
        mixed = MixedRun(tmp_path, processes)
        folder = mixed.windows
        mixed.start_both()
        reader = [windows.PYTHON, Path(__file__).with_name("read_folder.py"), folder.path, model_file]
        processes.start("reader", windows.build_command(reader))
        with watch_dashboard(folder, processes) as changes:
            mixed.train_together()
            for stage in stages[:-1]:
                mixed.kill_and_restart(stage, num_missed=1)
            mixed.kill_and_restart(stages[-1], num_missed=LONG_ABSENCE)
            mixed.train_together()
            mixed.train_until_export()
            check_secrets_are_private(folder)
            mixed.converge_and_stop()
        processes.kill("reader")

    # Nothing has failed quietly.
    events = [event for event in read_events(folder) if event["event"] != Code.GREETING_FAILED]  # It has no address.
    assert not [event for event in events if event["level"] == "error" or "failed" in event["event"]]
    assert not (folder.path / "corrupt").exists()
    nodes = [change["node"] for change in changes if "node" in change]
    assert all(node["digest"] for node in nodes), "the dashboard could not read the status"
    assert {node["is_running"] for node in nodes} == {True, False}

    # Both systems have the same model, which has learned from both.
    status = json.loads(windows.run(*windows.SPIKEMESH, "status", folder.path, "--json"))
    weights = read_merged_weights(mixed.linux.path)
    assert status["digest"] == get_statistics(mixed.linux).digest == weights.digest.hex()
    assert status["num_own_updates"] >= 2 + stages.count(Stage.TRAINING)
    assert get_statistics(mixed.linux).num_own_updates >= LONG_ABSENCE
    windows.run(*windows.SPIKEMESH, "export", folder.path, "--out", model_file, "--force")
    np.testing.assert_equal(read_model(model_file).arrays, read_model(mixed.linux.path).arrays)
    dataset = get_statistics(mixed.linux).dataset
    assert dataset is not None
    first, *_, last = dataset.loss_curve_nats
    assert last.loss_nats < 0.8 * first.loss_nats

    # The deleted deltas are gone under any name, and so is everything that a kill has left unfinished.
    updates = [record.body for record in weights.records.iter_visible()]
    assert min(update.delta_bytes for update in updates) > MAX_HEAP_BYTES
    kept = [update for update in updates if get_blob_path(folder.path / "blobs", update.delta_hash).exists()]
    assert sum(update.delta_bytes for update in kept) <= status["budget_bytes"]
    assert not list(folder.path.rglob(f"*{TEMP_SUFFIX}"))


def check_mapped_deltas_are_deleted(folder: RunFolder, sealer: RunFolder) -> None:
    """After a plain `unlink`, a mapped file would keep its name, and the deltas would pile up without any error."""
    updates = [record.body for record in read_records(sealer.path)]
    kept = [update for update in updates if get_blob_path(folder.path / "blobs", update.delta_hash).exists()]
    kept_bytes = sum(update.delta_bytes for update in kept)
    assert kept_bytes <= 2 * get_statistics(folder).budget_bytes, "deleted deltas are still on disk"


def check_secrets_are_private(folder: RunFolder) -> None:
    for name in ("ticket", "identity.key", "invite.key", "backup/invite.key"):
        assert is_private(folder.path / name), name
    assert not is_private(folder.status_path)
