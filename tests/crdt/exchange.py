"""In-memory nodes for sync tests. Tests pass the messages themselves, so they can drop or reorder them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field

from spikemesh.crdt import Record, Replica, SyncMessage, SyncState, generate_sync_message, receive_sync_message
from spikemesh.crdt.sync import MAX_RECORDS_BYTES
from tests.crdt.strategies import Universe

RecordsByWire = Mapping[bytes, Record]
"""Maps encoded records to records, as a stand-in for decoding and verifying them."""


@dataclass
class Node:
    """A replica, its sync state per peer, and the received records that it has not inserted yet."""

    universe: Universe
    replica: Replica
    states: dict[int, SyncState] = field(default_factory=dict)
    pending: list[Record] = field(default_factory=list)

    def send(self, peer: int, updated_authors: Collection[bytes] = ()) -> SyncMessage | None:
        self.states[peer], message = generate_sync_message(
            self.replica, self.states.get(peer, SyncState()), updated_authors
        )
        if message is not None:
            assert sum(map(len, message.records)) <= MAX_RECORDS_BYTES
            assert len(set(message.records)) == len(message.records)
            assert message.set_digest == self.replica.records.digest
            assert message.accumulator_digest == self.replica.accumulator.digest
        return message

    def receive(self, peer: int, message: SyncMessage, records_by_wire: RecordsByWire) -> None:
        self.states[peer] = receive_sync_message(self.states.get(peer, SyncState()), message)
        self.pending.extend(records_by_wire[wire] for wire in message.records)

    def apply_pending(self, count: int | None = None) -> None:
        """Insert the next `count` pending records into the replica, or all of them by default."""
        count = len(self.pending) if count is None else count
        self.replica = self.replica.insert(self.pending[:count], self.universe.delta)
        del self.pending[:count]

    def reset_sync_state(self, peer: int) -> None:
        self.states[peer] = SyncState()

    @property
    def digests(self) -> tuple[bytes, bytes]:
        return self.replica.records.digest, self.replica.accumulator.digest


def make_nodes(universe: Universe, *record_lists: Iterable[Record]) -> list[Node]:
    return [Node(universe, universe.replica(records)) for records in record_lists]


def index_by_wire(*sources: Iterable[Record]) -> dict[bytes, Record]:
    return {record.wire: record for records in sources for record in records}


@dataclass
class Transcript:
    """The `(sender, message)` pairs of one exchange, in order."""

    messages: list[tuple[int, SyncMessage]] = field(default_factory=list)

    def records_sent_by(self, sender: int) -> list[bytes]:
        return [wire for node_id, message in self.messages if node_id == sender for wire in message.records]


def run_exchange(
    a: Node,
    b: Node,
    records_by_wire: RecordsByWire,
    *,
    node_ids: tuple[int, int] = (0, 1),
    max_messages: int = 1_000,
    before_send: Callable[[Node], None] = Node.apply_pending,
    updated_authors: Collection[bytes] = (),
) -> Transcript:
    """Let two nodes take turns until neither has a message. By default each applies its pending records first."""
    transcript, nodes = Transcript(), dict(zip(node_ids, (a, b), strict=True))
    idle_turns, sender = 0, node_ids[0]
    while idle_turns < 2:
        receiver = node_ids[0] + node_ids[1] - sender
        before_send(nodes[sender])
        message = nodes[sender].send(receiver, updated_authors if sender == node_ids[0] else ())
        if message is None:
            idle_turns += 1
        else:
            idle_turns = 0
            transcript.messages.append((sender, message))
            nodes[receiver].receive(sender, message, records_by_wire)
            assert len(transcript.messages) <= max_messages, "the exchange does not terminate"
        sender = receiver
    return transcript
