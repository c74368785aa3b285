"""Play the example with real processes, and write down what the nodes report."""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from benchmarks.model.support.processes import Monitor, count_disk_bytes
from benchmarks.swarm.readme_example_parts.computer import Computer
from benchmarks.swarm.readme_example_parts.example import Example
from benchmarks.swarm.rehearsal_parts.work import count_used_tokens
from benchmarks.swarm.rehearsal_parts.world import read_page
from spikemesh.run.default_folder import get_default_folder
from spikemesh.run.folder import DATA_CACHE
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.event_log import LOG_NAME
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.restore.points import FOLDER_NAME as RESTORE_POINTS
from spikemesh.swarm.codec import decode_ticket
from spikemesh.ui.site.folder import PAGE, get_site_path
from testbed.network.dataset_server import serve_in_thread

LOOPBACK = "--bind", "127.0.0.1:0"
ONE_SEQUENCE = "--set", "micro-batch=1"
"""A guest would otherwise fill the memory that the other nodes need. `plan` states its memory for one sequence too."""

SLOW_FOLDERS = RESTORE_POINTS, DATA_CACHE
"""These reach their planned sizes only after weeks, or at the speed of a GPU, so they are measured apart."""

KILL_AT = 0.4
"""One guest is killed in the middle of the round that follows this share of the rounds."""
POLL_S = 0.5
LOG_PERIOD_S = 30.0
STALL_S = 1800.0


