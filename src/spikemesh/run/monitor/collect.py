"""Collect the statistics of a running node, including totals that carry over from earlier starts.

`NodeSession` calls this twice a second for `status.json`, so it must not read the whole history. Totals come from the
manifest's *tallies*, which sum up each worker's sealed updates, plus the tail. The *roster* is all of the admin's
decisions. `NodeStatistics` documents the individual fields.
"""

from __future__ import annotations

import contextlib
import heapq
import math
import time
from collections.abc import Mapping
from itertools import islice

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.public.aggregator.schedule import get_round_s
from spikemesh.public.status import AggregatorStatistics, GuestStatistics, ScreenedGuest
from spikemesh.run.monitor.statistics import (
    BucketStatistics,
    NodeStatistics,
    PeerStatistics,
    WorkerShare,
    describe_curve,
)
from spikemesh.run.monitor.steering import list_changes
from spikemesh.swarm.codec import Rejection
from spikemesh.swarm.crdt import derive_aggregate_key
from spikemesh.swarm.crdt.records import FULL_SHARE
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.bucket.backend import BucketBackend
from spikemesh.swarm.sync.peers import Peer
from spikemesh.swarm.transport import Route
from spikemesh.utils.system.memory import peak_rss_bytes

MAX_LISTED = 16
"""The maximum number of peers, of workers and of screened guests that are listed individually."""

MAX_MISSING_SIGNERS = 64
"""The maximum length of `signers_missing_deltas`, which peers could otherwise make as long as they like."""


def collect_statistics(node: Node, last: NodeStatistics | None = None) -> NodeStatistics:
    """Return the statistics that `node` itself knows. `NodeSession.statistics` adds those of training and the folder.

    Args:
        last: The statistics from when the node last stopped, if it has run before. The totals continue from there.
    """
    replica = node.ledger.replica
    records = replica.records
    traffic = node.transport.statistics()
    manifest = records.manifest
    roster = records.roster
    proof = node.context.proof
    invite = None if proof is None else roster.invites.get(proof.invite)
    workers = [
        WorkerShare(
            id=key.hex(),
            num_updates=count,
            num_tokens=records.count_credit(key).num_tokens,
            is_banned=key in roster.banned,
        )
        for key, count in records.counts.items()
    ]
    top_workers = heapq.nlargest(
        MAX_LISTED, workers, key=lambda worker: (worker.num_tokens, worker.num_updates, worker.id)
    )
    own_tally = manifest.tallies.workers.get(node.id)
    waiting_for = dict.fromkeys(node.admission.missing_deltas.values())
    tallies = manifest.tallies.workers.values()
    settled = [record for record in records.unsealed.values() if record.id not in records.waiting]
    shares = [record.share for record in settled]
    own_shares = [record.share for record in settled if record.body.worker == node.id]
    num_aggregates = sum(tally.num_updates for tally in tallies if tally.latest.aggregate is not None)
    num_aggregates += sum(record.body.aggregate is not None for record in records.unsealed.values())
    num_published = records.num_visible - num_aggregates
    return NodeStatistics(
        time_s=time.time(),
        id=node.id.hex(),
        run_id=node.ledger.run_id.hex(),
        name=node.name,
        run_name=node.ledger.genesis.name,
        is_public=node.ledger.genesis.is_public,
        digest=replica.digest.hex(),
        set_digest=records.digest.hex(),
        num_parameters=node.ledger.num_coordinates,
        num_records=len(records),
        num_updates=records.num_visible,
        num_aggregates=num_aggregates,
        num_aggregated_updates=records.num_trained_updates - num_published,
        num_own_updates=records.counts.get(node.id, 0),
        num_own_tokens=records.count_credit(node.id).num_tokens,
        num_tokens=records.num_tokens,
        num_banned_tokens=records.num_banned_tokens,
        learning_rate=roster.settings.learning_rate,
        changes=list_changes(roster),
        hold=node.ledger.hold,
        budget_tokens=records.budget_tokens,
        num_averaged=sum(tally.num_averaged for tally in tallies) + sum(0 < share < FULL_SHARE for share in shares),
        validation_curve=describe_curve(records.curve),
        num_waiting=len(records.waiting),
        num_discarded=sum(tally.num_discarded for tally in tallies) + shares.count(0),
        num_own_discarded=(0 if own_tally is None else own_tally.num_discarded) + own_shares.count(0),
        num_workers=len(records.counts),
        num_peers=node.peers.num_reachable(),
        num_relayed=sum(traffic.routes.get(peer.address.id) == "relayed" for peer in node.peers.reachable()),
        peers=tuple(_describe_peer(node, peer, traffic.routes) for peer in node.peers.list_recent(MAX_LISTED)),
        workers=tuple(top_workers),
        num_diverged=len(node.gossip.diverged),
        num_rejected=node.admission.num_rejected,
        sent_bytes=traffic.wire_sent_bytes + (last.sent_bytes if last else 0),
        received_bytes=traffic.wire_received_bytes + (last.received_bytes if last else 0),
        stored_bytes=node.ledger.store.blobs.total_bytes,
        peak_rss_bytes=peak_rss_bytes(),
        num_starts=1 + (last.num_starts if last else 0),
        role=node.role,
        invite="" if invite is None else invite.name,
        num_decisions=len(roster.signed),
        num_sealed=manifest.body.num_updates,
        sealers=tuple(key.hex() for key in records.sealers_in_turn),
        guest=_describe_guest(node),
        aggregator=_describe_aggregator(node),
        budget_bytes=node.ledger.budget_bytes,
        unsealed_bytes=records.tail_bytes,
        num_reversible=node.ledger.archive.num_reversible + len(records.unsealed),
        reversible_since_s=_find_reversible_since_s(node.ledger),
        signers_missing_deltas=tuple(key.hex() for key in islice(waiting_for, MAX_MISSING_SIGNERS)),
        retracted_updates=() if own_tally is None else tuple(update.hex() for update in own_tally.retracted),
        lost_files=node.repair.lost_files,
        buckets=tuple(map(_describe_bucket, node.buckets)),
    )


