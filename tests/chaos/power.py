"""Three volunteers whose power fails again and again, in one process that `faults.c` is preloaded into.

    python -m tests.chaos.power SEED NUM_CUTS FOLDER

They train for a while, and every call that changes a disk is written down. Then one of those calls is chosen: there the
power failed. What came later has not happened, the folders are made as the disks could have kept them, and the next
life begins there. Some of the three are only killed each time: what they had not synced is there, and may still be lost
when their power fails.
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
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from spikemesh.crdt import Record
from spikemesh.node import Identity
from spikemesh.run.bootstrap import Contact
from spikemesh.run.folder import RunFolder
from spikemesh.run.open import OpenNode
from tests.store.trace import Folder, calls
from tests.volunteers.audit import audit
from tests.volunteers.join import found_cheap_run
from tests.volunteers.virtual import address_of, in_virtual_time, join

NUM_VOLUNTEERS = 3
LIFE_S = 3.0
"""Virtual seconds: a few rounds for each."""
SETTLING_S = 30.0
ONLY_KILLED = 0.3


@dataclass(frozen=True)
class Member:
    """As `audit` knows them: a folder, and the ids of what its node has told others."""

    folder: RunFolder
    told: set[bytes]

    @property
    def name(self) -> str:
        return self.folder.path.name

    def acknowledged(self) -> set[bytes]:
        return self.told


class Told(NamedTuple):
    """A record that a member's node told others of, or would have if asked, and how long the trace was by then."""

    member: Member
    record_id: bytes
    end: int


class Story:
    def __init__(self, place: Path, seed: int) -> None:
        self.place, self.rng = place, random.Random(seed)
        self.members = [Member(RunFolder(place / f"v{number}"), set()) for number in range(NUM_VOLUNTEERS)]
        with in_virtual_time(self.rng):
            founder = found_cheap_run(self.members[0].folder.path)
        self.contact: Contact = founder.run_id(), address_of(Identity.load_or_create(founder.path))
        self.disk = Folder.read(place)

    def live(self, trace: int) -> list[Told]:
        """All start, train for a while, and leave; `trace` is a new file."""
        told: list[Told] = []

        def watch(opened: OpenNode) -> None:
            member = next(one for one in self.members if one.folder.path == opened.folder.path)
            announce = opened.node.gossip.announce

            def tell(records: Iterable[Record]) -> None:
                end = os.fstat(trace).st_size
                told.extend(Told(member, record.id, end) for record in records)

            def tell_and_announce(records: Sequence[Record]) -> None:
                tell(records)
                announce(records)

            opened.node.gossip.announce = tell_and_announce  # type: ignore[method-assign]
            tell(opened.node.ledger.replica.records)  # whoever asks hears of these

        LIBRARY.faults_trace(trace)
        self._take_part(LIFE_S, watch)
        LIBRARY.faults_trace(-1)
        return told

    def _take_part(self, duration_s: float, watch: Callable[[OpenNode], None] | None) -> None:
        """All of them, who train if somebody watches."""

        async def all_take_part() -> None:
            leaving = asyncio.Event()
            async with asyncio.TaskGroup() as group:
                for number, member in enumerate(self.members):
                    contact = self.contact if number else None
                    group.create_task(join(member.folder, contact, leaving, trains=watch is not None))
                    await asyncio.sleep(0.1)
                await asyncio.sleep(duration_s)
                leaving.set()

        with in_virtual_time(self.rng, watch) as runner:
            runner.run(all_take_part())

    def lose_power(self) -> None:
        """Live, and let the power fail at one of the calls."""
        with tempfile.TemporaryFile() as trace:
            told = self.live(trace.fileno())
            trace.seek(0)
            made = [*calls(trace.read())]
        num_made = self.rng.randint(1, len(made))
        for call in made[:num_made]:
            self.disk.apply(call, self.place)
        left = self.disk.after_a_power_cut(self.rng)
        for name, folder in self.disk.entries.items():
            if self.rng.random() < ONLY_KILLED:
                left.entries[name] = left.synced[name] = copy.deepcopy(folder)
        for one in told:
            if one.end <= made[num_made - 1].end:
                one.member.told.add(one.record_id)
        for call in made[num_made:]:
            self.disk.apply(call, self.place)
        assert self.disk.is_equal(self.place), "faults.c has missed a call that changes the disk"
        shutil.rmtree(self.place)
        left.write(self.place)
        self.disk = left

    def settle(self) -> int:
        """Everybody comes back and trains no more. How many contributions count then."""
        self._take_part(SETTLING_S, None)
        replica = audit(self.members)
        assert not replica.records.equivocations, "a number was signed twice"
        assert not [*self.place.glob("*/identity-*.key")], "a power cut cost an identity"
        seen = [member.folder.statistics() for member in self.members]
        assert not any(one is None or one.signed_elsewhere for one in seen), "a node took itself for a copy"
        return len(replica.records.visible)


def main(seed: int, num_cuts: int, place: Path) -> None:
    story = Story(place, seed)
    for number in range(num_cuts):
        try:
            story.lose_power()
        except BaseException as error:
            error.add_note(f"seed {seed}, after {number} power cuts")
            raise
    print(story.settle())  # noqa: T201


if __name__ == "__main__":
    LIBRARY = ctypes.CDLL(None)
    main(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
