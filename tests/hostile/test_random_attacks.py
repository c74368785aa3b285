"""A Hypothesis state machine in which up to three attackers combine attacks while three honest nodes work.

After the attackers leave, the honest nodes must have the same records and the exact sum of the visible deltas.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable

import numpy as np
import pytest
from blake3 import blake3
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    MultipleResults,
    RuleBasedStateMachine,
    initialize,
    multiple,
    rule,
    run_state_machine_as_test,
)

from spikemesh.codec import decode_delta
from spikemesh.crdt import Record, Replica, SyncMessage
from spikemesh.crdt.records import MAX_SEQ
from spikemesh.node import Node, admission, peers
from spikemesh.node.events import Event, PeerDiverged, RecordRejected
from spikemesh.sim.clock import VirtualTimeLoop
from spikemesh.sim.fixtures import NUM_COORDINATES, make_contribution, make_retraction, peer_id
from spikemesh.transport import PeerAddress
from tests.crdt import oracle
from tests.hostile.attacks import (
    ATTACKER,
    INITIAL_WEIGHTS,
    corrupt_encodings,
    delay_replies,
    forge_addresses,
    forge_attestations,
    forge_contribution,
    forge_replica,
    install_replica,
    push_records,
    send_message,
)
from tests.node.cluster import Cluster, publish

HONEST = (1, 2, 3)
HONEST_IDS = {peer_id(number) for number in HONEST}
ATTACKERS = (ATTACKER, ATTACKER + 1, ATTACKER + 2)
SEQS = (1, 2, 3, MAX_SEQ)
"""The sequence numbers that attackers use. There are few, so that they often equivocate."""

NUM_EACH = dict.fromkeys(ATTACKERS, 1) | dict.fromkeys(HONEST, len(ATTACKERS) * len(SEQS) // 2)
HISTORY = dict(make_contribution(author, seq) for author, num in NUM_EACH.items() for seq in range(1, 1 + num))
"""The records and deltas that all honest nodes have before the attacks start.

