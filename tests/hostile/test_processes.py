"""Liars among real processes: `spikemesh join` as its users start it, with its disk, its sockets and its words.

Whatever is done to them, every volunteer stays, all come to one sum, and that is what their deltas add up to, each
once. What their users read on the way is short.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import random
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.codec import decode_ticket
from spikemesh.crdt import Replica
from spikemesh.crdt.records import MAX_SEQ
from spikemesh.demo.processes import Processes
from spikemesh.node import address_of, fetch_blob
from spikemesh.node.events import PERIOD_S
from spikemesh.sim.fixtures import identity, make_delta
from spikemesh.store import Store
from spikemesh.transport import Limits, PeerAddress
from tests.hang import HANG_S
from tests.hostile.liars import Key, beside, claim, taking_part, tell
from tests.hostile.moves import LIAR, naming, plant
from tests.volunteers.audit import audit
from tests.volunteers.crew import Crewman, more_rounds, start_all, until, until_equal
from tests.volunteers.join import found_cheap_run

MAX_LINES_A_MINUTE = 50
"""That a volunteer reads, its own start and end among them, whatever is sent by the thousand."""

NUM_ROUNDS = 1000
NUM_HONEST = 3
"""Contributions of the one who lies later."""

NUM_CONNECTIONS = Limits().max_connections
NUM_LONG, NUM_SILENT = 5, 40
"""Free keys that announce long requests, and deltas."""

pytestmark = pytest.mark.long


@dataclass(frozen=True)
class Scene:
    """Honest volunteers whose work counts. What waits for them leaves the liars their event loop."""

    place: Path
    crew: list[Crewman]

    @property
    def ticket(self) -> str:
        return self.crew[0].folder.ticket_path.read_text().strip()

    @property
    def run_id(self) -> bytes:
        return self.crew[0].folder.run_id()

    @property
    def addresses(self) -> list[PeerAddress]:
        tickets = [member.folder.ticket_path.read_text().strip() for member in self.crew]
        return [address_of(decode_ticket(ticket).peer) for ticket in tickets]

    async def until(self, condition: Callable[[Crewman], bool]) -> None:
        await asyncio.to_thread(until, lambda: all(map(condition, self.crew)), self.crew)

    async def train_on(self, *, num_others: int = 0) -> None:
        """Everybody publishes, then all are equal, with `num_others` contributions of nobody among them."""
        await asyncio.to_thread(more_rounds, self.crew)
        await asyncio.to_thread(until_equal, self.crew, num_others=num_others)

    async def start_again(self) -> None:
        for member in self.crew:
            member.ask_to_stop()
        for member in self.crew:
            await asyncio.to_thread(member.wait_until_stopped)
            member.start(str(member.folder.path))
        for member in self.crew:
            await asyncio.to_thread(member.wait_for_ticket)

    async def let_in(self) -> None:
        """A newcomer, by the first one's ticket."""
        newcomer = volunteer(self.place, len(self.crew) + 1)
        self.crew.append(newcomer)
        newcomer.start(self.ticket)
        await asyncio.to_thread(newcomer.wait_for_ticket)


def volunteer(place: Path, number: int, *options: str, step_s: float | None = 0.1) -> Crewman:
    return Crewman(
        place / f"volunteer-{number}", ["--seed", str(number), "--bind", "127.0.0.1:0", *options], step_s=step_s
    )


def among(crew: list[Crewman], story: Callable[[Scene], Coroutine[None, None, None]]) -> Replica:
    """What all hold after the story, and after their orderly end."""
    place = crew[0].folder.path.parent
    begun = time.monotonic()
    with Processes(crew):  # type: ignore[arg-type]
        start_all(crew)
        more_rounds(crew)
        until_equal(crew)
        asyncio.run(story(Scene(place, crew)))
    max_lines = MAX_LINES_A_MINUTE * math.ceil((time.monotonic() - begun) / PERIOD_S)
    for member in crew:
        lines = member.log_path.read_text().splitlines()
        assert lines[-1].startswith("left with ") and len(lines) <= max_lines, lines
    return audit(crew)


def among_three(place: Path, story: Callable[[Scene], Coroutine[None, None, None]]) -> Replica:
    found_cheap_run(place / "volunteer-1")
    return among([volunteer(place, number) for number in (1, 2, 3)], story)


def is_asked_to_believe(member: Crewman) -> bool:
    """It was offered a sum, and has said why it does not take it."""
    events = map(json.loads, (member.folder.path / "events.jsonl").read_text().splitlines())
    return any(event["event"] == "trouble" and "vouch for it" in event["why"] for event in events)


def num_refused(member: Crewman) -> int:
    return 0 if (seen := member.statistics()) is None else seen.num_refused


def num_peers(member: Crewman) -> int:
    return 0 if (seen := member.statistics()) is None else seen.num_peers


def test_a_planted_sum_moves_nobody(tmp_path: Path) -> None:
    """A delta that is withheld, a sum that is said to hold it, and a second key that vouches for that."""

    async def story(scene: Scene) -> None:
        async with taking_part(tmp_path, scene.ticket) as liar, taking_part(tmp_path, scene.ticket, LIAR + 1) as ally:
            planted = plant(liar.ledger.replica, naming(b"nobody has this", 1, run_id=scene.run_id))
            for node in (liar, ally):
                await node.admission.adopt(planted)
            await scene.until(is_asked_to_believe)
            await scene.train_on()

    among_three(tmp_path, story)