class World:
    """The organizer's computer and those of the volunteers. All their folders and logs are in `root`.

    Attributes:
        raw: The measurements so far. They are saved in `root` with each line of the log, so a failure loses none.
    """

    def __init__(self, stack: ExitStack, root: Path, example: Example, hub_url: str) -> None:
        self.organizer = Computer(root / "organizer", hub_url, example.folder)
        self.steady = Computer(root / "steady", hub_url)
        self.killed = Computer(root / "killed", hub_url)
        self.newcomer = Computer(root / "newcomer", hub_url)
        self.computers = [self.organizer, self.steady, self.killed, self.newcomer]
        self.raw: dict[str, Any] = {"log": [], "rounds": []}
        self._stack = stack
        self._root = root
        self._example = example
        self._start_s = time.monotonic()
        self._logged_s = self._start_s
        self._monitor = stack.enter_context(Monitor(self.computers, ignored=SLOW_FOLDERS))
        for computer in self.computers:
            stack.callback(computer.kill_node)

    @property
    def num_rounds(self) -> int:
        """The number of rounds in which the aggregator has published something."""
        return len(self.raw["rounds"])

    def start_run(self) -> None:
        """Type the organizer's two commands, and serve the page that they write."""
        self.log(self._example.describe())
        self.organizer.run(self._example.init)
        site = get_site_path(self.organizer.folder)
        self.log("the run is created")
        self.organizer.start_node([*self._example.join, *LOOPBACK])
        self.wait_for(self.organizer, "is an aggregator", lambda stats: stats.aggregator)
        if self._example.round_s is not None:
            steer = "admin", "steer", self._example.folder, "--round-s", str(self._example.round_s), "--yes"
            self.organizer.run(steer)
        # Without a relay, guests need the node's address, which the first page cannot have.
        self.wait("the page has an address", lambda: decode_ticket(self._read_commands()["ticket"]).peers[0].addresses)
        server = ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site))
        self._stack.enter_context(serve_in_thread(server))
        page = f"http://127.0.0.1:{server.server_port}/"
        link = "admin", "link", self._example.folder, "volunteers", "--pcs", "10", "--page", page
        self._site_url = self.organizer.run(link).strip()

    def join(self, volunteer: Computer, *options: str) -> None:
        """Type the command that the page shows, with further options."""
        page_options = self._read_commands()["join_options"]
        run_id = bytes.fromhex(self.organizer.read_statistics().run_id)
        volunteer.node_name = f"nodes/{get_default_folder(run_id).name}"
        volunteer.start_node(["join", self._site_url, *page_options, *LOOPBACK, *options])

    def _read_commands(self) -> dict[str, Any]:
        return read_page(get_site_path(self.organizer.folder) / PAGE)["commands"]

    def stop(self, *computers: Computer) -> None:
        for computer in computers:
            computer.request_stop()
        for computer in computers:
            self.raw.setdefault("exit_codes", {})[computer.name] = computer.wait_until_stopped()
            self.log(f"{computer.name} has stopped")

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Wait for `condition`, and take a snapshot whenever a round ends.

        Raises:
            RuntimeError: If a node exits by itself.
            TimeoutError: If neither that happens nor a round ends for `STALL_S`.
        """
        deadline_s = time.monotonic() + STALL_S
        while not condition():
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"this did not happen: {what}. The folders and the logs are in {self._root}")
            time.sleep(POLL_S)
            for computer in self.computers:
                computer.check_node()
            stats = self.organizer.read_statistics()
            if stats is not None and stats.num_aggregator_rounds > self.num_rounds:
                self.raw["rounds"].append(self.take_snapshot())
                self.log(f"round {self.num_rounds} has ended, and rounds last {stats.aggregator.round_s:.0f} s")
                deadline_s = time.monotonic() + STALL_S
            elif time.monotonic() > self._logged_s + LOG_PERIOD_S:
                self._print(f"waiting until {what}. {self._describe_nodes()}")
        self.log(what)

    def wait_for(self, computer: Computer, what: str, condition: Callable[[NodeStatistics], object]) -> None:
        def holds() -> bool:
            stats = computer.read_statistics()
            return stats is not None and bool(condition(stats))

        self.wait(f"{computer.name} {what}", holds)

    def take_snapshot(self) -> dict[str, Any]:
        """Return the time, and the counters of each node that has started."""
        snapshot: dict[str, Any] = {"time_s": round(time.monotonic() - self._start_s, 1)}
        for computer in self.computers:
            if (stats := computer.read_statistics()) is not None:
                snapshot[computer.name] = _summarize(stats)
        return snapshot

    def log(self, text: str) -> None:
        """Note an event, and save the measurements."""
        self.raw["log"].append(self._print(text))
        self.raw["minutes"] = (time.monotonic() - self._start_s) / 60
        self.raw["peak_memory"] = dict(self._monitor.peak_memory)
        self.raw["peak_disk"] = dict(self._monitor.peak_disk)
        (self._root / "raw.json").write_text(json.dumps(self.raw, indent=1) + "\n")

    def _print(self, text: str) -> str:
        self._logged_s = time.monotonic()
        line = f"{self._logged_s - self._start_s:5.0f} s  {text}"
        print(line, file=sys.stderr, flush=True)
        with (self._root / "progress.log").open("a") as file:
            print(line, file=file)
        return line

    def _describe_nodes(self) -> str:
        phrases = []
        for computer in self.computers:
            stats = computer.read_statistics()
            if stats is not None and stats.aggregator is not None:
                phrases.append(f"{stats.num_aggregates} aggregates with {stats.num_tokens:,} tokens")
            elif stats is not None and stats.worker is not None:
                phrases.append(f"{computer.name} is {stats.worker.state} at step {stats.worker.step}")
        return ", ".join(phrases)


@contextmanager
def open_world(root: Path, example: Example, hub_url: str) -> Iterator[World]:
    """Yield a new world, and kill its remaining nodes afterward."""
    shutil.rmtree(root, ignore_errors=True)
    with ExitStack() as stack:
        yield World(stack, root, example, hub_url)


def remove_homes(root: Path) -> None:
    """Delete the computers' folders, which take many gigabytes, but keep their logs."""
    for home in filter(Path.is_dir, root.glob("*")):
        for events in home.glob(f"*/*/{LOG_NAME}"):
            events.rename(root / f"{home.name}.{LOG_NAME}")
        shutil.rmtree(home)


