"""Sign a closed cohort's aggregate and add it to the ledger, from which it spreads like any member's update."""

from __future__ import annotations

import math
from collections.abc import Set
from typing import NamedTuple

from blake3 import blake3

from spikemesh.public.screening.screening import ClosedCohort
from spikemesh.swarm.codec import sign_record
from spikemesh.swarm.codec.records import MAX_ROUNDS
from spikemesh.swarm.crdt import WEIGHT_ONE, RecordSet, ResetRef, Update, derive_aggregate_key
from spikemesh.swarm.sync.backend import NodeContext


class Moderation(NamedTuple):
    """The facts whose change means that the remainder may hold work which must no longer count."""

    banned: Set[bytes]
    reset: ResetRef
    rollback_id: int
    num_discarded: int
    """The number of this node's aggregates that were discarded with their branch after a partition."""

    @classmethod
    def read(cls, records: RecordSet, aggregator: bytes) -> Moderation:
        aggregate_key = derive_aggregate_key(aggregator)
        tally = records.manifest.tallies.workers.get(aggregate_key)
        num_discarded = 0 if tally is None else tally.num_discarded
        for record in records.unsealed.values():
            if record.share == 0 and record.id not in records.waiting and record.body.worker == aggregate_key:
                num_discarded += 1
        manifest = records.manifest.body
        return cls(frozenset(records.roster.banned), manifest.reset, manifest.rollback_id, num_discarded)


def publish_aggregate(
    context: NodeContext, closed: ClosedCohort, screened_on: RecordSet, moderation: Moderation
) -> bool:
    """Sign and store an aggregate, unless the run has ruled it out. The caller holds the ledger's lock.

    Args:
        screened_on: The records of the weights on which the cohort was screened.
        moderation: The moderation that the remainder was last checked against.

    Returns:
        Whether the aggregate counts.
    """
    ledger = context.ledger
    records = ledger.records
    if find_reason_to_withhold(context, moderation) is not None:
        return False
    aggregate_key = derive_aggregate_key(context.identity.id)
    seq = records.find_max_seq(aggregate_key) + 1
    loss_change = closed.loss_change
    update = Update(
        run_id=ledger.run_id,
        signer=context.identity.id,
        aggregate=closed.entries,
        rollback_id=moderation.rollback_id,
        weight=WEIGHT_ONE,
        delta_hash=blake3(closed.delta).digest(),
        delta_bytes=len(closed.delta),
        seq=seq,
        round=min(seq, MAX_ROUNDS),
        clock=records.next_clock,
        version_vector=screened_on.make_version_vector(aggregate_key),
        num_tokens=sum(entry.num_tokens for entry in closed.entries),
        time_s=int(context.clock.time_s()),
        loss_change=loss_change if loss_change is not None and math.isfinite(loss_change) else None,
    )
    record = sign_record(update, context.identity.private_key)
    return bool(ledger.insert([record], {update.delta_hash: closed.delta}))


def find_reason_to_withhold(context: NodeContext, before: Moderation) -> str | None:
    """Return what has ruled out an aggregate since its cohort began to close, if anything."""
    records = context.ledger.records
    moderation = Moderation.read(records, context.identity.id)
    if moderation.num_discarded > before.num_discarded:
        return "this aggregator's earlier work was discarded after a partition"
    if moderation != before:
        return "a ban, rollback or other moderation arrived while it was being computed"
    if records.is_budget_spent:
        return "the run's budget is spent"
    return None
