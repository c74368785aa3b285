"""Attacks on real `spikemesh join` processes, with real disks, sockets and log output.

Every volunteer must stay alive, converge to the exact sum of the deltas, and keep its log short.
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
from spikemesh.demo.processes import LocalSwarm
from spikemesh.node import to_peer_address
from spikemesh.node.events import PERIOD_S
from spikemesh.node.transfer import fetch_blob
from spikemesh.sim.fixtures import make_delta, make_identity
from spikemesh.store import Store
from spikemesh.transport import Limits, PeerAddress
from tests.hang import HANG_S
from tests.hostile.attackers import Sybil, claim_records, in_background, push_with_retry, run_attacker_node
from tests.hostile.attacks import ATTACKER, forge_contribution, forge_replica
from tests.volunteers.audit import audit
from tests.volunteers.join import create_fake_run
from tests.volunteers.processes import ControlledVolunteer, start_all, train_more_rounds, wait_for, wait_until_equal

MAX_LINES_A_MINUTE = 50
"""Maximum log lines per minute under attack, including those for startup and shutdown."""

NUM_ROUNDS = 1000
NUM_HONEST = 3
"""Number of valid contributions that the attacker makes before it attacks."""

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
    def run_id(self) -> bytes:
        return self.members[0].folder.read_run_id()

    @property
    def addresses(self) -> list[PeerAddress]:
        tickets = [member.folder.ticket_path.read_text().strip() for member in self.members]
        return [to_peer_address(decode_ticket(ticket).peer) for ticket in tickets]

    async def wait_for_all(self, condition: Callable[[ControlledVolunteer], bool]) -> None:
        await asyncio.to_thread(wait_for, lambda: all(map(condition, self.members)), self.members)

    async def train_and_converge(self, *, num_others: int = 0) -> None:
        """Let all volunteers publish, then wait until they converge with `num_others` outside contributions."""
        await asyncio.to_thread(train_more_rounds, self.members)
        await asyncio.to_thread(wait_until_equal, self.members, num_others=num_others)

    async def restart_all(self) -> None:
        for member in self.members:
            member.request_stop()
        for member in self.members:
            await asyncio.to_thread(member.wait_until_stopped)
            member.start(str(member.folder.path))
        for member in self.members:
            await asyncio.to_thread(member.wait_for_ticket)

    async def add_volunteer(self) -> None:
        """Start a new volunteer with the first volunteer's ticket."""
        joiner = make_volunteer(self.root, len(self.members) + 1)
        self.members.append(joiner)
        joiner.start(self.ticket)
        await asyncio.to_thread(joiner.wait_for_ticket)


def make_volunteer(root: Path, number: int, *options: str, step_s: float | None = 0.1) -> ControlledVolunteer:
    return ControlledVolunteer(
        root / f"volunteer-{number}", ["--seed", str(number), "--bind", "127.0.0.1:0", *options], step_s=step_s
    )


def run_attack(
    members: list[ControlledVolunteer], scenario: Callable[[HonestSwarm], Coroutine[None, None, None]]
) -> Replica:
    """Run `scenario` against these volunteers, stop them cleanly, and return their audited replica."""
    root = members[0].folder.path.parent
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


def attack_three_volunteers(root: Path, scenario: Callable[[HonestSwarm], Coroutine[None, None, None]]) -> Replica:
    create_fake_run(root / "volunteer-1")
    return run_attack([make_volunteer(root, number) for number in (1, 2, 3)], scenario)


def has_rejected_snapshot(member: ControlledVolunteer) -> bool:
    """Return whether the volunteer has logged that it rejected an untrusted snapshot."""
    events = map(json.loads, (member.folder.path / "events.jsonl").read_text().splitlines())
    return any(event["event"] == "important_failure" and "attest to it" in event["reason"] for event in events)


def count_rejected(member: ControlledVolunteer) -> int:
    return 0 if (statistics := member.statistics()) is None else statistics.num_rejected


