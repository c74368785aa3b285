"""Collect the statistics of a running node, including totals that carry over from earlier starts.

Nodes exchange signed *records*. A record is either a *contribution*, which adds a weight update to the model, or a
*retraction*, which removes contributions. A record's *author* is the key that signed it, and each author gives its
records consecutive *sequence numbers*. A contribution is *visible* if it counts toward the model. The *founder* is the
key that created the run, and may retract anyone's contributions. `NodeStatistics` documents the individual fields.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Protocol

import msgspec

from spikemesh.crdt import MAX_CONTRIBUTIONS, Contribution, RecordSet
from spikemesh.node import DatasetStatistics, Node, NodeStatistics, PeerStatistics, VolunteerStatistics
from spikemesh.node.peers import Peer
from spikemesh.node.statistics import AuthorStatistics
from spikemesh.system import peak_rss_bytes

MAX_LISTED = 16
"""The maximum number of peers, and of authors, that are listed individually."""

MAX_PROBLEMS = 64
"""The maximum length of each list of problems, such as excluded contributions. Peers can cause unlimited problems."""


class VolunteerLike(Protocol):
    """The part of a node that trains, with either the built-in training loop or the user's own."""

    def statistics(self) -> VolunteerStatistics: ...
    @property
    def dataset(self) -> DatasetStatistics | None: ...


class LifetimeTotals(msgspec.Struct, frozen=True):
    """The fields of `NodeStatistics` that carry over from the node's earlier starts."""

    num_starts: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    num_deltas_fetched: int = 0
    started_from_snapshot: bool = False
    num_attestations: int = 0
    dataset: DatasetStatistics | None = None

    @classmethod
    def from_statistics(cls, last: NodeStatistics | None) -> LifetimeTotals:
        return cls() if last is None else cls(*(getattr(last, name) for name in cls.__struct_fields__))


def collect_statistics(node: Node, totals: LifetimeTotals, volunteer: VolunteerLike | None) -> NodeStatistics:
    """Return the node's current statistics, with `totals` from its earlier starts added."""
    replica, traffic = node.ledger.replica, node.transport.statistics()
    return NodeStatistics(
        time_s=time.time(),
        id=node.id.hex(),
        run_id=node.ledger.run_id.hex(),
        run_name=node.ledger.genesis.name,
        digest=replica.accumulator.digest.hex(),
        set_digest=replica.records.digest.hex(),
        num_parameters=node.ledger.num_coordinates,
        num_records=len(replica.records),
        num_contributions=len(replica.records.visible),
        num_own_contributions=replica.records.context.last_seq(node.id),
        num_authors=len(replica.records.logs),
        num_peers=node.peers.num_reachable(),
        peers=tuple(_describe_peer(node, peer) for peer in node.peers.list_recent(MAX_LISTED)),
        authors=_rank_authors(replica.records.num_visible),
        num_diverged=len(node.gossip.diverged),
        num_rejected=node.admission.num_rejected,
        num_deltas_fetched=totals.num_deltas_fetched + node.admission.num_deltas_fetched,
        sent_bytes=totals.sent_bytes + traffic.wire_sent_bytes,
        received_bytes=totals.received_bytes + traffic.wire_received_bytes,
        stored_bytes=node.ledger.store.blobs.total_bytes,
        peak_rss_bytes=peak_rss_bytes(),
        num_starts=totals.num_starts + 1,
        started_from_snapshot=totals.started_from_snapshot or node.catch_up.started_from_snapshot,
        num_attestations=max(totals.num_attestations, node.catch_up.num_attestations),
        has_unverified_snapshot=node.ledger.has_unverified_snapshot,
        is_full=len(replica.records.visible) >= MAX_CONTRIBUTIONS,
        authors_missing_deltas=_format_ids(node.admission.missing_deltas.values()),
        equivocating_authors=_format_ids(records[0].author for records in replica.records.equivocations),
        num_equivocating=len({records[0].author for records in replica.records.equivocations}),
        has_duplicate_key=node.has_duplicate_key,
        excluded_contributions=tuple(islice(explain_excluded(replica.records, node.id), MAX_PROBLEMS)),
        buckets=tuple(bucket.statistics() for bucket in node.buckets),
        volunteer=volunteer.statistics() if volunteer is not None else None,
        dataset=(volunteer and volunteer.dataset) or totals.dataset,
    )


def _describe_peer(node: Node, peer: Peer) -> PeerStatistics:
    return PeerStatistics(
        id=peer.address.id.hex(),
        name=peer.name,
        version=peer.version,
        is_reachable=peer.is_reachable,
        since_last_seen_s=node.clock.monotonic_s() - peer.last_seen_s,
        num_records_behind=node.ledger.count_missing_from(peer.set_digest),
    )


def _rank_authors(num_visible: Mapping[bytes, int]) -> tuple[AuthorStatistics, ...]:
    top_authors = heapq.nlargest(MAX_LISTED, num_visible.items(), key=lambda item: (item[1], item[0]))
    return tuple(AuthorStatistics(id=author.hex(), num_contributions=number) for author, number in top_authors)


def explain_excluded(records: RecordSet, author: bytes) -> Iterator[str]:
    """Yield `"SEQ: reason"` for each contribution by `author` that is excluded from the merged model."""
    for seq, same_seq in sorted(records.logs.get(author, {}).items()):
        excluded = [
            item.id for item in same_seq if isinstance(item.body, Contribution) and item.id not in records.visible
        ]
        if excluded:
            retracted_by = records.retracted_by.get(excluded[0], frozenset())
            if len(same_seq) > 1:
                reason = "its sequence number was used twice. Is your key in use on another node?"
            elif author in retracted_by:
                reason = "you retracted it"
            elif retracted_by & records.retractors:
                reason = "the founder retracted it"
            else:
                reason = "your key signed two retractions with one sequence number. Does another node use your key?"
            yield f"{seq}: {reason}"


def _format_ids(authors: Iterable[bytes]) -> tuple[str, ...]:
    """Return the distinct author IDs in hex, up to `MAX_PROBLEMS` of them."""
    return tuple(author.hex() for author in islice(dict.fromkeys(authors), MAX_PROBLEMS))
