"""Sign a closed cohort's aggregate and add it to the ledger, from which it spreads like any member's update.

The aggregate that ends a round also lists the guests of that round. If there is none, an empty one does.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Set
from typing import NamedTuple

from blake3 import blake3

from spikemesh.public.screening.credit import RoundCredit
from spikemesh.public.screening.screening import ClosedCohort
from spikemesh.swarm.codec import DENSE, QuantizedDelta, encode_delta, sign_record
from spikemesh.swarm.codec.records import MAX_ROUNDS
from spikemesh.swarm.crdt import WEIGHT_ONE, AggregateEntry, RecordSet, ResetRef, Update, derive_aggregate_key
from spikemesh.swarm.crdt.timelines import continue_timeline
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.utils.files.scratch import Blob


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


class Publisher:
    """Publishes one aggregator's aggregates, and keeps the credit that it has not listed yet.

    Call the methods that publish with the ledger's lock (`Admission.change`).

    Attributes:
        moderation: What the remainder and the credit were last checked against.
    """

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._key = derive_aggregate_key(context.identity.id)
        self._credit = RoundCredit(context.ledger.genesis.num_fragments)
        self._last: Update | None = None  # The newest aggregate of this process.
        self._inherited: Update | None = None
        self.moderation = Moderation.read(context.ledger.records, context.identity.id)

    @property
    def has_credit(self) -> bool:
        return bool(self._credit)

    @property
    def has_published(self) -> bool:
        return self._last is not None

    def get_inherited(self) -> Update | None:
        """Return the last aggregate of this node's earlier processes. A restored node may receive it late."""
        return self._inherited if self.has_published else self._context.ledger.records.get_latest(self._key)

    def follow_moderation(self) -> Moderation:
        """Read the run's moderation, and forget the credit for aggregates that no longer count. Return the old one."""
        records = self._context.ledger.records
        old = self.moderation
        self.moderation = Moderation.read(records, self._context.identity.id)
        latest = records.get_latest(self._key)
        is_removed = self._last is not None and (latest is None or latest.seq < self._last.seq)
        if is_removed or self.moderation.num_discarded > old.num_discarded:
            self._credit.clear()
        self._credit.drop(self.moderation.banned)  # All nodes would warn about an aggregator that still credits them.
        return old

    def find_reason_to_withhold(self) -> str | None:
        """Return what has ruled out an aggregate since its cohort began to close, if anything."""
        records = self._context.ledger.records
        moderation = Moderation.read(records, self._context.identity.id)
        if moderation.num_discarded > self.moderation.num_discarded:
            return "this aggregator's earlier work was discarded after a partition"
        if moderation != self.moderation:
            return "a ban, rollback or other moderation arrived while it was being computed"
        if records.is_budget_spent:
            return "the run's budget is spent"
        return None

    def publish_aggregate(
        self, closed: ClosedCohort, fragment: int, screened_on: RecordSet, standings: Mapping[bytes, AggregateEntry]
    ) -> bool:
        """Sign and store an aggregate, unless the run has ruled it out. Return whether it counts.

        Args:
            screened_on: The records of the weights on which the cohort was screened.
            standings: The reputation and the status of each guest.
        """
        if self.find_reason_to_withhold() is not None:
            return False
        credit = self._credit.copy()
        credit.add(closed.entries)
        is_last = fragment == self._context.ledger.genesis.num_fragments - 1
        entries = credit.take_list(standings) if is_last else ()
        if not self._publish(closed.delta, entries, fragment, screened_on, closed.loss_change):
            return False
        self._credit = credit
        return True

    def publish_credit(self, standings: Mapping[bytes, AggregateEntry]) -> bool:
        """List the guests of the aggregates since the last list, without changing the model. Return whether it counts.

        Their work is in the model already, so they get their credit even if the budget is spent.
        """
        ledger = self._context.ledger
        if self._last is None or Moderation.read(ledger.records, self._context.identity.id) != self.moderation:
            return False
        credit = self._credit.copy()
        delta = encode_delta(QuantizedDelta.empty(ledger.num_coordinates, DENSE))
        if not self._publish(delta, credit.take_list(standings), self._last.fragment, ledger.records):
            return False
        self._credit = credit
        return True

    def _publish(
        self,
        delta: Blob,
        entries: tuple[AggregateEntry, ...],
        fragment: int,
        screened_on: RecordSet,
        loss_change: float | None = None,
    ) -> bool:
        context = self._context
        ledger = context.ledger
        records = ledger.records
        latest = records.get_latest(self._key)
        round_number = 1 if latest is None else latest.round + latest.ends_round
        update = Update(
            run_id=ledger.run_id,
            signer=context.identity.id,
            aggregate=entries,
            rollback_id=self.moderation.rollback_id,
            weight=WEIGHT_ONE,
            delta_hash=blake3(delta).digest(),
            delta_bytes=len(delta),
            seq=records.find_max_seq(self._key) + 1,
            round=min(round_number, MAX_ROUNDS),
            clock=records.next_clock,
            version_vector=screened_on.make_version_vector(self._key),
            num_tokens=sum(entry.num_counted_tokens for entry in entries),
            time_s=int(context.clock.time_s()),
            loss_change=loss_change if loss_change is not None and math.isfinite(loss_change) else None,
            fragment=fragment,
        )
        own_timeline = None if self._last is None else self._last.timeline
        update = continue_timeline(update, records.get_tip(self._key), own_timeline)
        record = sign_record(update, context.identity.private_key)
        if not ledger.insert([record], {update.delta_hash: delta}):
            return False
        if self._last is None:
            self._inherited = latest
        self._last = update
        return True