def test_no_record_ends_anybody_whatever_blob_and_length_it_names(tmp_path: Path) -> None:
    """The run's start, which everybody has, and somebody's delta under other lengths; and again after a restart."""

    async def story(scene: Scene) -> None:
        async with taking_part(tmp_path, scene.ticket) as liar:
            start = liar.ledger.store.blobs.get(liar.ledger.genesis.init_hash)
            last = max(liar.ledger.replica.records.visible.values(), key=lambda contribution: contribution.seq)
            delta = await fetch_blob(liar.transport, scene.addresses, last.delta_hash, last.delta_bytes)
            sizes = [(start, len(start)), (start, len(delta)), (delta, len(start)), (delta, len(delta) + 1)]
            false = [naming(blob, seq, size, run_id=scene.run_id) for seq, (blob, size) in enumerate(sizes, 1)]
            await claim(liar, *false)
            await scene.until(lambda member: num_refused(member) >= len(false))
            await scene.start_again()
            await scene.until(lambda member: num_refused(member) >= len(false))
        await scene.let_in()
        await scene.train_on()

    among_three(tmp_path, story)


def test_high_numbers_end_no_training(tmp_path: Path) -> None:
    """The last round's, and the last there is. Everything is as users have it: `init`, text, a model that learns."""
    options = ("--data", argparse.__file__)
    command = [sys.executable, "-m", "spikemesh", "init", str(tmp_path / "volunteer-1"), "--preset", "tiny", *options]
    subprocess.run([*command, "--rounds", str(NUM_ROUNDS)], check=True, capture_output=True, timeout=HANG_S)

    async def story(scene: Scene) -> None:
        async with taking_part(tmp_path, scene.ticket) as liar:
            last = max(liar.ledger.replica.records.visible.values(), key=lambda contribution: contribution.seq)
            delta = await fetch_blob(liar.transport, scene.addresses, last.delta_hash, last.delta_bytes)
            for seq in (NUM_ROUNDS, MAX_SEQ):
                await liar.publish(naming(delta, seq, run_id=scene.run_id), {last.delta_hash: delta})
            await scene.train_on(num_others=2)

    among([volunteer(tmp_path, number, *options, "--threads", "1", step_s=None) for number in (1, 2)], story)


def test_free_keys_that_deliver_nothing_keep_nobody_out(tmp_path: Path) -> None:
    """A newcomer is let in where all connections are taken, and long requests begin that never end. Then deltas are
    announced that never come: honest work arrives before most of them are even asked for."""

    async def story(scene: Scene) -> None:
        first = scene.addresses[0]
        numbers = range(LIAR, LIAR + NUM_LONG + NUM_CONNECTIONS + NUM_SILENT)
        keys = [Key(number, scene.run_id) for number in numbers]
        long, holding, silent = keys[:NUM_LONG], keys[NUM_LONG:-NUM_SILENT], keys[-NUM_SILENT:]

        def num_asked(member: Crewman) -> int:
            me = member.statistics()
            return len({blob for key in silent for peer, blob in key.asked if me is not None and peer.hex() == me.id})

        async with beside(
            *(key.run(key.announce_bodies(first)) for key in long), *(key.run(key.hold(first)) for key in holding)
        ):
            await asyncio.to_thread(until, lambda: num_peers(scene.crew[0]) >= NUM_CONNECTIONS, scene.crew)
            await scene.let_in()
            await scene.train_on()
            async with beside(*(key.run(*map(key.announce_a_delta, scene.addresses)) for key in silent)):
                await scene.until(lambda member: num_asked(member) > 0)
                await scene.train_on()
                assert max(map(num_asked, scene.crew)) < NUM_SILENT

    among_three(tmp_path, story)


def test_thousands_of_records_fill_neither_disk_nor_log(tmp_path: Path) -> None:
    """Signed under one number, in the order that displaces most; and bytes that are no records."""

    async def story(scene: Scene) -> None:
        signed = [naming(b"%d" % number, 1, run_id=scene.run_id) for number in range(2000)]
        proofs = [record.wire for record in sorted(signed, key=lambda record: record.id, reverse=True)]
        junk = [random.Random(number).randbytes(100) for number in range(10_000)]
        async with taking_part(tmp_path, scene.ticket) as liar:
            for address in scene.addresses:
                for wires in (proofs, junk[::2], junk[1::2]):
                    await tell(liar.transport, address, wires)
            await scene.until(lambda member: num_refused(member) >= len(junk))
            await scene.train_on()

    assert len(among_three(tmp_path, story).records.equivocations) == 1
    for path in tmp_path.glob("volunteer-*/"):
        with Store.open(path, create=False) as store:
            assert sum(row.author == identity(LIAR).id for row in store.records()) == 2


def test_who_lies_after_honest_work_loses_the_lies_alone(tmp_path: Path) -> None:
    """Two contributions under one number, each told to others, and then a planted sum."""

    async def story(scene: Scene) -> None:
        async with taking_part(tmp_path, scene.ticket) as liar:
            for seq in range(1, 1 + NUM_HONEST):
                delta = make_delta(seq)
                await liar.publish(naming(delta, seq, run_id=scene.run_id), {blake3(delta).digest(): delta})
            await scene.train_on(num_others=NUM_HONEST)
            for address, seed in zip(scene.addresses, (11, 12, 11), strict=True):
                delta = make_delta(seed)
                liar.ledger.store.blobs.put(delta)
                await tell(liar.transport, address, [naming(delta, NUM_HONEST + 1, run_id=scene.run_id).wire])
            withheld = naming(b"nobody has this", NUM_HONEST + 2, run_id=scene.run_id)
            await liar.admission.adopt(plant(liar.ledger.replica, withheld))
            await scene.until(is_asked_to_believe)
            await scene.train_on(num_others=NUM_HONEST)

    records = among_three(tmp_path, story).records
    assert records.num_visible[identity(LIAR).id] == NUM_HONEST
    assert len(records.equivocations) == 1
