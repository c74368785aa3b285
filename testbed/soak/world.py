"""The nodes of a soak, their network and their disks.

Each node is behind its own NAT and has its own small disk. These are the roles:

    admin      The founder, which is a sealer and has the admin key.
    witness    A sealer that also uses the bucket. It runs from start to end, so that a leak has time to show.
    sealer     The third sealer. When it is lost, a newcomer takes this role.
    remote     A member that has only the bucket.
    restless   A member that is killed again and again, during all other faults.
    mallory    A member with its own invite, which is banned and keeps running.
"""

from __future__ import annotations

import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import msgspec
import numpy as np

from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.handle import Run
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.swarm.codec import decode_ticket, encode_ticket
from spikemesh.swarm.transport import PeerAddress
from testbed.hang import HANG_S
from testbed.machine import small_disk
from testbed.network.lab import Lab, both_ways
from testbed.network.servers import RelayProcess
from testbed.soak.node import NUM_COORDINATES
from testbed.soak.processes import SoakNode, take_sample
from testbed.soak.schedule import SEALERS, iter_background_kills
from testbed.soak.verdict import Sample
from testbed.volunteers.join import create_fake_run

Result = TypeVar("Result")

BUDGET_BYTES = 11_000_000
"""About 1,000 deltas, so that every node deletes deltas for most of an hour."""

BALLAST = ".ballast"
POLL_S = 0.25
SAMPLE_S = 5.0
LOSS = 0.01
DELAY_S = 0.01
MODEL = replace(LANGUAGE_MODEL, make_evaluator=lambda genesis, config, settings: lambda theta: 1.0)


