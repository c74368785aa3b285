"""Collect the statistics of a running node, including totals that carry over from earlier starts.

`NodeStatistics` documents the individual fields.
"""

from __future__ import annotations

import contextlib
import heapq
import time
from collections.abc import Iterable, Mapping
from itertools import islice

import msgspec

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.run.monitor.statistics import (
    BucketStatistics,
    DatasetStatistics,
    NodeStatistics,
    PeerStatistics,
    WorkerShare,
)
from spikemesh.run.training import Worker
from spikemesh.swarm.crdt import Manifest, RecordSet
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.roles import Role
from spikemesh.swarm.sync.bucket.backend import BucketBackend
from spikemesh.swarm.sync.peers import Peer
from spikemesh.swarm.transport import Route
from spikemesh.utils.system import peak_rss_bytes

MAX_LISTED = 16
"""The maximum number of peers, and of workers, that are listed individually."""

MAX_PROBLEMS = 64
"""The maximum length of each list of problems, such as excluded updates. Peers can cause unlimited problems."""


class LifetimeTotals(msgspec.Struct, frozen=True):
    """The fields of `NodeStatistics` that carry over from the node's earlier starts."""

    num_starts: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    num_deltas_fetched: int = 0
    started_from_snapshot: bool = False
    dataset: DatasetStatistics | None = None
    role: Role | None = None
    """The role with which the node last stopped."""

    @classmethod
    def from_statistics(cls, last: NodeStatistics | None) -> LifetimeTotals:
        return cls() if last is None else cls(*(getattr(last, name) for name in cls.__struct_fields__))


def collect_statistics(node: Node, totals: LifetimeTotals, worker: Worker | None) -> NodeStatistics:
    """Return the node's current statistics, with `totals` from its earlier starts added."""
    replica = node.ledger.replica
    traffic = node.transport.statistics()
    manifest = replica.records.manifest
    roster = replica.records.roster
    proof = node.context.proof
    invite = None if proof is None else roster.invites.get(proof.invite)
    return NodeStatistics(
        time_s=time.time(),
        id=node.id.hex(),
        run_id=node.ledger.run_id.hex(),
        name=node.name,
        run_name=node.ledger.genesis.name,
        digest=replica.digest.hex(),
        set_digest=replica.records.digest.hex(),
        num_parameters=node.ledger.num_coordinates,
        num_records=len(replica.records),
        num_updates=replica.records.num_visible,
        num_own_updates=replica.records.counts.get(node.id, 0),
        num_tokens=_count_tokens(replica.records),
        num_workers=len(replica.records.counts),
        num_peers=node.peers.num_reachable(),
        num_relayed=sum(traffic.routes.get(peer.address.id) == "relayed" for peer in node.peers.reachable()),
        peers=tuple(_describe_peer(node, peer, traffic.routes) for peer in node.peers.list_recent(MAX_LISTED)),
        workers=_rank_workers(replica.records.counts),
        num_diverged=len(node.gossip.diverged),
        num_rejected=node.admission.num_rejected,
        num_deltas_fetched=totals.num_deltas_fetched + node.admission.num_deltas_fetched,
        sent_bytes=totals.sent_bytes + traffic.wire_sent_bytes,
        received_bytes=totals.received_bytes + traffic.wire_received_bytes,
        stored_bytes=node.ledger.store.blobs.total_bytes,
        peak_rss_bytes=peak_rss_bytes(),
        num_starts=totals.num_starts + 1,
        started_from_snapshot=totals.started_from_snapshot or node.catch_up.started_from_snapshot,
        role=node.role,
        invite="" if invite is None else invite.name,
        num_decisions=len(roster.signed),
        reset_number=manifest.body.reset.number,
        num_sealed=manifest.body.num_updates,
        sealers=tuple(key.hex() for key in replica.records.sealers_in_turn),
        budget_bytes=node.ledger.budget_bytes,
        unsealed_bytes=replica.records.tail_bytes,
        num_reversible=node.ledger.archive.num_reversible + len(replica.records.unsealed),
        reversible_since_s=_find_reversible_since_s(node.ledger),
        signers_missing_deltas=_format_ids(node.admission.missing_deltas.values()),
        retracted_updates=_find_retracted(manifest, node.id),
        lost_files=node.repair.lost_files,
        buckets=tuple(map(_describe_bucket, node.buckets)),
        worker=worker.statistics() if worker is not None else None,
        dataset=(worker and worker.dataset) or totals.dataset,
    )


def _describe_peer(node: Node, peer: Peer, routes: Mapping[bytes, Route]) -> PeerStatistics:
    return PeerStatistics(
        id=peer.address.id.hex(),
        name=peer.name,
        version=peer.version,
        is_reachable=peer.is_reachable,
        since_last_seen_s=node.clock.monotonic_s() - peer.last_seen_s,
        num_records_behind=node.ledger.recent_replicas.count_gained(peer.set_digest, len(node.ledger.records)),
        route=routes.get(peer.address.id) if peer.is_reachable else None,
    )


def _rank_workers(num_visible: Mapping[bytes, int]) -> tuple[WorkerShare, ...]:
    top_workers = heapq.nlargest(MAX_LISTED, num_visible.items(), key=lambda item: (item[1], item[0]))
    return tuple(WorkerShare(id=worker.hex(), num_updates=number) for worker, number in top_workers)


def _find_retracted(manifest: Manifest, key: bytes) -> tuple[str, ...]:
    tally = manifest.tallies.workers.get(key)
    return () if tally is None else tuple(record_id.hex() for record_id in tally.retracted)


def _count_tokens(records: RecordSet) -> int:
    num_sealed = sum(tally.num_tokens for tally in records.manifest.tallies.workers.values())
    return num_sealed + sum(record.body.num_tokens for record in records.unsealed.values())


def _find_reversible_since_s(ledger: Ledger) -> float | None:
    """Return when the oldest update that a rollback can reach was signed."""
    records = ledger.records
    oldest = next(iter(records.unsealed.values()), None)
    position = ledger.archive.complete_from
    if ledger.archive.num_reversible and position < len(records.manifest.history):
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            oldest = records.manifest.history[position]
    return None if oldest is None else oldest.body.time_s


def _format_ids(workers: Iterable[bytes]) -> tuple[str, ...]:
    """Return the distinct worker IDs in hex, up to `MAX_PROBLEMS` of them."""
    return tuple(worker.hex() for worker in islice(dict.fromkeys(workers), MAX_PROBLEMS))


def _describe_bucket(bucket: BucketBackend) -> BucketStatistics:
    return BucketStatistics(
        url=bucket.url, num_uploaded=bucket.num_uploaded, num_downloaded=bucket.num_downloaded, error=bucket.error
    )
