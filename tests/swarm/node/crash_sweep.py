"""Inject a crash or disk error at every disk write of a node that adopts manifests, trains, seals and moderates.

Run `python -m tests.swarm.node.crash_sweep FAULT FOLDER` with `faults.c` preloaded. For each system call that modifies
the disk, this runs a session in a new folder with the fault at that call, and then repeats the session without faults.
The restarted node must have everything that it announced, and the correct sum. The script prints the number of calls
and the number of sessions that the fault ended.
"""

from __future__ import annotations

import ctypes
import errno
import os
import random
import shutil
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from spikemesh.errors import StoreError
from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.codec import read_delta
from spikemesh.swarm.crdt import Accumulator, Record, SignedManifest
from spikemesh.swarm.crdt.moderation import AddSealer, Retract
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.store import Store
from testbed.sealing import get_removed, get_visible
from testbed.simulator import Swarm, VirtualClock, run_in_virtual_time
from testbed.simulator.cluster import NumpyTrainer, make_virtual_volunteer
from testbed.simulator.fixtures import ADMIN_KEY, GENESIS, INVITE, NUM_COORDINATES, RUN_ID, THETA0, make_identity
from testbed.simulator.memory_transport import MemoryNetwork, MemoryTransport

NUM_SEALED = 12
NUM_ROUNDS = 2
FAULTS = {"kill": 0, "torn": -1, "EIO": errno.EIO, "ENOSPC": errno.ENOSPC}


class Announcement(NamedTuple):
    """How many decisions the node had, the length of its history, and the ids of the records that it announced."""

    num_decisions: int
    num_sealed: int
    ids: list[bytes]

    def format(self) -> str:
        return f"{self.num_decisions} {self.num_sealed} {' '.join(record_id.hex() for record_id in self.ids)}\n"

    @classmethod
    def parse(cls, line: str) -> Announcement:
        num_decisions, num_sealed, *ids = line.split()
        return cls(int(num_decisions), int(num_sealed), [*map(bytes.fromhex, ids)])


@dataclass(eq=False)
class Upstream:
    """The manifests of another machine, and a source of their blobs."""

    manifests: list[SignedManifest] = field(default_factory=list)
    blobs: dict[bytes, bytes] = field(default_factory=dict)

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> bytes:
        return self.blobs[digest]


async def make_upstream() -> Upstream:
    """Sign one manifest that is cheaper to adopt by chunks, and one that is cheaper to adopt by deltas."""
    upstream = Upstream()
    async with Swarm() as swarm:
        node = await swarm.start(0)
        for count in (NUM_SEALED - 1, 1):
            for _ in range(count):
                await swarm.publish(0)
            await node.sealer.seal()
            upstream.manifests.append(node.ledger.manifest.signed)
            upstream.blobs |= {key: node.ledger.store.blobs.get(key) for key in node.ledger.store.blobs.hashes()}
    return upstream


async def run_session(folder: Path, seed: int, log_fd: int, announced: Sequence[Announcement] = ()) -> None:
    """Do all steps that an earlier session has not done, and log each announcement to the descriptor `log_fd`."""
    clock = VirtualClock()
    identity = make_identity(1)
    with Store.open(folder) as store:
        ledger = Ledger(store, GENESIS, RUN_ID, THETA0)
        check(ledger, announced)
        node = Node(
            identity=identity,
            ledger=ledger,
            transport=MemoryTransport(MemoryNetwork(), id=identity.id),
            clock=clock,
            rng=random.Random(seed),
            offload=run_inline,
            invite=INVITE,
            admin_key=ADMIN_KEY,
        )

        def log(records: Sequence[Record]) -> None:
            ids = [record.id for record in records]
            announcement = Announcement(len(ledger.roster.signed), len(ledger.manifest.history), ids)
            os.write(log_fd, announcement.format().encode())

        node.gossip.announce = log  # type: ignore[method-assign]
        node.gossip.announce_switch = lambda: log(())  # type: ignore[method-assign]
        for signed in UPSTREAM.manifests:
            assert await node.catch_up.adopt(signed, [UPSTREAM])
        # With a new seed, a round that is trained twice yields two different updates.
        trainer = NumpyTrainer(1000 + seed, inner_steps=1)  # Small seeds would repeat a delta of the history.
        await make_virtual_volunteer(node, trainer, folder, NUM_ROUNDS).run()
        assert node.admin is not None
        if node.role != "sealer":
            await node.admin.apply(AddSealer(node.id))
        await node.sealer.seal()
        if not get_removed(ledger.manifest):
            await node.admin.apply(Retract((ledger.manifest.history[NUM_SEALED - 1].id,)))
        check(ledger, announced)
        own = [record.body for record in ledger.records if record.body.signer == node.id]
        assert len({body.seq for body in own}) == len({body.round for body in own}) == NUM_ROUNDS
        assert len(ledger.roster.signed) == 2
        assert len(get_visible(ledger.manifest)) == NUM_SEALED + NUM_ROUNDS - 1