def count_peers(member: ControlledVolunteer) -> int:
    return 0 if (statistics := member.statistics()) is None else statistics.num_peers


def test_forged_accumulator_is_rejected(tmp_path: Path) -> None:
    """Two attackers attest to a forged accumulator that supposedly includes a withheld delta."""

    async def scenario(swarm: HonestSwarm) -> None:
        async with (
            run_attacker_node(tmp_path, swarm.ticket) as attacker,
            run_attacker_node(tmp_path, swarm.ticket, ATTACKER + 1) as ally,
        ):
            forged_replica = forge_replica(
                attacker.ledger.replica, forge_contribution(b"withheld delta", 1, run_id=swarm.run_id)
            )
            for node in (attacker, ally):
                await node.admission.adopt(forged_replica)
            await swarm.wait_for_all(has_rejected_snapshot)
            await swarm.train_and_converge()

    attack_three_volunteers(tmp_path, scenario)


def test_records_with_wrong_blobs_crash_no_volunteer(tmp_path: Path) -> None:
    """The records claim the initial weights as a delta, or a real delta with a wrong length."""

    async def scenario(swarm: HonestSwarm) -> None:
        async with run_attacker_node(tmp_path, swarm.ticket) as attacker:
            start = attacker.ledger.store.blobs.get(attacker.ledger.genesis.init_hash)
            last = max(attacker.ledger.replica.records.visible.values(), key=lambda contribution: contribution.seq)
            delta = await fetch_blob(attacker.transport, swarm.addresses, last.delta_hash, last.delta_bytes)
            sizes = [(start, len(start)), (start, len(delta)), (delta, len(start)), (delta, len(delta) + 1)]
            forged = [
                forge_contribution(blob, seq, size, run_id=swarm.run_id) for seq, (blob, size) in enumerate(sizes, 1)
            ]
            await claim_records(attacker, *forged)
            await swarm.wait_for_all(lambda member: count_rejected(member) >= len(forged))
            await swarm.restart_all()
            await swarm.wait_for_all(lambda member: count_rejected(member) >= len(forged))
        await swarm.add_volunteer()
        await swarm.train_and_converge()

    attack_three_volunteers(tmp_path, scenario)


def test_high_sequence_numbers_do_not_end_training(tmp_path: Path) -> None:
    """The attacker claims the last round and the highest sequence number, in a run with a real model."""
    options = ("--data", argparse.__file__)
    command = [sys.executable, "-m", "spikemesh", "init", str(tmp_path / "volunteer-1"), "--preset", "tiny", *options]
    subprocess.run([*command, "--rounds", str(NUM_ROUNDS)], check=True, capture_output=True, timeout=HANG_S)

    async def scenario(swarm: HonestSwarm) -> None:
        async with run_attacker_node(tmp_path, swarm.ticket) as attacker:
            last = max(attacker.ledger.replica.records.visible.values(), key=lambda contribution: contribution.seq)
            delta = await fetch_blob(attacker.transport, swarm.addresses, last.delta_hash, last.delta_bytes)
            for seq in (NUM_ROUNDS, MAX_SEQ):
                await attacker.publish(forge_contribution(delta, seq, run_id=swarm.run_id), {last.delta_hash: delta})
            await swarm.train_and_converge(num_others=2)

    run_attack(
        [make_volunteer(tmp_path, number, *options, "--threads", "1", step_s=None) for number in (1, 2)], scenario
    )


