"""Simulate repeated power failures of three volunteers, in one process with `faults.c` preloaded.

    python -m tests.chaos.power SEED NUM_CUTS FOLDER

The volunteers train for a while, and every system call that modifies the disk is traced. The power then fails at a
randomly chosen call: later calls are discarded, the folders are rebuilt in a state that a real disk could have kept,
and the volunteers restart from there. Each time, some volunteers are only killed instead. Their unsynced data survives
for now, but can still be lost in a later power failure.

The founder seals every few updates, so the failures also interrupt the signing and the adoption of manifests. Some
volunteers miss a session, and may then have to download the sealed accumulator.
"""

from __future__ import annotations

import asyncio
import copy
import ctypes
import os
import random
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from spikemesh.run.download.bootstrap import Contact
from spikemesh.run.folder import RunFolder
from spikemesh.run.session import NodeSession
from spikemesh.swarm.crdt import Rank, Record, RecordSet
from spikemesh.swarm.crdt.manifest import LOWEST_RANK
from spikemesh.swarm.identity import Identity
from testbed.volunteers.join import create_fake_run, seal_often
from tests.swarm.store.trace import Folder, parse_calls
from tests.volunteers.audit import audit, read_replica
from tests.volunteers.virtual import get_address, in_virtual_time, join

NUM_VOLUNTEERS = 3
SESSION_S = 3.0
"""Virtual seconds between two power failures, which is enough for a few rounds."""
SETTLING_S = 30.0
KILL_ONLY_PROBABILITY = 0.3
ABSENCE_PROBABILITY = 0.25


@dataclass
class Member:
    """A volunteer's folder, and the ids of the records and the rank of the newest manifest that it has announced."""

    folder: RunFolder
    announced: set[bytes]
    rank: Rank | None = None

    @property
    def name(self) -> str:
        return self.folder.path.name

    def acknowledged(self) -> set[bytes]:
        return self.announced


class Announcement(NamedTuple):
    """The records that a node made available to peers, and the length of the trace at that moment."""

    member: Member
    records: RecordSet
    end: int


class PowerCutSimulation:
    def __init__(self, root: Path, seed: int) -> None:
        self.root = root
        self.rng = random.Random(seed)
        self.members = [Member(RunFolder(root / f"v{number}"), set()) for number in range(NUM_VOLUNTEERS)]
        with in_virtual_time(self.rng):
            founder = create_fake_run(self.members[0].folder.path)
        address = get_address(Identity.load_or_create(founder.path))
        self.contact = Contact(founder.read_run_id(), (address,), Identity.load(founder.invite_path))
        self.disk = Folder.read(root)
        self.announced_manifests: set[Rank] = set()

    def run_traced_session(self, trace: int) -> list[Announcement]:
        """Start the volunteers, train for a while and stop them, tracing disk calls to the file `trace`."""
        announcements: list[Announcement] = []

        def watch(session: NodeSession) -> None:
            member = next(candidate for candidate in self.members if candidate.folder.path == session.folder.path)
            announce = session.node.gossip.announce

            def log() -> None:
                announcements.append(Announcement(member, session.node.ledger.records, os.fstat(trace).st_size))

            def log_and_announce(records: Sequence[Record]) -> None:
                log()
                announce(records)

            session.node.gossip.announce = log_and_announce  # type: ignore[method-assign]
            session.node.admission.switch_listeners.insert(0, lambda *_: log())
            log()  # Peers can download the stored records from now on.

        LIBRARY.faults_trace(trace)
        self._run_all(SESSION_S, watch)
        LIBRARY.faults_trace(-1)
        return announcements

    def _run_all(self, duration_s: float, watch: Callable[[NodeSession], None] | None) -> None:
        """Run the volunteers for `duration_s`. If `watch` is given, they train and some may be absent."""

        async def run_all() -> None:
            stop = asyncio.Event()
            async with asyncio.TaskGroup() as group:
                for number, member in enumerate(self.members):
                    if number and watch is not None and self.rng.random() < ABSENCE_PROBABILITY:
                        continue
                    contact = self.contact if number else None
                    group.create_task(join(member.folder, contact, stop, trains=watch is not None))
                    await asyncio.sleep(0.1)
                await asyncio.sleep(duration_s)
                stop.set()

        with in_virtual_time(self.rng, watch) as runner:
            runner.run(run_all())

    def lose_power(self) -> None:
        """Run one session, then rewind the folders to a power failure at a random disk call."""
        with tempfile.TemporaryFile() as trace:
            announcements = self.run_traced_session(trace.fileno())
            trace.seek(0)
            traced = [*parse_calls(trace.read())]
        num_completed = self.rng.randint(1, len(traced))
        for call in traced[:num_completed]:
            self.disk.apply(call, self.root)
        surviving = self.disk.after_a_power_cut(self.rng)
        for name, folder in self.disk.entries.items():
            if self.rng.random() < KILL_ONLY_PROBABILITY:
                surviving.entries[name] = surviving.synced[name] = copy.deepcopy(folder)
        for announcement in announcements:
            if announcement.end <= traced[num_completed - 1].end:
                announcement.member.announced.update(record.id for record in announcement.records)
                announcement.member.rank = announcement.records.manifest.rank
                self.announced_manifests.add(announcement.records.manifest.rank)
        for call in traced[num_completed:]:
            self.disk.apply(call, self.root)
        assert self.disk.is_equal(self.root), "faults.c has missed a call that changes the disk"
        shutil.rmtree(self.root)
        surviving.write(self.root)
        self.disk = surviving
        self._check_durability()

    def _check_durability(self) -> None:
        """Check that each volunteer still has all that it announced, without any help from its peers."""
        with tempfile.TemporaryDirectory(dir=self.root.parent) as name:  # Opening a folder changes it, so use a copy.
            for member in self.members:
                if member.rank is not None:
                    path = shutil.copytree(member.folder.path, Path(name, member.name))
                    records = read_replica(RunFolder(path)).records
                    assert records.manifest.rank >= member.rank, f"{member.name} has lost a manifest"
                    assert member.announced <= {record.id for record in records}, f"{member.name} has lost a record"

    def settle(self) -> RecordSet:
        """Restart all volunteers without training, audit them, and return their records."""
        self._run_all(SETTLING_S, None)
        replica = audit(self.members)
        assert not [*self.root.glob("*/identity-*.key")], "a node falsely detected a duplicate key"
        return replica.records


def main(seed: int, num_cuts: int, root: Path) -> None:
    seal_often()
    simulation = PowerCutSimulation(root, seed)
    for number in range(num_cuts):
        try:
            simulation.lose_power()
        except BaseException as error:
            error.add_note(f"seed {seed}, after {number} power cuts")
            raise
    records = simulation.settle()
    print(records.num_visible, len(simulation.announced_manifests - {LOWEST_RANK}))  # noqa: T201


if __name__ == "__main__":
    LIBRARY = ctypes.CDLL(None)
    main(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