class World:
    """A run in the folder `root`. Everything that it starts or mounts ends with `stack`.

    Setting `interrupt` makes the next wait raise `KeyboardInterrupt`. A signal handler that raised it at once could do
    so between a mount and the registration of its cleanup.

    Attributes:
        members: The nodes that must converge, by role.
        nodes: All nodes that have ever run.
        forbidden: The updates that a ban or a rollback must have removed.
        samples: The measurements of the witness.
        chores: Generators that advance by one step at every poll, whatever the soak is waiting for.
    """

    def __init__(self, root: Path, stack: ExitStack, interrupt: threading.Event) -> None:
        self.root = root
        self.members: dict[str, SoakNode] = {}
        self.nodes: list[SoakNode] = []
        self.forbidden: set[bytes] = set()
        self.samples: list[Sample] = []
        self.chores: dict[str, Iterator[None]] = {}
        self.num_background_kills = 0
        self._stack = stack
        self._interrupt = interrupt
        self._start_s = time.monotonic()
        self._lab = stack.enter_context(Lab())
        self._relay = RelayProcess(self._lab.host("relay"))
        self._relay.start()
        stack.callback(self._relay.kill)
        self._cut: tuple[SoakNode, ...] = ()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._start_s

    def log(self, text: str) -> None:
        line = f"{time.strftime('%H:%M:%S')} {self.elapsed_s:6.0f} s  {text}\n"
        sys.stderr.write(line)
        with (self.root / "soak.log").open("a") as file:
            file.write(line)

    # --- Nodes

    def found(self, seed: int) -> None:
        """Create the run, start all roles, and let them train."""
        (self.root / "text.txt").write_text("The trainer ignores this text.\n" * 1000)
        admin = self._add_node("admin", str(self.root / "admin"), "--relay", self._relay.url)
        create_fake_run(admin.folder.path, np.linspace(-1, 1, NUM_COORDINATES, dtype=np.float32))
        self.members["admin"] = admin
        self.restart(admin)
        self.members["witness"] = self.join("witness", "--bucket", str(self.root / "bucket"))
        self.members["sealer"] = self.join("sealer")
        self.members["restless"] = self.join("restless")
        self.members["mallory"] = self.join("mallory", ticket=self.command(admin, lambda run: run.invite("mallory")))
        self.wait_until_up(*self.members.values())
        self.members["remote"] = self.join_by_bucket("remote")
        self.name_sealer(self.members["witness"])
        self.name_sealer(self.members["sealer"])
        self.wait_until_up(self.members["remote"])
        self.wait("a first seal", lambda: all(node.statistics().num_sealed for node in self.members.values()))
        self.chores["kills"] = self._kill_in_background(seed)
        self.chores["samples"] = self._sample_witness()

    def join(self, name: str, *options: str, ticket: str | None = None) -> SoakNode:
        node = self._add_node(name, ticket or self.members["admin"].wait_for_ticket(), *options)
        node.launch()
        return node

    def join_by_bucket(self, name: str, *options: str) -> SoakNode:
        ticket = decode_ticket(self.members["witness"].wait_for_ticket())
        nobody = PeerAddress(id=ticket.peers[0].id, addresses=())
        text = encode_ticket(ticket.run_id, [nobody], invite=ticket.invite, relays="none")
        return self.join(name, "--bucket", str(self.root / "bucket"), *options, ticket=text)

    def _add_node(self, name: str, source: str, *options: str) -> SoakNode:
        folder = self.root / name
        folder.mkdir()
        self._stack.enter_context(small_disk(folder, "128m"))
        keys = os.environ[ADMIN_KEYS_VARIABLE] if name == "admin" else "/nonexistent"
        common = ["--name", name, "--keep-gb", str(BUDGET_BYTES / 1e9), "--data", str(self.root / "text.txt")]
        host = self._lab.host(name, nat=True)
        node = SoakNode(folder, host, source, [*common, "--json-lines", *options], [f"{ADMIN_KEYS_VARIABLE}={keys}"])
        self._stack.callback(_kill_and_copy, node)
        self.nodes.append(node)
        self.cut_off(*self._cut)  # This adds the new host to the delay line.
        return node

    def restart(self, node: SoakNode) -> None:
        node.launch()
        self.wait_until_up(node)

    def stop(self, *nodes: SoakNode) -> None:
        """Stop nodes with SIGTERM, and require that they exit cleanly."""
        for node in nodes:
            node.shut_down()
        self.wait("the nodes stop", lambda: all(node.pid is None for node in nodes))

    def cut_off(self, *nodes: SoakNode) -> None:
        """Cut these nodes off from the relay, and so from all their peers. Reconnect all others."""
        self._cut = nodes
        pairs = both_ways([node.host for node in nodes], [self._lab.hosts["relay"]])
        self._lab.set_faults(loss=LOSS, delay_s=DELAY_S, cut=pairs)

    def command(self, node: SoakNode, call: Callable[[Run], Result]) -> Result:
        """Give a command to a running node. The chores continue meanwhile."""
        future: Future[Result] = Future()

        def work() -> None:
            try:
                future.set_result(call(Run(node.folder, MODEL)))
            except Exception as error:  # noqa: BLE001
                future.set_exception(error)

        threading.Thread(target=work, daemon=True).start()  # An executor would not let a hanging soak exit.
        self.wait(f"{node.name} answers a command", future.done)
        return future.result()

    def name_sealer(self, node: SoakNode) -> None:
        self.command(self.members["admin"], lambda run: run.add_sealer(node.key))

    def activate(self, role: str) -> None:
        """If this role is a sealer, have it seal now. It then has the first turn."""
        if role in SEALERS:
            self.command(self.members[role], Run.sync)

    # --- Waiting

    def wait(self, what: str, condition: Callable[[], object], timeout_s: float = HANG_S) -> None:
        """Wait for `condition`, do the chores meanwhile, and fail if a node exits without a reason."""
        deadline_s = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < deadline_s, f"this did not happen within {timeout_s:.0f} s: {what}"
            time.sleep(POLL_S)
            if self._interrupt.is_set():
                raise KeyboardInterrupt
            for node in self.nodes:
                code = node.supervise()
                if code is not None:
                    self.log(f"  {node.name} has exited with code {code}")
            for chore in self.chores.values():
                next(chore, None)

    def sleep_until(self, time_s: float) -> None:
        self.wait("time passes", lambda: self.elapsed_s >= time_s, math.inf)

    def wait_until_up(self, *nodes: SoakNode) -> None:
        for node in nodes:
            self.wait(f"{node.name} starts", node.read_status)

    def wait_for_updates(self, node: SoakNode, count: int) -> None:
        target = node.num_acknowledged + count
        self.wait(f"{node.name} publishes", lambda: node.num_acknowledged >= target)

    def wait_until_spread(self) -> None:
        """Wait until every member has as many updates of each member as their signer has now."""
        counts = {node.key: node.statistics().num_own_updates for node in self.members.values()}

        def has_all(node: SoakNode) -> bool:
            status = node.read_status()
            shares = {} if status is None else {share.id: share.num_updates for share in status.workers}
            return all(shares.get(key, 0) >= count for key, count in counts.items())

        for node in self.members.values():
            self.wait(f"{node.name} has everyone's updates", lambda node=node: has_all(node))

    def settle(self, *followers: SoakNode) -> None:
        """Hold all trainers, and wait until the members and `followers` have the same records. This ignores sums."""
        members = list(self.members.values())
        for node in members:
            node.hold()
        self.wait("all trainers are held", lambda: all(node.is_held for node in members))
        held_s = time.time()

        def is_settled() -> bool:
            reports = [node.read_status(held_s) for node in (*members, *followers)]
            if any(report is None or report.is_about_to_average for report in reports):
                return False
            return len({report.set_digest for report in reports}) == 1

        self.wait("all nodes have the same records", is_settled)

    def release(self) -> None:
        for node in self.members.values():
            node.release()

    # --- Chores

    def _kill_in_background(self, seed: int) -> Iterator[None]:
        node = self.members["restless"]
        for kill in iter_background_kills(seed):
            target = node.num_acknowledged + kill.num_updates
            while node.num_acknowledged < target:
                yield
            yield from self._pause(kill.delay_s)
            node.kill()
            self.num_background_kills += 1
            self.log("  restless is killed")
            yield from self._pause(kill.down_s)
            node.launch()

    def _sample_witness(self) -> Iterator[None]:
        node = self.members["witness"]
        while node.pid is not None:
            status = node.statistics()
            sample = take_sample(node.pid, self.elapsed_s, status.num_records, status.sealers[0] == status.id)
            self.samples.append(sample)
            with (self.root / "samples.jsonl").open("ab") as file:
                file.write(msgspec.json.encode(sample) + b"\n")
            yield from self._pause(SAMPLE_S)

    def _pause(self, duration_s: float) -> Iterator[None]:
        end_s = self.elapsed_s + duration_s
        while self.elapsed_s < end_s:
            yield


def _kill_and_copy(node: SoakNode) -> None:
    """Copy a node's folder off its disk, which is about to be unmounted."""
    node.kill()
    path = node.folder.path
    shutil.copytree(path, path.with_suffix(".folder"), ignore=shutil.ignore_patterns(BALLAST))