def _describe_guest(node: Node) -> GuestStatistics | None:
    if node.role != "guest":
        return None
    records = node.ledger.records
    credit = records.count_credit(node.id)
    entry = records.guests.get(node.id)
    sent = node.submitter.sent
    has_run_resumed = sent.last_reason == Rejection.FINISHED and not records.is_budget_spent

    # `sent` forgets its updates when the node stops, so the totals come from the sequence numbers.
    outbox = node.ledger.outbox
    aggregated_seq = records.find_max_seq(node.id)
    last_seq = aggregated_seq
    pending = set(sent.list_pending())
    if outbox.newest is not None and outbox.newest.body.signer == node.id:
        last_seq = max(aggregated_seq, outbox.newest.body.seq)
        if outbox.is_unsent:
            pending.add(last_seq)
    num_pending = sum(seq > aggregated_seq for seq in pending)
    num_unused = records.count_unused(node.id) + last_seq - aggregated_seq - num_pending
    return GuestStatistics(
        num_credited_updates=credit.num_updates,
        num_credited_tokens=credit.num_tokens,
        is_established=entry is not None and entry.is_established,
        num_submitted=last_seq,
        num_pending=num_pending,
        credit_in_s=_estimate_credit_in_s(node, has_pending=num_pending > 0),
        num_unused=max(num_unused, sent.num_unused),  # Only `sent` knows those that were scaled down to almost nothing.
        num_unused_in_a_row=sent.num_unused_in_a_row,
        last_reason="" if has_run_resumed else str(sent.last_reason or ""),
    )


def _estimate_credit_in_s(node: Node, *, has_pending: bool) -> float | None:
    """Bound the time until a guest's next credit. A sealer aggregates each update before the following one is due."""
    if node.submitter.obstacle is not None:
        return None
    round_s = get_round_s(node.ledger.records)
    remaining_s = max(0.0, node.submitter.remaining_s)
    if math.isinf(remaining_s):
        if has_pending:
            return round_s
        # If an aggregate has overtaken the receipt for its update, the next round has only just begun.
        return 2 * round_s if node.ledger.outbox.is_unsent else None
    return remaining_s if has_pending else remaining_s + round_s


def _describe_aggregator(node: Node) -> AggregatorStatistics | None:
    aggregator = node.aggregator
    if aggregator is None or not node.context.is_sealer:
        return None
    guests = aggregator.guests
    newest_first = reversed(aggregator.queue.log.screened.items())
    screened = []
    worst = heapq.nlargest(MAX_LISTED, newest_first, key=lambda item: (item[1].is_current, item[1].num_updates))
    for key, found in worst:
        screened.append(
            ScreenedGuest(
                id=key.hex(),
                name=found.name,
                reputation=guests[key].reputation if key in guests else 0.0,
                num_rejected=found.num_updates,
                reason=str(found.reason),
                is_current=found.is_current,
            )
        )
    records = node.ledger.records
    aggregate_key = derive_aggregate_key(node.id)
    num_sealed = sum(tally.num_updates for tally in records.list_tallies(aggregate_key))
    num_unsealed = sum(record.body.worker == aggregate_key for record in records.unsealed.values())
    log = aggregator.queue.log
    reasons = (str(reason) for reason, _ in log.recent.most_common() if reason is not None)
    return AggregatorStatistics(
        num_guests=len(guests),
        num_established=sum(entry.is_established for key, entry in guests.items() if key not in records.roster.banned),
        link=str(aggregator.queue.slots.link),
        num_slots=aggregator.queue.slots.capacity,
        num_taken_slots=len(aggregator.slot_holders),
        num_waiting=aggregator.queue.slots.num_waiting,
        num_queued=aggregator.queue.num_updates,
        num_aggregates=num_sealed + num_unsealed,
        round_s=aggregator.schedule.round_s,
        round_left_s=aggregator.schedule.remaining_s,
        num_recent=log.recent.total(),
        num_recent_used=log.recent[None],
        is_recent_established=log.is_recent_established,
        main_reason=next(reasons, ""),
        screened=tuple(screened),
        outage=aggregator.outage,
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


def _find_reversible_since_s(ledger: Ledger) -> float | None:
    """Return when the oldest update that a rollback can reach was signed."""
    records = ledger.records
    oldest = next(iter(records.unsealed.values()), None)
    position = ledger.archive.complete_from  # From this position in the history on, the node still has every delta.
    if ledger.archive.num_reversible and position < len(records.manifest.history):
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            oldest = records.manifest.history[position]
    return None if oldest is None else oldest.body.time_s


def _describe_bucket(bucket: BucketBackend) -> BucketStatistics:
    return BucketStatistics(
        url=bucket.url, num_uploaded=bucket.num_uploaded, num_downloaded=bucket.num_downloaded, error=bucket.error
    )
