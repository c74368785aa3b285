"""Attacks on real `spikemesh join` processes, with real disks, sockets and log output.

Every volunteer must stay alive, converge to the exact sum of the deltas, and keep its log short.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.codec.records import MAX_ROUNDS
from spikemesh.swarm.crdt import Replica
from spikemesh.swarm.crdt.records import MAX_COUNTER
from spikemesh.swarm.crdt.sync import MAX_RECORDS
from spikemesh.swarm.events import PERIOD_S
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.store import Store
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.swarm.transport import Limits, PeerAddress
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.simulator.fixtures import make_delta, peer_id
from testbed.volunteers.join import create_fake_run
from testbed.volunteers.processes import ControlledVolunteer, start_all, train_more_rounds, wait_for, wait_until_equal
from tests.swarm.hostile.attackers import Attacker, in_background
from tests.swarm.hostile.attacks import ATTACKER
from tests.volunteers.audit import audit

MAX_LINES_A_MINUTE = 50
"""Maximum log lines per minute under attack, including those for startup and shutdown."""

NUM_CONNECTIONS = Limits().max_connections
NUM_STALLING, NUM_WITHHOLDING = 5, 40
"""Numbers of Sybil identities that stall large requests and that withhold deltas."""

pytestmark = pytest.mark.long


@dataclass(frozen=True)
class HonestSwarm:
    """A group of honest volunteer processes. Waits run in threads, so the attackers' event loop keeps running."""

    root: Path
    members: list[ControlledVolunteer]

    @property
    def ticket(self) -> str:
        return self.members[0].folder.ticket_path.read_text().strip()

    @property
    def addresses(self) -> list[PeerAddress]:
        tickets = [member.folder.ticket_path.read_text().strip() for member in self.members]
        return [to_peer_address(decode_ticket(ticket).peers[0]) for ticket in tickets]

    def make_attacker(self, number: int = ATTACKER, *, is_member: bool = True) -> Attacker:
        folder = self.members[0].folder
        return Attacker(number, folder.read_run_id(), Identity.load(folder.invite_path) if is_member else None)

    async def push_to_all(self, attacker: Attacker, wires: list[bytes]) -> None:
        await asyncio.gather(*(attacker.push(address, wires) for address in self.addresses))

    async def wait_for_all(self, condition: Callable[[ControlledVolunteer], bool]) -> None:
        await asyncio.to_thread(wait_for, lambda: all(map(condition, self.members)), self.members)

    async def train_and_converge(self, *, num_others: int = 0) -> None:
        """Let all volunteers publish, then wait until they converge with `num_others` outside updates."""
        await asyncio.to_thread(train_more_rounds, self.members)
        await asyncio.to_thread(wait_until_equal, self.members, num_others=num_others)

    async def add_volunteer(self) -> None:
        """Start a new volunteer with the first volunteer's ticket."""
        joiner = make_worker(self.root, len(self.members) + 1)
        self.members.append(joiner)
        joiner.start(self.ticket)
        await asyncio.to_thread(joiner.wait_for_ticket)


def make_worker(root: Path, number: int) -> ControlledVolunteer:
    options = [f"--set=seed={number}", "--bind", "127.0.0.1:0"]
    return ControlledVolunteer(root / f"volunteer-{number}", options, step_s=0.1)


def attack_three_volunteers(root: Path, scenario: Callable[[HonestSwarm], Coroutine[None, None, None]]) -> Replica:
    """Run `scenario` against three volunteers, stop them cleanly, and return their audited replica."""
    create_fake_run(root / "volunteer-1")
    members = [make_worker(root, number) for number in (1, 2, 3)]
    start_s = time.monotonic()
    with LocalSwarm(members):  # type: ignore[arg-type]
        start_all(members)
        train_more_rounds(members)
        wait_until_equal(members)
        asyncio.run(scenario(HonestSwarm(root, members)))
    max_lines = MAX_LINES_A_MINUTE * math.ceil((time.monotonic() - start_s) / PERIOD_S)
    for member in members:
        lines = member.log_path.read_text().splitlines()
        assert lines[-1].startswith("stopped with ") and len(lines) <= max_lines, lines
    return audit(members)


