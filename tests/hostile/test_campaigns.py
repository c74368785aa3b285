"""One to three keys lie in any order that hypothesis thinks of, while three honest nodes work and restart: once the
liars are gone, these hold the same records and the exact sum of what counts."""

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
from spikemesh.node.events import Diverged, Event, Refused
from spikemesh.sim.clock import VirtualTimeLoop
from spikemesh.sim.fixtures import NUM_COORDINATES, contribution, peer_id, retraction
from spikemesh.transport import PeerAddress
from tests.crdt import oracle
from tests.hostile.moves import (
    LIAR,
    START,
    delivering_after,
    misdirect,
    naming,
    plant,
    pretend,
    say,
    send,
    spoilt,
    vouch_falsely,
)
from tests.node.world import World, publish

HONEST = (1, 2, 3)
HONEST_IDS = {peer_id(number) for number in HONEST}
LIARS = (LIAR, LIAR + 1, LIAR + 2)
NUMBERS = (1, 2, 3, MAX_SEQ)
"""Under which liars sign. So few that they often use one twice."""

NUM_EACH = dict.fromkeys(LIARS, 1) | dict.fromkeys(HONEST, len(LIARS) * len(NUMBERS) // 2)
HISTORY = dict(contribution(author, seq) for author, num in NUM_EACH.items() for seq in range(1, 1 + num))
"""Records and deltas that all honest nodes have before anybody lies. Liars worked too; but whatever they sign, all of
them together never have over half of what others add to a node's sum. Then they would be believed."""

BLOBS = {"nobody's": b"never sent", "the start": START, "another's": next(iter(HISTORY.values()))}

honest = st.sampled_from(HONEST)
one_or_all = st.sampled_from([(1,), (2,), (3,), HONEST])
numbers = st.sampled_from(NUMBERS)


class Campaign(RuleBasedStateMachine):
    liars: Bundle[int] = Bundle("liars")
    records: Bundle[Record] = Bundle("records")

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner(loop_factory=VirtualTimeLoop)
        self.run = self.runner.run
        self.world = World(None, link=self.link)
        self.nodes: dict[int, Node] = {}
        self.cut_off = b""
        self.slow: set[int] = set()
        self.deltas = {blake3(delta).digest(): delta for delta in HISTORY.values()}
        self.taken = [*HISTORY]
        """What nodes took of honest authors, and of liars who delivered."""
        self.events: list[Event] = []
        for number in HONEST:
            self.start(number, [node.transport.address for node in self.nodes.values()])

    def link(self, sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        """Seconds that a message takes. Who is cut off is heard by liars only."""
        is_cut = {sender, receiver} <= HONEST_IDS and self.cut_off in (sender, receiver)
        return None if is_cut else rng.uniform(0.0, 0.1)

    def start(self, number: int, known: Iterable[PeerAddress]) -> None:
        """An honest node, from its disk if it has one."""

        def prepare(node: Node) -> None:
            if not len(node.ledger.replica.records):
                node.ledger.insert([*HISTORY], {blake3(delta).digest(): delta for delta in HISTORY.values()})
            node.ledger.store.blobs.put_verified(blake3(START).digest(), START)
            node.events.tell = self.events.append  # type: ignore[method-assign]

        self.nodes[number] = self.run(self.world.start(number, prepare=prepare))
        self.run(self.nodes[number].enter(tuple(known)))

    def make(self, author: int, seq: int, weight: int = 1024) -> tuple[Record, bytes]:
        record, delta = contribution(author, seq, weight=weight)
        self.deltas[blake3(delta).digest()] = delta
        return record, delta

    def tell(self, liar: int, to: Iterable[int], record: Record) -> Record:
        for number in to:
            self.run(self.nodes[liar].gossip.greet(self.nodes[number].transport.address))  # it may be a stranger by now
            self.run(send(self.nodes[liar], self.nodes[number], record))
        return record

    # --- what honest volunteers do

    @rule(target=records, number=honest, then_s=st.sampled_from((0, 1, 5)))
    def work(self, number: int, then_s: float) -> Record:
        node = self.nodes[number]
        record, delta = self.make(number, node.ledger.next_seq(node.id))
        self.run(publish(node, record, delta))
        self.taken.append(record)
        self.run(self.world.clock.sleep(then_s))
        return record

    @rule(number=honest, num_missed=st.sampled_from((0, 4)))
    def restart(self, number: int, num_missed: int) -> None:
        """The others go on meanwhile."""
        known = self.nodes.pop(number).peers.addresses()
        self.run(self.world.stop(number))
        for turn in range(num_missed):
            self.work([other for other in HONEST if other != number][turn % 2], then_s=1)
        self.start(number, known)

    @rule(number=honest)
    def work_alone(self, number: int) -> None:
        """Cut off from all who are honest."""
        self.cut_off = peer_id(number)
        self.work(number, then_s=20)
        self.cut_off = b""

    # --- what liars do

    @initialize(target=liars, num_liars=st.integers(1, len(LIARS)))
    def come(self, num_liars: int) -> MultipleResults[int]:
        for number in LIARS[:num_liars]:
            self.nodes[number] = self.run(self.world.start(number, *self.nodes.values()))
        return multiple(*LIARS[:num_liars])

    @rule(target=records, liar=liars, seq=numbers, weight=st.sampled_from((1024, 4096)), to=one_or_all)
    def contribute(self, liar: int, seq: int, weight: int, to: tuple[int, ...]) -> Record:
        """As anybody does. Under a number that was used before, it is an equivocation."""
        record, delta = self.make(liar, seq, weight)
        self.nodes[liar].ledger.store.blobs.put_verified(blake3(delta).digest(), delta)
        self.tell(liar, to, record)
        if liar not in self.slow:
            told = [self.nodes[number].ledger for number in to]
            self.run(self.world.until(lambda: all(knows(ledger.replica, record) for ledger in told), timeout_s=60))
            self.taken.append(record)
        return record

    @rule(target=records, liar=liars, seq=numbers, blob=st.sampled_from([*BLOBS]), more=st.booleans(), to=one_or_all)
    def misname(self, liar: int, seq: int, blob: str, more: bool, to: tuple[int, ...]) -> Record:
        """A blob that is no delta, is not there, or is of another length."""
        return self.tell(liar, to, naming(BLOBS[blob], seq, len(BLOBS[blob]) + more, author=liar))

    @rule(target=records, liar=liars, seq=numbers, named=records, to=one_or_all)
    def retract(self, liar: int, seq: int, named: Record, to: tuple[int, ...]) -> Record:
        """Its own work, or that of others, which it may not."""
        return self.tell(liar, to, retraction(liar, seq, named))

    @rule(liar=liars, record=records, to=one_or_all)
    def replay(self, liar: int, record: Record, to: tuple[int, ...]) -> None:
        self.tell(liar, to, record)

    @rule(liar=liars, record=records, number=honest)
    def spoil(self, liar: int, record: Record, number: int) -> None:
        self.slow.add(liar)  # who brings junk is not listened to for a while
        message = SyncMessage(set_digest=bytes(32), records=tuple(spoilt(record)))
        self.run(say(self.nodes[liar], self.nodes[number], message))

    @rule(liar=liars, to=one_or_all)
    def flood(self, liar: int, to: tuple[int, ...]) -> None:
        """A message for each of many contributions whose deltas never come."""
        for seq in range(10, 22):
            self.tell(liar, to, naming(b"never sent", seq, author=liar))

    @rule(liar=liars, number=honest)
    def denounce(self, liar: int, number: int) -> None:
        """It says that the records which an honest node holds have another sum."""
        digest = self.nodes[number].ledger.replica.records.digest
        message = SyncMessage(set_digest=digest, sum_digest=b"x" * 32)
        self.run(say(self.nodes[liar], self.nodes[number], message))

    @rule(target=records, liar=liars, seq=numbers)
    def plant(self, liar: int, seq: int) -> Record:
        """All liars hold and vouch for a sum that is said to have a delta in it which nobody ever sees."""
        record = naming(b"never sent", seq, author=liar)
        planted = plant(self.nodes[liar].ledger.replica, record)
        for number in self.nodes.keys() - set(HONEST):
            pretend(self.nodes[number], planted)
        return self.tell(liar, HONEST, record)

    @rule(liar=liars)
    def vouch_falsely(self, liar: int) -> None:
        vouch_falsely(self.nodes[liar])

    @rule(liar=liars)
    def misdirect(self, liar: int) -> None:
        misdirect(self.nodes[liar])

    @rule(liar=liars, wait_s=st.sampled_from((3, 30)))
    def stall(self, liar: int, wait_s: int) -> None:
        """From now on whoever asks it for a delta waits."""
        self.slow.add(liar)
        delivering_after(wait_s)(self.nodes[liar])

    # --- what must hold

    def teardown(self) -> None:
        """The liars leave, and the others go on."""
        try:
            for number in self.nodes.keys() - set(HONEST):
                self.run(self.world.stop(number))
            for number in HONEST:
                self.work(number, then_s=0)
            self.run(self.check())
        finally:
            self.run(self.world.__aexit__())
            self.runner.close()

    async def check(self) -> None:
        nodes = [self.nodes[number] for number in HONEST]
        await self.world.until_equal(*nodes)
        await self.world.until(lambda: all(map(is_idle, nodes)), timeout_s=30)
        assert not any(self.world.running[number].done() for number in HONEST)
        for node in nodes:
            assert len(node.peers.addresses()) <= peers.MAX_PEERS
            assert len(node.admission._refused) <= admission.MAX_REFUSED
        self.check_what_counts(nodes[0].ledger.replica)
        names = {author.hex() for author in HONEST_IDS}
        assert not [event for event in self.events if isinstance(event, Refused | Diverged) and event.peer in names]

    def check_what_counts(self, replica: Replica) -> None:
        """Against the bare records: those that the nodes hold, and those that they once took."""
        visible = oracle.visible([*replica.records, *self.taken], replica.records.retractors)
        assert dict(replica.records.visible) == visible
        assert {record.id for record in self.taken if record.author in HONEST_IDS} <= visible.keys()
        total = np.zeros(NUM_COORDINATES, np.int64)
        for body in visible.values():
            assert body.delta_bytes == len(self.deltas.get(body.delta_hash, b"")), "it counts, and names no delta"
            delta = decode_delta(self.deltas[body.delta_hash], num_coordinates=NUM_COORDINATES).to_delta()
            total[delta.indices] += delta.quanta.astype(np.int64) * body.weight
        assert np.array_equal(total, np.concatenate([chunk.values for chunk in replica.sum.chunks]))


def knows(replica: Replica, record: Record) -> bool:
    """Whether it holds this record, or two others that prove the same."""
    return replica.records.insert([record]) is replica.records


def is_idle(node: Node) -> bool:
    """It waits for nothing that others announced, and keeps no slot for it."""
    slots = node.admission._fetches, node.gossip._inbox, node.gossip._admissions
    return not node.admission._claimed and not any(any(kind._num_taken.values()) for kind in slots)


@pytest.mark.parametrize("num_campaigns", [50, pytest.param(500, marks=pytest.mark.long)])
def test_honest_nodes_agree_on_what_counts_whatever_liars_do(
    num_campaigns: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """With so little memory for what others send that it is full in no time."""
    monkeypatch.setattr(peers, "MAX_PEERS", 8)
    monkeypatch.setattr(admission, "MAX_REFUSED", 8)
    run_state_machine_as_test(Campaign, settings=settings(max_examples=num_campaigns, stateful_step_count=16))
    assert not caplog.records  # as of a request that could not be answered
