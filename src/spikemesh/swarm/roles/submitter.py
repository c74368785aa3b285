"""Keep a guest in touch with a sealer, which says when its round ends, and deliver its updates in the background.

A guest asks a sealer several times per round. It offers the update in its outbox, or else only *checks in*. Either way,
the `Receipt` says when the next update is due, how large it may be, and what has become of the earlier ones.

The guest ranks the sealers by a hash of their key and its own, which spreads the guests evenly (rendezvous hashing). It
asks them in that order, until one has a place for it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Literal

from blake3 import blake3

from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import MAX_OUTCOMES, PART_BYTES, Outcome, Receipt, Rejection
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.roles.schedule import get_round_s
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.repair import name_blob
from spikemesh.utils.files.scratch import Blob

POLLS_PER_ROUND = 4
MAX_POLL_S = 15.0
"""A guest asks this often, so it soon notices that its sealer has gone, has restarted or has moved the due time."""

FLUSH_POLL_S = 0.1

SLOW_DELIVERY_ROUNDS = 2

Obstacle = Literal["unreachable", "full", "undelivered"]
"""Why a guest cannot end its round: no sealer answers, none has a place, or its last update does not get through."""


@dataclass
class SubmissionTotals:
    """What has become of a guest's updates since its node started.

    Attributes:
        num_submitted: The number of updates that training has handed over.
        num_unused: How many of them are known not to count.
        num_unused_in_a_row: How many were not used since the last one that was.
        last_reason: Why the last unused update was not used.
    """

    num_submitted: int = 0
    num_unused: int = 0
    num_unused_in_a_row: int = 0
    last_reason: Rejection | None = None


def rank_sealers(sealers: Iterable[bytes], guest: bytes) -> list[bytes]:
    """Return the sealers in the order in which the guest with this key tries them."""
    return sorted(sealers, key=lambda sealer: blake3(sealer + guest).digest())


class Submitter:
    """A guest's side of the rounds. Any thread may read its properties and attributes.

    Args:
        submit: Offers an update to the sealer with this key, or checks in if it is None. Returns the receipt, or None
            if the sealer does not answer.
        is_guest: Returns whether the node is a guest now.

    Attributes:
        max_bytes: The size that the next update may have.
        obstacle: What keeps this guest from handing over updates, if anything does.
    """

    def __init__(
        self,
        context: NodeContext,
        submit: Callable[[bytes, Record | None], Awaitable[Receipt | None]],
        is_guest: Callable[[], bool],
    ) -> None:
        self._context = context
        self._now_s = context.clock.boottime_s
        self._submit = submit
        self._is_guest = is_guest
        self._is_training = False
        self._has_news = asyncio.Event()
        self._due_s = math.inf  # When the next update is due. It is infinite while the guest has no place.
        self._holder: bytes | None = None  # The sealer that has taken the newest update, and has not judged it yet.
        self._added_s = self._now_s()
        self._unhindered_s = self._now_s()  # The last moment without an obstacle.
        self._awaited = list[int]()  # The sequence numbers of the updates whose outcome is unknown.
        self.max_bytes = PART_BYTES
        self.obstacle: Obstacle | None = None
        self.totals = SubmissionTotals()

    @property
    def remaining_s(self) -> float:
        """The time until the next update is due. It is infinite without a place, and until the last is delivered."""
        if self._context.ledger.outbox.unsent is not None:
            return math.inf
        return self._due_s - self._now_s()

    @property
    def hindered_s(self) -> float:
        """For how long there has been an `obstacle`."""
        return 0.0 if self.obstacle is None else self._now_s() - self._unhindered_s

    def set_training(self, is_training: bool) -> None:
        """Say whether the node trains. One that does not must leave its place to others."""
        if is_training != self._is_training:
            self._is_training = is_training
            self._has_news.set()

    async def add(self, record: Record, delta: Blob) -> None:
        """Store an update durably, and return without waiting for a sealer. The outbox must be empty."""
        await self._context.admission.change(self._context.ledger.add_to_outbox, record, delta)
        self._holder = None
        self._added_s = self._now_s()
        self._awaited = [*self._awaited, record.body.seq][-MAX_OUTCOMES:]
        self.totals.num_submitted += 1
        self._has_news.set()

    async def run(self) -> None:
        """Check in and deliver updates until canceled, beginning with that of the last session."""
        ledger = self._context.ledger
        if not ledger.genesis.is_public:
            return
        await self._context.has_started.wait()
        while True:
            self._has_news.clear()
            has_update = ledger.outbox.unsent is not None or self._holder is not None
            if has_update or (self._is_training and self._is_guest()):
                await self._poll()
            else:
                self._due_s = math.inf
                self._set_obstacle(None)
            if has_update or self._is_training:
                async with give_up_after(min(get_round_s(ledger.records) / POLLS_PER_ROUND, MAX_POLL_S)):
                    await self._has_news.wait()
            else:
                await self._has_news.wait()

    async def flush(self, timeout_s: float) -> None:
        """After `run` was canceled, deliver the unsent update. Give up at once if no sealer takes it."""
        async with give_up_after(timeout_s):
            while self._context.ledger.outbox.unsent is not None:
                await self._poll()
                if self._holder is None:
                    return
                await self._context.clock.sleep(FLUSH_POLL_S)

    async def _poll(self) -> None:
        """Offer the unsent update or check in, and do what the receipt says."""
        context = self._context
        ledger = context.ledger
        record = ledger.outbox.unsent
        if record is not None and not self._is_deliverable(record):
            self._due_s = math.inf
            await context.admission.change(ledger.empty_outbox)
            record = None

        receipt = await self._find_place(record)
        if receipt is None or receipt.state == "full":
            self._due_s = math.inf
            self._set_obstacle("unreachable" if receipt is None else "full")
            return

        # A round that is overdue, for example because of a long step, must not be put off again and again.
        if record is not None or self._now_s() < self._due_s:
            self._due_s = self._now_s() + receipt.due_s
        self.max_bytes = receipt.max_bytes
        if record is not None and receipt.state in ("queued", "judged"):
            await context.admission.change(ledger.empty_outbox)
            record = None
        is_slow = self._now_s() - self._added_s > SLOW_DELIVERY_ROUNDS * get_round_s(ledger.records)
        self._set_obstacle("undelivered" if record is not None and is_slow else None)

    def _is_deliverable(self, record: Record) -> bool:
        """Return whether an update could still count. Its node may have a new key, or may have become a member."""
        context = self._context
        ledger = context.ledger
        body = record.body
        if not ledger.store.blobs.has(body.delta_hash):
            context.events.emit(describe_damaged_file(name_blob(ledger, body.delta_hash), "This update is dropped"))
            return False
        is_current = body.rollback_id == ledger.manifest.body.rollback_id and not ledger.records.is_budget_spent
        return is_current and body.signer == context.identity.id and self._is_guest()

    async def _find_place(self, record: Record | None) -> Receipt | None:
        """Ask one sealer after the other, until one is not full. Return the last receipt, or None if none answers."""
        context = self._context
        sealers = rank_sealers(context.ledger.roster.sealers, context.identity.id)
        # Only the holder knows the outcome, and a second sealer must not get an update that the first is downloading.
        sealers.sort(key=lambda sealer: sealer != self._holder)

        last_receipt = None
        self._holder = None
        for sealer in sealers:
            receipt = await self._submit(sealer, record)
            if receipt is None:
                continue
            last_receipt = receipt
            for outcome in receipt.outcomes:
                self._count_outcome(outcome)
            if receipt.state in ("downloading", "queued"):
                self._holder = sealer
            if receipt.state != "full":
                break
        return last_receipt

    def _set_obstacle(self, obstacle: Obstacle | None) -> None:
        if self.obstacle is None:
            self._unhindered_s = self._now_s()
        self.obstacle = obstacle

    def _count_outcome(self, outcome: Outcome) -> None:
        """Count what has become of an update. Receipts repeat their outcomes, and each counts only once."""
        if outcome.seq not in self._awaited:
            return
        self._awaited.remove(outcome.seq)
        totals = self.totals
        reason = outcome.rejection
        if reason is None:
            totals.num_unused_in_a_row = 0
            return
        totals.num_unused += 1
        totals.num_unused_in_a_row += 1
        totals.last_reason = reason
        # A single case is harmless. `run.monitor.health` warns if this goes on.
        text = f"update {outcome.seq} of this guest was not used ({reason})"
        self._context.events.emit(Notice.debug(Code.OWN_UPDATE_UNUSED, text, seq=outcome.seq, reason=str(reason)))