def test_sybils_cannot_lock_out_or_starve_volunteers(tmp_path: Path) -> None:
    """A new node can join while Sybils hold all connections and stall large requests.

    Then other Sybils announce deltas and withhold them. Honest updates must arrive before most of those are requested.
    """

    async def scenario(swarm: HonestSwarm) -> None:
        first = swarm.addresses[0]
        numbers = range(ATTACKER, ATTACKER + NUM_STALLING + NUM_CONNECTIONS + NUM_WITHHOLDING)
        keys = [Sybil(number, swarm.run_id) for number in numbers]
        stalling, holding, withholding = (
            keys[:NUM_STALLING],
            keys[NUM_STALLING:-NUM_WITHHOLDING],
            keys[-NUM_WITHHOLDING:],
        )

        def count_requested(member: ControlledVolunteer) -> int:
            status = member.statistics()
            return len(
                {
                    blob
                    for key in withholding
                    for peer, blob in key.requested
                    if status is not None and peer.hex() == status.id
                }
            )

        async with in_background(
            *(key.run(key.stall_requests(first)) for key in stalling),
            *(key.run(key.hold_connection(first)) for key in holding),
        ):
            await asyncio.to_thread(wait_for, lambda: count_peers(swarm.members[0]) >= NUM_CONNECTIONS, swarm.members)
            await swarm.add_volunteer()
            await swarm.train_and_converge()
            async with in_background(*(key.run(*map(key.withhold_delta, swarm.addresses)) for key in withholding)):
                await swarm.wait_for_all(lambda member: count_requested(member) > 0)
                await swarm.train_and_converge()
                assert max(map(count_requested, swarm.members)) < NUM_WITHHOLDING

    attack_three_volunteers(tmp_path, scenario)


def test_thousands_of_records_fill_neither_disk_nor_log(tmp_path: Path) -> None:
    """The attacker sends 2,000 equivocations in the worst order, and 10,000 invalid records."""

    async def scenario(swarm: HonestSwarm) -> None:
        signed = [forge_contribution(b"%d" % number, 1, run_id=swarm.run_id) for number in range(2000)]
        proofs = [record.wire for record in sorted(signed, key=lambda record: record.id, reverse=True)]
        junk = [random.Random(number).randbytes(100) for number in range(10_000)]
        async with run_attacker_node(tmp_path, swarm.ticket) as attacker:
            for address in swarm.addresses:
                for wires in (proofs, junk[::2], junk[1::2]):
                    await push_with_retry(attacker.transport, address, wires)
            await swarm.wait_for_all(lambda member: count_rejected(member) >= len(junk))
            await swarm.train_and_converge()

    assert len(attack_three_volunteers(tmp_path, scenario).records.equivocations) == 1
    for path in tmp_path.glob("volunteer-*/"):
        with Store.open(path, create=False) as store:
            assert sum(row.author == make_identity(ATTACKER).id for row in store.records()) == 2


def test_attacker_keeps_only_its_valid_contributions(tmp_path: Path) -> None:
    """After valid contributions, the attacker equivocates between peers and then forges an accumulator."""

    async def scenario(swarm: HonestSwarm) -> None:
        async with run_attacker_node(tmp_path, swarm.ticket) as attacker:
            for seq in range(1, 1 + NUM_HONEST):
                delta = make_delta(seq)
                await attacker.publish(
                    forge_contribution(delta, seq, run_id=swarm.run_id), {blake3(delta).digest(): delta}
                )
            await swarm.train_and_converge(num_others=NUM_HONEST)
            for address, seed in zip(swarm.addresses, (11, 12, 11), strict=True):
                delta = make_delta(seed)
                attacker.ledger.store.blobs.put(delta)
                await push_with_retry(
                    attacker.transport, address, [forge_contribution(delta, NUM_HONEST + 1, run_id=swarm.run_id).wire]
                )
            withheld = forge_contribution(b"withheld delta", NUM_HONEST + 2, run_id=swarm.run_id)
            await attacker.admission.adopt(forge_replica(attacker.ledger.replica, withheld))
            await swarm.wait_for_all(has_rejected_snapshot)
            await swarm.train_and_converge(num_others=NUM_HONEST)

    records = attack_three_volunteers(tmp_path, scenario).records
    assert records.num_visible[make_identity(ATTACKER).id] == NUM_HONEST
    assert len(records.equivocations) == 1
