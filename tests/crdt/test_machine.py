"""Stateful tests in which Hypothesis applies arbitrary operations to three nodes.

`ReliableNetwork` delivers every message once and in order, and the nodes must converge without restarting an exchange.
`HostileNetwork` also drops, duplicates and reorders messages, and restarts nodes. There, they must converge once one
side of each pair restarts the exchange.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Sequence

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from spikemesh.crdt import WEIGHT_ONE, Accumulator, Record, Replica, SyncMessage
from tests.crdt import laws, oracle
from tests.crdt.exchange import Node
from tests.crdt.strategies import (
    AUTHORS,
    FIXED_POINT_VALUES,
    UNKNOWN_ID,
    Universe,
    delta_hash,
    make_author_id,
    make_contribution,
    make_retraction,
)

NUM_NODES = 3
OUTSIDER = make_author_id(99)
"""An author without a node. Its records arrive at any node, with gaps and out of order."""

NODES = st.integers(0, NUM_NODES - 1)
PAIRS = st.sampled_from(list(itertools.permutations(range(NUM_NODES), 2)))
NUM_COORDINATES = 5


class Swarm(RuleBasedStateMachine):
    """The operations shared by both networks. The author of node 0 is the run's retractor."""

    def __init__(self) -> None:
        super().__init__()
        self.values: dict[bytes, dict[int, int]] = {}
        self.universe = Universe(NUM_COORDINATES, frozenset(AUTHORS[:1]), (), self.values)
        empty = self.universe.replica(())
        self.nodes = [Node(self.universe, empty) for _ in range(NUM_NODES)]
        self.inserted: list[list[Record]] = [[] for _ in self.nodes]
        self.saved: list[Replica] = [empty] * NUM_NODES
        self.next_seq = [1] * NUM_NODES
        self.records_by_wire: dict[bytes, Record] = {}
        self.checked: dict[int, tuple[Replica, int]] = {}
        self.channels: dict[tuple[int, int], deque[SyncMessage]] = {
            pair: deque() for pair in itertools.permutations(range(NUM_NODES), 2)
        }

    # Creating records

    def insert(self, node_id: int, *records: Record) -> None:
        """Insert records into a node's replica, which must never lose them afterward."""
        self.records_by_wire.update((record.wire, record) for record in records)
        self.inserted[node_id].extend(records)
        self.nodes[node_id].replica = self.nodes[node_id].replica.insert(records, self.universe.delta)

    def new_contribution(self, author: bytes, seq: int, value: int, weight: int, signature: bytes = b"") -> Record:
        vector = {0: value, 3: -value, 4: 1 + seq}
        self.values[delta_hash(vector)] = vector
        return make_contribution(author, seq, weight, delta_hash(vector), signature=signature)

    def take_seq(self, node_id: int) -> int:
        self.next_seq[node_id] += 1
        return self.next_seq[node_id] - 1

    @rule(node_id=NODES, value=FIXED_POINT_VALUES, weight=st.integers(1, WEIGHT_ONE))
    def publish(self, node_id: int, value: int, weight: int) -> None:
        self.insert(node_id, self.new_contribution(AUTHORS[node_id], self.take_seq(node_id), value, weight))

    @rule(node_id=NODES, seq=st.integers(1, 5), value=FIXED_POINT_VALUES)
    def receive_late_record(self, node_id: int, seq: int, value: int) -> None:
        self.insert(node_id, self.new_contribution(OUTSIDER, seq, value, 1))

    @rule(node_id=NODES, data=st.data())
    def retract(self, node_id: int, data: st.DataObject) -> None:
        known_ids = sorted({record.id for record in self.inserted[node_id]} | {UNKNOWN_ID})
        targets = data.draw(st.lists(st.sampled_from(known_ids), min_size=1, max_size=2))
        self.insert(node_id, make_retraction(AUTHORS[node_id], self.take_seq(node_id), tuple(targets)))

    @rule(node_id=NODES, at=NODES, value=FIXED_POINT_VALUES, data=st.data())
    def equivocate(self, node_id: int, at: int, value: int, data: st.DataObject) -> None:
        """Sign a second record for a used sequence number and insert it at node `at`."""
        seq = data.draw(st.integers(1, max(1, self.next_seq[node_id] - 1)))
        self.next_seq[node_id] = max(self.next_seq[node_id], seq + 1)
        self.insert(at, self.new_contribution(AUTHORS[node_id], seq, value, 7, b"!"))

    # Exchanging messages

    @rule(pair=PAIRS)
    def send(self, pair: tuple[int, int]) -> None:
        message = self.nodes[pair[0]].send(pair[1])
        if message is not None:
            self.channels[pair].append(message)

    @rule(pair=PAIRS)
    def deliver(self, pair: tuple[int, int]) -> None:
        if self.channels[pair]:
            self.nodes[pair[1]].receive(pair[0], self.channels[pair].popleft(), self.records_by_wire)

    @rule(node_id=NODES, count=st.integers(1, 3))
    def apply_pending(self, node_id: int, count: int) -> None:
        """Insert some pending records, as a node does after fetching their deltas."""
        node = self.nodes[node_id]
        ready, node.pending = node.pending[:count], node.pending[count:]
        self.insert(node_id, *ready)

    @rule(pair=PAIRS)
    def join_snapshot(self, pair: tuple[int, int]) -> None:
        """Join the replica of another node."""
        node, peer = (self.nodes[node_id] for node_id in pair)
        before = laws.dump(peer.replica)
        node.replica = node.replica.join(peer.replica, self.universe.delta)
        self.inserted[pair[0]].extend(peer.replica.records)
        assert laws.dump(peer.replica) == before

    @rule(pair=PAIRS, num_messages=st.integers(1, 8), apply_at_once=st.booleans())
    def exchange_messages(self, pair: tuple[int, int], num_messages: int, apply_at_once: bool) -> None:
        """Let two nodes take turns sending, and insert received records immediately or leave them pending."""
        sender, receiver = pair
        for _ in range(num_messages):
            self.send((sender, receiver))
            while self.channels[sender, receiver]:
                self.deliver((sender, receiver))
            if apply_at_once:
                self.apply_pending(receiver, len(self.nodes[receiver].pending))
            sender, receiver = receiver, sender

    # Invariants

    @invariant()
    def replicas_match_oracle(self) -> None:
        for node_id, (node, inserted) in enumerate(zip(self.nodes, self.inserted, strict=True)):
            state = node.replica, len(inserted)
            if self.checked.get(node_id) == state:
                continue
            self.checked[node_id] = state
            assert {record.id for record in node.replica.records} == oracle.get_retained_ids(inserted), (
                "a record was lost"
            )
            assert dict(node.replica.records.visible) == oracle.get_visible(inserted, self.universe.retractors)
            laws.assert_accumulator_matches(self.universe, node.replica)

    # Final convergence

    final_nodes: Sequence[int] = range(NUM_NODES)
    """The nodes that must converge. With only two, a third node cannot hide a missed record."""

    def drain(self) -> int:
        """Exchange messages reliably between all final nodes until none are left, and return their count."""
        num_messages, pairs, quiet = 0, list(itertools.permutations(self.final_nodes, 2)), False
        limit = 60 + 12 * len(pairs) * (1 + len(self.records_by_wire))
        while not quiet:
            quiet = True
            for pair in pairs:
                sender, receiver = (self.nodes[node_id] for node_id in pair)
                while self.channels[pair]:
                    receiver.receive(pair[0], self.channels[pair].popleft(), self.records_by_wire)
                    quiet = False
                for node_id in pair:
                    self.apply_pending(node_id, len(self.nodes[node_id].pending))
                message = sender.send(pair[1])
                if message is not None:
                    self.channels[pair].append(message)
                    num_messages, quiet = num_messages + 1, False
                    assert num_messages <= limit, "the exchange does not terminate"
        return num_messages

    def check_agreement(self) -> None:
        for node in (self.nodes[node_id] for node_id in self.final_nodes):
            assert node.digests == self.nodes[0].digests, "the exchange ended, but the nodes differ"
            assert laws.dump(node.replica.accumulator) == laws.dump(self.nodes[0].replica.accumulator)
        all_records = [record for node_id in self.final_nodes for record in self.inserted[node_id]]
        assert {record.id for record in self.nodes[0].replica.records} == oracle.get_retained_ids(all_records)
        laws.assert_accumulator_matches(self.universe, self.nodes[0].replica)
        for a, b in itertools.permutations(self.final_nodes, 2):
            assert self.nodes[a].send(b) is None, "a node keeps sending to an equal peer"


