"""The nodes of a soak's public run, their network and their disks.

Each node is behind its own NAT and has its own small disk. These are the roles:

    admin      The founder, which is a sealer and has the admin key. When its disk is lost, it is recovered.
    witness    A sealer that also uses the bucket. It runs from start to end, so that a leak has time to show.
    sealer     The third sealer. When it is lost, a newcomer takes this role.
    remote     A member that has only the bucket.
    restless   A member that is killed again and again, during all other faults.
    mallory    A member with its own invite, which is banned and keeps running.
    loyal      A guest of the witness, which is never restarted.
    unlucky    A guest of the third sealer, which is killed, is cut off and has its disk filled. It has joined
               through the run's page, which sometimes has wrong tickets.
    eve        A guest of the witness, which is banned and keeps running.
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
from pathlib import Path
from typing import TypeVar

import msgspec

from spikemesh.run.handle import Run
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE, get_admin_key_path
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.recover.backup_file import Backup, write_backup_file
from spikemesh.run.target import TICKET_NAME
from spikemesh.swarm.codec import decode_ticket, encode_ticket
from spikemesh.swarm.crdt import DEFAULT_INVITE
from spikemesh.swarm.crdt.guest_list import AdmissionRules
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.transport import PeerAddress
from spikemesh.utils.files import write_file_atomic
from testbed.hang import HANG_S
from testbed.machine import small_disk
from testbed.network.lab import Lab, both_ways
from testbed.network.servers import RelayProcess, serve_on_loopback
from testbed.soak.node import FAVORITE_VARIABLE, MODEL, ROUND_S, THETA0, get_journal_path
from testbed.soak.processes import SoakNode, take_sample
from testbed.soak.schedule import GUESTS, NUM_FRAGMENTS, SEALERS, iter_background_kills
from testbed.soak.verdict import Fork, Sample
from testbed.volunteers.join import create_fake_run

Result = TypeVar("Result")

BUDGET_BYTES = 6_000_000
"""About 500 deltas, so that every node deletes deltas for most of an hour."""

BALLAST = ".ballast"
PAGE = "page"
"""As a node's ticket, this stands for the URL of the run's page."""
POLL_S = 0.25
SAMPLE_S = 5.0
LOSS = 0.01
DELAY_S = 0.01


class World:
    """A run in the folder `root`. Everything that it starts or mounts ends with `stack`.

    Setting `interrupt` makes the next wait raise `KeyboardInterrupt`. A signal handler that raised it at once could do
    so between a mount and the registration of its cleanup.

    Attributes:
        workers: The members and guests that must converge, by role.
        nodes: All nodes that have ever run.
        forbidden: The updates that a ban or a rollback must have removed.
        forks: The times at which a key has signed two histories.
        samples: The measurements of the witness.
        chores: Generators that advance by one step at every poll, whatever the soak is waiting for.
    """

    def __init__(self, root: Path, stack: ExitStack, interrupt: threading.Event) -> None:
        self.root = root
        self.workers: dict[str, SoakNode] = {}
        self.nodes: list[SoakNode] = []
        self.forbidden: set[bytes] = set()
        self.forks: list[Fork] = []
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

    @property
    def posted_ticket(self) -> Path:
        """The ticket on the run's page."""
        return self.root / "page" / TICKET_NAME

    @property
    def backup_file(self) -> Path:
        """The organizer's copy of the backup file, which is on none of the nodes' disks."""
        return self.root / "usb.backup"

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
        create_fake_run(
            admin.folder.path,
            THETA0,
            is_public=True,
            admission=AdmissionRules(is_open=True),
            round_s=ROUND_S,
            num_fragments=NUM_FRAGMENTS,
        )
        self.workers["admin"] = admin
        self.restart(admin)
        self._keep_backup_file(admin)
        self.workers["witness"] = self.join("witness", "--bucket", str(self.root / "bucket"))
        self.workers["sealer"] = self.join("sealer")
        self.workers["restless"] = self.join("restless")
        self.workers["mallory"] = self.join("mallory", ticket=self.command(admin, lambda run: run.invite("mallory")))
        self.wait_until_up(*self.workers.values())
        self.workers["remote"] = self.join_by_bucket("remote")
        self.name_aggregator(self.workers["witness"])
        self.name_aggregator(self.workers["sealer"])
        ticket = admin.wait_for_ticket()
        self.post(ticket)
        for name in GUESTS:
            self.workers[name] = self.join(name, ticket=PAGE if name == "unlucky" else ticket)
        self.wait_until_up(*self.workers.values())
        self.wait_for_credit()
        self.wait("a first seal", lambda: all(node.statistics().num_sealed for node in self.workers.values()))
        self.chores["kills"] = self._kill_in_background(seed)
        self.chores["samples"] = self._sample_witness()

    def _keep_backup_file(self, admin: SoakNode) -> None:
        """Write the file that `init` writes for a real model, and copy it away."""
        genesis = admin.folder.read_genesis()
        backup = Backup(
            admin=Identity.load(get_admin_key_path(genesis.admin)),
            identity=Identity.load_or_create(admin.folder.path),
            genesis=genesis,
            config=admin.folder.read_config(),
            files={},
        )
        shutil.copy(write_backup_file(backup), self.backup_file)

    def copy_machine(self, node: SoakNode, *options: str) -> SoakNode:
        """Copy the folder of a node that is down to a new machine. Both have one key, and so share one journal."""
        name = f"old-pc{len(self.nodes)}"
        get_journal_path(self.root / name).symlink_to(get_journal_path(node.folder.path))
        copy = self._add_node(name, str(self.root / name), *options)
        shutil.copytree(node.folder.path, copy.folder.path, dirs_exist_ok=True)
        return copy

    def join(self, name: str, *options: str, ticket: str | None = None) -> SoakNode:
        """Start a new node, which by default is a member."""
        node = self._add_node(name, ticket or self._get_member_ticket(), *options)
        node.launch()
        return node

    def _get_member_ticket(self) -> str:
        return Run(self.workers["admin"].folder, MODEL).get_ticket(DEFAULT_INVITE)

    def join_by_bucket(self, name: str, *options: str) -> SoakNode:
        ticket = decode_ticket(self._get_member_ticket())
        nobody = PeerAddress(id=ticket.peers[0].id, addresses=())
        text = encode_ticket(ticket.run_id, [nobody], invite=ticket.invite, relays="none")
        return self.join(name, "--bucket", str(self.root / "bucket"), *options, ticket=text)

    def _add_node(self, name: str, source: str, *options: str) -> SoakNode:
        folder = self.root / name
        folder.mkdir()
        self._stack.enter_context(small_disk(folder, "128m"))
        keys = os.environ[ADMIN_KEYS_VARIABLE] if name == "admin" else "/nonexistent"
        common = ["--name", name, f"--set=keep-gb={BUDGET_BYTES / 1e9}", "--data", str(self.root / "text.txt")]
        common.append("--allow-private-addresses")  # The lab's relay has no certificate.
        host = self._lab.host(name, nat=True)
        if source == PAGE:  # A page needs HTTPS unless it is on loopback.
            source = serve_on_loopback(self._stack, host, self.posted_ticket.parent)
        favorite = self.workers[GUESTS[name]].key if name in GUESTS else ""
        environment = [f"{ADMIN_KEYS_VARIABLE}={keys}", f"{FAVORITE_VARIABLE}={favorite}"]
        node = SoakNode(folder, host, source, [*common, "--json-lines", *options], environment)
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

    def post(self, ticket: str) -> None:
        """Put a ticket on the run's page."""
        self.posted_ticket.parent.mkdir(exist_ok=True)
        write_file_atomic(self.posted_ticket, ticket.encode())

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

    def name_aggregator(self, node: SoakNode) -> None:
        self.command(self.workers["admin"], lambda run: run.add_aggregator(node.key))

    def activate(self, role: str) -> None:
        """If this role is a sealer, have it seal now. It then has the first turn."""
        if role in SEALERS:
            self.command(self.workers[role], Run.sync)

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

    def wait_for_credit(self) -> None:
        """Wait until the witness has an aggregate that credits each guest for an update that it has not made yet."""
        last_seqs = {node: node.read_last_seq() for node in self.workers.values() if node.is_guest}

        def has_credit(node: SoakNode) -> bool:
            entry = read_records(self.workers["witness"].folder.path).guests.get(node.folder.read_node_id())
            return entry is not None and entry.num_updates > 0 and entry.seq > last_seqs[node]

        for node in last_seqs:
            self.wait(f"{node.name} gets credit", lambda node=node: has_credit(node))

    def wait_until_spread(self) -> None:
        """Wait until every worker has as many updates of each member as their signer has now."""
        counts = {node.key: node.statistics().num_own_updates for node in self.workers.values() if not node.is_guest}

        def has_all(node: SoakNode) -> bool:
            status = node.read_status()
            shares = {} if status is None else {share.id: share.num_updates for share in status.workers}
            return all(shares.get(key, 0) >= count for key, count in counts.items())

        for node in self.workers.values():
            self.wait(f"{node.name} has everyone's updates", lambda node=node: has_all(node))

    def settle(self, *followers: SoakNode) -> None:
        """Hold all trainers, and wait until the workers and `followers` have the same records. This ignores sums."""
        workers = list(self.workers.values())
        for node in workers:
            node.hold()
        self.wait("all trainers are held", lambda: all(node.is_held for node in workers))
        held_s = time.time()

        def is_settled() -> bool:
            reports = [node.read_status(held_s) for node in (*workers, *followers)]
            if any(report is None or report.is_about_to_average or _expects_aggregate(report) for report in reports):
                return False
            return len({report.set_digest for report in reports}) == 1

        self.wait("all nodes have the same records", is_settled)

    def release(self) -> None:
        for node in self.workers.values():
            node.release()

    # --- Chores

    def _kill_in_background(self, seed: int) -> Iterator[None]:
        node = self.workers["restless"]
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
        node = self.workers["witness"]
        while node.pid is not None:
            status = node.statistics()
            is_active = status.sealers[0] == status.id and status.aggregator.num_recent_used_tokens > 0
            sample = take_sample(node.pid, node.folder.path, self.elapsed_s, status.num_records, is_active)
            self.samples.append(sample)
            with (self.root / "samples.jsonl").open("ab") as file:
                file.write(msgspec.json.encode(sample) + b"\n")
            yield from self._pause(SAMPLE_S)

    def _pause(self, duration_s: float) -> Iterator[None]:
        end_s = self.elapsed_s + duration_s
        while self.elapsed_s < end_s:
            yield


def _expects_aggregate(status: NodeStatistics) -> bool:
    if status.guest is not None:
        return status.guest.num_pending > 0
    return status.aggregator is not None and status.aggregator.num_queued > 0


def _kill_and_copy(node: SoakNode) -> None:
    """Copy a node's folder off its disk, which is about to be unmounted."""
    node.kill()
    path = node.folder.path
    shutil.copytree(path, path.with_suffix(".folder"), ignore=shutil.ignore_patterns(BALLAST))