def count_rejected(member: ControlledVolunteer) -> int:
    return 0 if (statistics := member.statistics()) is None else statistics.num_rejected


def count_peers(member: ControlledVolunteer) -> int:
    return 0 if (statistics := member.statistics()) is None else statistics.num_peers


def test_high_counters_do_not_end_training(tmp_path: Path) -> None:
    """A member claims the highest round, sequence number and clock. Volunteers continue, and a new one starts."""

    async def scenario(swarm: HonestSwarm) -> None:
        async with swarm.make_attacker() as attacker:
            numbers = MAX_COUNTER - 1, MAX_COUNTER
            records = [attacker.sign(seq, make_delta(seq), round=MAX_ROUNDS, clock=seq) for seq in numbers]
            await swarm.push_to_all(attacker, [record.wire for record in records])
            await swarm.train_and_converge(num_others=2)
            await swarm.add_volunteer()
            await swarm.train_and_converge(num_others=2)

    attack_three_volunteers(tmp_path, scenario)


def test_sybils_cannot_lock_out_or_starve_volunteers(tmp_path: Path) -> None:
    """A new node can join while Sybils hold all connections and stall large requests.

    Then other Sybils announce deltas and withhold them, and honest updates must still arrive. How soon they do depends
    on the machine, so `test_permits.py` measures that in simulated time.
    """

    async def scenario(swarm: HonestSwarm) -> None:
        first = swarm.addresses[0]
        numbers = range(ATTACKER, ATTACKER + NUM_STALLING + NUM_CONNECTIONS + NUM_WITHHOLDING)
        keys = [swarm.make_attacker(number) for number in numbers]
        stalling = keys[:NUM_STALLING]
        holding = keys[NUM_STALLING:-NUM_WITHHOLDING]
        withholding = keys[-NUM_WITHHOLDING:]

        def has_requested_a_delta(member: ControlledVolunteer) -> bool:
            status = member.statistics()
            requesters = {peer.hex() for key in withholding for peer, _ in key.requested}
            return status is not None and status.id in requesters

        async with in_background(
            *(key.run(key.stall_requests(first)) for key in stalling),
            *(key.run(key.hold_connection(first)) for key in holding),
        ):
            await asyncio.to_thread(wait_for, lambda: count_peers(swarm.members[0]) >= NUM_CONNECTIONS, swarm.members)
            await swarm.add_volunteer()
            await swarm.train_and_converge()
            async with in_background(*(key.run(*map(key.withhold_delta, swarm.addresses)) for key in withholding)):
                await swarm.wait_for_all(has_requested_a_delta)
                await swarm.train_and_converge()

    attack_three_volunteers(tmp_path, scenario)


def test_thousands_of_records_fill_neither_disk_nor_log(tmp_path: Path) -> None:
    """An outsider sends 2,048 validly signed records, and twenty others send 10,240 invalid ones.

    Invalid records get their sender ignored for a minute, so each message of them comes from a new key.
    """
    num_senders = 20

    async def scenario(swarm: HonestSwarm) -> None:
        async with swarm.make_attacker(is_member=False) as outsider:
            for first in range(1, 4 * MAX_RECORDS, MAX_RECORDS):
                records = [outsider.sign(seq, make_delta(0)) for seq in range(first, first + MAX_RECORDS)]
                await swarm.push_to_all(outsider, [record.wire for record in records])
        for number in range(ATTACKER + 1, ATTACKER + 1 + num_senders):
            rng = random.Random(number)
            async with swarm.make_attacker(number, is_member=False) as sender:
                await swarm.push_to_all(sender, [rng.randbytes(100) for _ in range(MAX_RECORDS)])
        await swarm.wait_for_all(lambda member: count_rejected(member) >= num_senders * MAX_RECORDS)
        await swarm.train_and_converge()

    attack_three_volunteers(tmp_path, scenario)
    for path in tmp_path.glob("volunteer-*/"):
        with Store.open(path, create=False) as store:
            assert not any(peer_id(ATTACKER) in wire for wire in store.records())
            assert not store.blobs.has(blake3(make_delta(0)).digest())