The attackers have contributed too, but can never reach the majority that would make their snapshots trusted.
"""

BLOBS = {
    "withheld": b"never sent",
    "initial weights": INITIAL_WEIGHTS,
    "another author's": next(iter(HISTORY.values())),
}

honest = st.sampled_from(HONEST)
one_or_all = st.sampled_from([(1,), (2,), (3,), HONEST])
seqs = st.sampled_from(SEQS)


class AttackMachine(RuleBasedStateMachine):
    attackers: Bundle[int] = Bundle("attackers")
    records: Bundle[Record] = Bundle("records")

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner(loop_factory=VirtualTimeLoop)
        self.run = self.runner.run
        self.cluster = Cluster(None, link=self.link)
        self.nodes: dict[int, Node] = {}
        self.isolated = b""
        self.slow: set[int] = set()
        self.deltas = {blake3(delta).digest(): delta for delta in HISTORY.values()}
        self.accepted = [*HISTORY]
        """The records that honest nodes accepted, from honest authors or from attackers that delivered a delta."""
        self.events: list[Event] = []
        for number in HONEST:
            self.start(number, [node.transport.address for node in self.nodes.values()])

    def link(self, sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        """Return a message's delay, or None to drop it. The isolated node can communicate only with attackers."""
        is_cut = {sender, receiver} <= HONEST_IDS and self.isolated in (sender, receiver)
        return None if is_cut else rng.uniform(0.0, 0.1)

    def start(self, number: int, known: Iterable[PeerAddress]) -> None:
        """Start or restart an honest node."""

        def prepare(node: Node) -> None:
            if not len(node.ledger.replica.records):
                node.ledger.insert([*HISTORY], {blake3(delta).digest(): delta for delta in HISTORY.values()})
            node.ledger.store.blobs.put_verified(blake3(INITIAL_WEIGHTS).digest(), INITIAL_WEIGHTS)
            node.events.emit = self.events.append  # type: ignore[method-assign]

        self.nodes[number] = self.run(self.cluster.start(number, prepare=prepare))
        self.run(self.nodes[number].bootstrap(tuple(known)))

    def make(self, author: int, seq: int, weight: int = 1024) -> tuple[Record, bytes]:
        record, delta = make_contribution(author, seq, weight=weight)
        self.deltas[blake3(delta).digest()] = delta
        return record, delta

    def push(self, attacker: int, to: Iterable[int], record: Record) -> Record:
        for number in to:
            # It may have been evicted.
            self.run(self.nodes[attacker].gossip.greet(self.nodes[number].transport.address))
            self.run(push_records(self.nodes[attacker], self.nodes[number], record))
        return record

    # --- Honest actions

    @rule(target=records, number=honest, then_s=st.sampled_from((0, 1, 5)))
    def work(self, number: int, then_s: float) -> Record:
        node = self.nodes[number]
        record, delta = self.make(number, node.ledger.next_seq(node.id))
        self.run(publish(node, record, delta))
        self.accepted.append(record)
        self.run(self.cluster.clock.sleep(then_s))
        return record

    @rule(number=honest, num_missed=st.sampled_from((0, 4)))
    def restart(self, number: int, num_missed: int) -> None:
        """Restart a node, while the others publish `num_missed` contributions."""
        known = self.nodes.pop(number).peers.addresses()
        self.run(self.cluster.stop(number))
        for turn in range(num_missed):
            self.work([other for other in HONEST if other != number][turn % 2], then_s=1)
        self.start(number, known)

    @rule(number=honest)
    def work_alone(self, number: int) -> None:
        """Publish while isolated from the other honest nodes."""
        self.isolated = peer_id(number)
        self.work(number, then_s=20)
        self.isolated = b""

    # --- Attacks

    @initialize(target=attackers, num_attackers=st.integers(1, len(ATTACKERS)))
    def start_attackers(self, num_attackers: int) -> MultipleResults[int]:
        for number in ATTACKERS[:num_attackers]:
            self.nodes[number] = self.run(self.cluster.start(number, *self.nodes.values()))
        return multiple(*ATTACKERS[:num_attackers])

    @rule(target=records, attacker=attackers, seq=seqs, weight=st.sampled_from((1024, 4096)), to=one_or_all)
    def contribute(self, attacker: int, seq: int, weight: int, to: tuple[int, ...]) -> Record:
        """Publish a valid contribution. If its sequence number was used before, this is an equivocation."""
        record, delta = self.make(attacker, seq, weight)
        self.nodes[attacker].ledger.store.blobs.put_verified(blake3(delta).digest(), delta)
        self.push(attacker, to, record)
        if attacker not in self.slow:
            ledgers = [self.nodes[number].ledger for number in to]
            self.run(
                self.cluster.wait_until(
                    lambda: all(has_record(ledger.replica, record) for ledger in ledgers), timeout_s=60
                )
            )
            self.accepted.append(record)
        return record

    @rule(
        target=records, attacker=attackers, seq=seqs, blob=st.sampled_from([*BLOBS]), more=st.booleans(), to=one_or_all
    )
    def claim_wrong_blob(self, attacker: int, seq: int, blob: str, more: bool, to: tuple[int, ...]) -> Record:
        """Sign a contribution whose blob is not a delta, is unavailable, or has a different length."""
        return self.push(attacker, to, forge_contribution(BLOBS[blob], seq, len(BLOBS[blob]) + more, author=attacker))

    @rule(target=records, attacker=attackers, seq=seqs, named=records, to=one_or_all)
    def retract(self, attacker: int, seq: int, named: Record, to: tuple[int, ...]) -> Record:
        """Retract any record, including one that the attacker has no right to retract."""
        return self.push(attacker, to, make_retraction(attacker, seq, named))

    @rule(attacker=attackers, record=records, to=one_or_all)
    def replay(self, attacker: int, record: Record, to: tuple[int, ...]) -> None:
        self.push(attacker, to, record)

    @rule(attacker=attackers, record=records, number=honest)
    def send_corrupt_records(self, attacker: int, record: Record, number: int) -> None:
        self.slow.add(attacker)  # A peer that sends invalid records is throttled.
        message = SyncMessage(set_digest=bytes(32), records=tuple(corrupt_encodings(record)))
        self.run(send_message(self.nodes[attacker], self.nodes[number], message))

    @rule(attacker=attackers, to=one_or_all)
    def flood(self, attacker: int, to: tuple[int, ...]) -> None:
        """Send many contributions in separate messages, and withhold their deltas."""
        for seq in range(10, 22):
            self.push(attacker, to, forge_contribution(b"never sent", seq, author=attacker))

    @rule(attacker=attackers, number=honest)
    def report_wrong_digest(self, attacker: int, number: int) -> None:
        """Report a wrong accumulator for an honest node's record set."""
        digest = self.nodes[number].ledger.replica.records.digest
        message = SyncMessage(set_digest=digest, accumulator_digest=b"x" * 32)
        self.run(send_message(self.nodes[attacker], self.nodes[number], message))

    @rule(target=records, attacker=attackers, seq=seqs)
    def forge_accumulator(self, attacker: int, seq: int) -> Record:
        """Make all attackers attest to a forged accumulator that supposedly includes a withheld delta."""
        record = forge_contribution(b"never sent", seq, author=attacker)
        forged = forge_replica(self.nodes[attacker].ledger.replica, record)
        for number in self.nodes.keys() - set(HONEST):
            install_replica(self.nodes[number], forged)
        return self.push(attacker, HONEST, record)

    @rule(attacker=attackers)
    def attest_falsely(self, attacker: int) -> None:
        forge_attestations(self.nodes[attacker])

    @rule(attacker=attackers)
    def send_wrong_addresses(self, attacker: int) -> None:
        forge_addresses(self.nodes[attacker])

    @rule(attacker=attackers, wait_s=st.sampled_from((3, 30)))
    def stall(self, attacker: int, wait_s: int) -> None:
        """Delay all further blob replies."""
        self.slow.add(attacker)
        delay_replies(wait_s)(self.nodes[attacker])

    # --- Invariants

    def teardown(self) -> None:
        """Stop the attackers, let each honest node publish once more, and check the invariants."""
        try:
            for number in self.nodes.keys() - set(HONEST):
                self.run(self.cluster.stop(number))
            for number in HONEST:
                self.work(number, then_s=0)
            self.run(self.check())
        finally:
            self.run(self.cluster.__aexit__())
            self.runner.close()

    async def check(self) -> None:
        nodes = [self.nodes[number] for number in HONEST]
        await self.cluster.wait_until_equal(*nodes)
        await self.cluster.wait_until(lambda: all(map(is_idle, nodes)), timeout_s=30)
        assert not any(self.cluster.running[number].done() for number in HONEST)
        for node in nodes:
            assert len(node.peers.addresses()) <= peers.MAX_PEERS
            assert len(node.admission._rejected) <= admission.MAX_REJECTED
        self.check_against_reference(nodes[0].ledger.replica)
        names = {author.hex() for author in HONEST_IDS}
        assert not [
            event for event in self.events if isinstance(event, RecordRejected | PeerDiverged) and event.peer in names
        ]

    def check_against_reference(self, replica: Replica) -> None:
        """Compare the replica with a reference computed from its records and all records ever accepted."""
        visible = oracle.get_visible([*replica.records, *self.accepted], replica.records.retractors)
        assert dict(replica.records.visible) == visible
        assert {record.id for record in self.accepted if record.author in HONEST_IDS} <= visible.keys()
        total = np.zeros(NUM_COORDINATES, np.int64)
        for body in visible.values():
            assert body.delta_bytes == len(self.deltas.get(body.delta_hash, b"")), "a visible record has no valid delta"
            delta = decode_delta(self.deltas[body.delta_hash], num_coordinates=NUM_COORDINATES).to_delta()
            total[delta.indices] += delta.values.astype(np.int64) * body.weight
        assert np.array_equal(total, np.concatenate([chunk.values for chunk in replica.accumulator.chunks]))


def has_record(replica: Replica, record: Record) -> bool:
    """Return whether the replica has this record, or two others that prove the same equivocation."""
    return replica.records.insert([record]) is replica.records


def is_idle(node: Node) -> bool:
    """Return whether the node has no pending downloads and holds no slots."""
    slots = node.admission._fetch_slots, node.gossip._inbox_slots, node.gossip._admission_slots
    return not node.admission._claimed and not any(any(kind._num_taken.values()) for kind in slots)


@pytest.mark.parametrize("num_examples", [50, pytest.param(500, marks=pytest.mark.long)])
def test_honest_nodes_converge_under_random_attacks(
    num_examples: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The limits are lowered, so that the attackers exceed them quickly."""
    monkeypatch.setattr(peers, "MAX_PEERS", 8)
    monkeypatch.setattr(admission, "MAX_REJECTED", 8)
    run_state_machine_as_test(AttackMachine, settings=settings(max_examples=num_examples, stateful_step_count=16))
    assert not caplog.records  # A handler that raised would have logged an error.
