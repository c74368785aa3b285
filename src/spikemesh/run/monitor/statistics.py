"""What a node tells about itself, over all its starts."""

from __future__ import annotations

import heapq
import resource
import time
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Protocol

import msgspec

from spikemesh.crdt import MAX_CONTRIBUTIONS, Contribution, RecordSet
from spikemesh.node import Node, NodeStatistics, PeerStatistics, TextStatistics, VolunteerStatistics
from spikemesh.node.peers import Peer
from spikemesh.node.statistics import AuthorStatistics

MAX_SHOWN = 16
"""Peers, and authors."""

MAX_TOLD = 64
"""Of a kind of thing that is wrong: enough to see it, and a bound on what others can make the statistics hold."""


class Trains(Protocol):
    """The training side of a node."""

    def statistics(self) -> VolunteerStatistics: ...
    @property
    def text(self) -> TextStatistics | None: ...


class Totals(msgspec.Struct, frozen=True):
    """What the node's earlier starts counted."""

    num_starts: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    num_deltas_fetched: int = 0
    started_from_snapshot: bool = False
    num_vouchers: int = 0
    text: TextStatistics | None = None

    @classmethod
    def of(cls, last: NodeStatistics | None) -> Totals:
        return cls() if last is None else cls(*(getattr(last, name) for name in cls.__struct_fields__))


def statistics_of(node: Node, before: Totals, volunteer: Trains | None) -> NodeStatistics:
    """A snapshot of a running node, on top of what its earlier starts counted."""
    replica, wire = node.ledger.replica, node.transport.statistics()
    return NodeStatistics(
        time_s=time.time(),
        id=node.id.hex(),
        run_id=node.ledger.run_id.hex(),
        run_name=node.ledger.genesis.name,
        digest=replica.sum.digest.hex(),
        set_digest=replica.records.digest.hex(),
        num_coordinates=node.ledger.num_coordinates,
        num_records=len(replica.records),
        num_contributions=len(replica.records.visible),
        num_own=replica.records.context.last(node.id),
        num_authors=len(replica.records.logs),
        num_peers=node.peers.num_alive(),
        peers=tuple(_peer(node, peer) for peer in node.peers.met_lately(MAX_SHOWN)),
        authors=_authors(replica.records.num_visible),
        num_diverged=len(node.gossip.diverged),
        num_refused=node.admission.num_refused,
        num_deltas_fetched=before.num_deltas_fetched + node.admission.num_deltas_fetched,
        sent_bytes=before.sent_bytes + wire.wire_sent_bytes,
        received_bytes=before.received_bytes + wire.wire_received_bytes,
        stored_bytes=node.ledger.store.blobs.total_bytes,
        peak_rss_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        num_starts=before.num_starts + 1,
        started_from_snapshot=before.started_from_snapshot or node.newcomer.started_from_snapshot,
        num_vouchers=max(before.num_vouchers, node.newcomer.num_vouchers),
        is_taken_over=node.ledger.is_taken_over,
        is_full=len(replica.records.visible) >= MAX_CONTRIBUTIONS,
        waiting=_ids(node.admission.waiting.values()),
        equivocating=_ids(records[0].author for records in replica.records.equivocations),
        num_equivocating=len({records[0].author for records in replica.records.equivocations}),
        signed_elsewhere=node.signs_elsewhere,
        own_hidden=tuple(islice(own_hidden(replica.records, node.id), MAX_TOLD)),
        buckets=tuple(bucket.statistics() for bucket in node.buckets),
        volunteer=volunteer.statistics() if volunteer is not None else None,
        text=(volunteer and volunteer.text) or before.text,
    )


def _peer(node: Node, peer: Peer) -> PeerStatistics:
    return PeerStatistics(
        id=peer.address.id.hex(),
        name=peer.name,
        software=peer.software,
        answers=peer.answered,
        silent_s=node.clock.monotonic_s() - peer.seen_s,
        behind=node.ledger.num_lacking(peer.set_digest),
    )


def _authors(num_visible: Mapping[bytes, int]) -> tuple[AuthorStatistics, ...]:
    most = heapq.nlargest(MAX_SHOWN, num_visible.items(), key=lambda item: (item[1], item[0]))
    return tuple(AuthorStatistics(id=author.hex(), num_contributions=number) for author, number in most)


def own_hidden(records: RecordSet, me: bytes) -> Iterator[str]:
    """Which of the own contributions do not count, and why."""
    for seq, held in sorted(records.logs.get(me, {}).items()):
        hidden = [one.id for one in held if isinstance(one.body, Contribution) and one.id not in records.visible]
        if hidden:
            by = records.taken_back.get(hidden[0], frozenset())
            if len(held) > 1:
                why = "its number was used twice: is this key in use elsewhere?"
            elif me in by:
                why = "you took it back"
            elif by & records.retractors:
                why = "the founder took it back"
            else:
                why = "two retractions bear one number: is this key in use elsewhere?"
            yield f"{seq}: {why}"


def _ids(authors: Iterable[bytes]) -> tuple[str, ...]:
    """In hex digits, each once."""
    return tuple(author.hex() for author in islice(dict.fromkeys(authors), MAX_TOLD))