class ReliableNetwork(Swarm):
    def teardown(self) -> None:
        self.drain()
        self.check_agreement()


class HostileNetwork(Swarm):
    @rule(pair=PAIRS, data=st.data())
    def deliver_any(self, pair: tuple[int, int], data: st.DataObject) -> None:
        """Deliver any queued message, and possibly keep it for a duplicate delivery."""
        channel = self.channels[pair]
        if channel:
            index = data.draw(st.integers(0, len(channel) - 1))
            message = channel[index]
            if data.draw(st.booleans()):
                del channel[index]
            self.nodes[pair[1]].receive(pair[0], message, self.records_by_wire)

    @rule(pair=PAIRS, data=st.data())
    def lose(self, pair: tuple[int, int], data: st.DataObject) -> None:
        channel = self.channels[pair]
        if channel:
            del channel[data.draw(st.integers(0, len(channel) - 1))]

    @rule(pair=PAIRS)
    def reset_sync_state(self, pair: tuple[int, int]) -> None:
        self.nodes[pair[0]].reset_sync_state(pair[1])

    @rule(node_id=NODES)
    def save(self, node_id: int) -> None:
        self.saved[node_id] = self.nodes[node_id].replica

    @rule(node_id=NODES)
    def restart(self, node_id: int) -> None:
        """Restore from all records and the last saved accumulator, losing sync state and pending records."""
        saved = self.saved[node_id]
        accumulator = Accumulator.from_bytes(
            self.universe.num_coordinates, [chunk.to_bytes() for chunk in saved.accumulator.chunks]
        )
        records, accumulated_ids = self.universe.record_set(self.inserted[node_id]), frozenset(saved.records.visible)
        replica = Replica.restore(
            records, accumulator, accumulated_ids, self.universe.delta, history=self.inserted[node_id]
        )
        self.nodes[node_id] = Node(self.universe, replica)

    @precondition(lambda self: any(node.pending for node in self.nodes))
    @rule(node_id=NODES)
    def drop_pending(self, node_id: int) -> None:
        """Discard pending records without notifying the sender, as when a delta cannot be fetched."""
        self.nodes[node_id].pending.clear()

    def teardown(self) -> None:
        """Drop all messages in flight, then let one node of each pair restart the exchange."""
        for channel in self.channels.values():
            channel.clear()
        for node in self.nodes:
            node.pending.clear()
        for a, b in itertools.combinations(self.final_nodes, 2):
            restarting_node, other = (a, b) if (len(self.records_by_wire) + a + b) % 2 else (b, a)
            self.nodes[restarting_node].reset_sync_state(other)
        self.drain()
        self.check_agreement()


class ReliablePair(ReliableNetwork):
    final_nodes = range(2)


class HostilePair(HostileNetwork):
    final_nodes = range(2)


TestReliableNetwork, TestReliablePair = ReliableNetwork.TestCase, ReliablePair.TestCase
TestHostileNetwork, TestHostilePair = HostileNetwork.TestCase, HostilePair.TestCase
TestReliableNetwork.settings = TestReliablePair.settings = settings(max_examples=100, stateful_step_count=40)
TestHostileNetwork.settings = TestHostilePair.settings = settings(max_examples=150, stateful_step_count=40)