def check(ledger: Ledger, announced: Sequence[Announcement]) -> None:
    assert not ledger.check_blobs()
    assert ledger.manifest.body.reset == ledger.roster.highest_reset, "a reset and its manifest were stored separately"
    expected = set(ledger.manifest.signed.blobs)
    expected |= {record.body.delta_hash for record in ledger.records}
    assert set(ledger.store.blobs.hashes()) <= expected.union(ledger.staging.list_blobs()), "a blob has leaked"
    for num_decisions, num_sealed, ids in announced:
        assert len(ledger.roster.signed) >= num_decisions, "an announced decision was lost"
        assert len(ledger.manifest.history) >= num_sealed, "an announced manifest was lost"
        assert all(record_id in ledger.records for record_id in ids), "an announced record was lost"
    bodies = get_visible(ledger.records).values()
    blobs = (UPSTREAM.blobs.get(body.delta_hash) or ledger.store.blobs.get(body.delta_hash) for body in bodies)
    deltas = (read_delta(blob, num_coordinates=NUM_COORDINATES) for blob in blobs)
    terms = zip(deltas, (body.weight for body in bodies), strict=True)
    assert ledger.replica.accumulator == Accumulator.zero(NUM_COORDINATES).accumulate(terms)


def run_without_fault(folder: Path, announced: Sequence[Announcement] = ()) -> None:
    read_end, write_end = os.pipe()
    run_in_virtual_time(run_session(folder, 2, write_end, announced))
    os.close(write_end)
    os.close(read_end)


def run_with_fault(folder: Path, call_index: int, fault: int) -> tuple[list[Announcement], bool]:
    """Run a session with a fault. Return its announcements and whether it finished."""
    read_end, write_end = os.pipe()
    if fault > 0:  # An error needs no process of its own, and forking would double the time.
        has_finished = try_session(folder, call_index, fault, write_end)
    else:
        if (pid := os.fork()) == 0:
            os._exit(0 if try_session(folder, call_index, fault, write_end) else 1)
        status = os.waitpid(pid, 0)[1]
        assert status in (0, signal.SIGKILL), f"exit status {status}"
        has_finished = status == 0
    os.close(write_end)
    with os.fdopen(read_end) as lines:
        return [Announcement.parse(line) for line in lines], has_finished


def try_session(folder: Path, call_index: int, fault: int, log_fd: int) -> bool:
    LIBRARY.faults_arm(call_index, fault, 0)
    try:
        run_in_virtual_time(run_session(folder, 1, log_fd))
    except StoreError:
        return False
    finally:
        LIBRARY.faults_arm(0, 0, 0)
    return True


def sweep(root: Path, fault: int) -> tuple[int, int]:
    """Return the number of disk calls at which the fault should end a session, and the number that it ended."""
    # A kill leaves the same files before a sync as before the next call, by which the node may have announced more.
    LIBRARY.faults_skip_syncs(fault <= 0)
    LIBRARY.faults_arm(0, 0, 0)
    run_without_fault(root / "no-fault")
    num_calls = int(LIBRARY.faults_calls())
    num_ended = 0
    for call_index in range(1, num_calls + 1):
        folder = root / "node"
        shutil.rmtree(folder, ignore_errors=True)
        try:
            announced, survived = run_with_fault(folder, call_index, fault)
            run_without_fault(folder, announced)
        except Exception as error:
            error.add_note(f"The fault was at call {call_index}.")
            raise
        num_ended += not survived
    return num_calls, num_ended


if __name__ == "__main__":
    LIBRARY = ctypes.CDLL(None)
    UPSTREAM = run_in_virtual_time(make_upstream())
    print(*sweep(Path(sys.argv[2]), FAULTS[sys.argv[1]]))  # noqa: T201