def _summarize(stats: NodeStatistics) -> dict[str, Any]:
    summary = {"key": stats.id, "digest": stats.digest, "set_digest": stats.set_digest}
    summary |= {"sent_bytes": stats.sent_bytes, "received_bytes": stats.received_bytes}
    if stats.aggregator is not None:
        summary["credited_tokens"] = {worker.id: worker.num_tokens for worker in stats.workers}
    if stats.worker is not None:
        summary |= {"step": stats.worker.step, "tokens": stats.worker.num_tokens, "loss": stats.worker.loss}
    if stats.guest is not None:
        summary |= {"submitted": stats.guest.num_submitted, "last_rejection": stats.guest.last_reason}
    return summary


def play_run(world: World, num_rounds: int) -> dict[str, Any]:
    """Have two guests train, kill one of them, and let a newcomer catch up in the last round."""
    raw = world.raw
    world.start_run()
    world.join(world.steady, *ONE_SEQUENCE)
    world.join(world.killed, *ONE_SEQUENCE)

    world.wait("it is time to kill a guest", lambda: world.num_rounds >= KILL_AT * num_rounds)
    middle_s = time.monotonic() + world.organizer.read_statistics().aggregator.round_s / 2
    world.wait("half a round has passed", lambda: time.monotonic() >= middle_s)
    world.killed.kill_node()
    raw["at_kill"] = world.take_snapshot()
    world.killed.start_node(["join"])

    world.wait("the last round begins", lambda: world.num_rounds >= num_rounds - 1)
    world.join(world.newcomer, "--no-train")
    raw["at_join"] = _wait_for_same_updates(world, world.organizer, world.newcomer)
    world.wait("the last round is over", lambda: world.num_rounds >= num_rounds)
    raw["at_end"] = _wait_for_same_updates(world, *world.computers)

    # The aggregator stops last, because it then publishes what the guests have handed over.
    world.stop(world.steady, world.killed, world.newcomer)
    world.stop(world.organizer)
    raw["at_stop"] = world.take_snapshot()
    raw["used_tokens"] = count_used_tokens(world.organizer.folder.path)
    raw["entries"] = _list_entries(world.organizer.folder.path)
    raw["curve"] = [
        [point.num_tokens, point.bits_per_byte] for point in world.organizer.read_statistics().validation_curve
    ]
    raw["slow_folders"] = {name: count_disk_bytes(world.steady.folder.path / name, None) for name in SLOW_FOLDERS}
    world.log("scoring the final model")
    raw["loss"] = json.loads(world.organizer.run(["eval", world.organizer.node_name, "--json"]))["bits_per_byte"]
    world.log("done")
    return raw


def _list_entries(run: Path) -> list[str]:
    """Describe how each round has judged each guest, which explains a lack of credit."""
    records = read_records(run)
    lines = []
    for record in reversed(list(records.iter_newest(len(records)))):
        for entry in record.body.aggregate:
            score = f"the reputation {entry.reputation:.1f}"
            lines.append(f"{entry.key.hex()[:10]}: {entry.num_tokens} tokens, {score}, the weight {entry.weight:.2f}")
    return lines


def _wait_for_same_updates(world: World, *computers: Computer) -> dict[str, Any]:
    """Return a snapshot in which these nodes have the same updates. That says nothing yet about their weights."""
    snapshot: dict[str, Any] = {}

    def have_same_updates() -> bool:
        snapshot.update(world.take_snapshot())
        return len({snapshot.get(computer.name, {}).get("set_digest") for computer in computers}) == 1

    world.wait(f"{len(computers)} nodes have the same updates", have_same_updates)
    return snapshot


def play_steps(world: World, num_steps: int) -> dict[str, Any]:
    """Have one guest join, and take a few steps."""
    guest = world.steady
    world.start_run()
    world.join(guest, *ONE_SEQUENCE)
    for step in range(1, num_steps + 1):
        world.wait_for(
            guest, f"has taken step {step}", lambda stats, step=step: stats.worker and stats.worker.step >= step
        )
        world.raw.setdefault("steps", []).append(world.take_snapshot())
    world.raw["role"] = guest.read_statistics().role
    world.raw["slots"] = world.organizer.read_statistics().aggregator.num_taken_slots
    world.log("done")
    return world.raw
