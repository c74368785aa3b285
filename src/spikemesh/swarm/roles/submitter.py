"""Deliver a guest's updates to the sealers in the background, so that training never waits for one.

A guest ranks the sealers by a hash of their key and its own, which spreads the guests evenly (rendezvous hashing). It
offers each update to them in that order, until one takes it. It keeps the delta until that sealer has downloaded it.
A sealer's `Receipt` also says what has become of the earlier updates.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

from blake3 import blake3

from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import Receipt, Rejection
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.roles.guest_queue import compute_download_timeout_s
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.repair import name_blob
from spikemesh.utils.files.scratch import Blob

MIN_POLL_S = 0.1
MAX_POLL_S = 5.0
"""While a sealer downloads the delta, the guest asks whether it is done. The time between two questions doubles."""

NO_SEALER_RETRY_S = 2.0

MAX_DELAY_S = 120.0
"""An update gives way to a newer one once its download has taken this much longer than the sealer's own limit."""

MAX_AWAITED = 64
"""The number of newest updates whose outcomes a guest still looks for."""

POOL_GRACE_S = 5.0
"""How long after the end of its batch a finishing guest still waits for the pool with its last update."""

UnusedReason = Rejection | Literal["not delivered"]
"""Why an update was not used. It was "not delivered" if a newer one replaced it before any sealer took it."""


@dataclass
class SubmissionTotals:
    """What has become of a guest's updates since its node started.

    Attributes:
        num_submitted: The number of updates that training has handed over.
        num_unused: How many of them are known not to count.
        num_unused_in_a_row: How many were not used since the last one that was, except while no sealer answered.
        last_reason: Why the last unused update was not used.
        unreachable_since_s: The monotonic time since which no sealer has answered, or None if one does.
    """

    num_submitted: int = 0
    num_unused: int = 0
    num_unused_in_a_row: int = 0
    last_reason: UnusedReason | None = None
    unreachable_since_s: float | None = None


class _Transfer(NamedTuple):
    """An update that a sealer is downloading."""

    record: Record
    sealer: bytes
    start_s: float


def rank_sealers(sealers: Iterable[bytes], guest: bytes) -> list[bytes]:
    """Return the sealers in the order in which the guest with this key tries them."""
    return sorted(sealers, key=lambda sealer: blake3(sealer + guest).digest())


class Submitter:
    """Empties the node's outbox. It does nothing unless the node is a guest that trains.

    Args:
        submit: Offers an update to the sealer with this key, and returns its receipt, or None if it does not answer.
        is_guest: Returns whether the node is a guest now.
    """

    def __init__(
        self,
        context: NodeContext,
        submit: Callable[[bytes, Record], Awaitable[Receipt | None]],
        is_guest: Callable[[], bool],
    ) -> None:
        self._context = context
        self._submit = submit
        self._is_guest = is_guest
        self._has_news = asyncio.Event()
        self._lock = asyncio.Lock()
        self._protected: Record | None = None  # The update that a newer one must not replace, as it is on its way.
        self._transfer: _Transfer | None = None
        self._awaited = list[int]()  # The sequence numbers of the updates whose outcome is unknown.
        self._pool_due_s = 0.0  # When the batch closes that has the last delivered update.
        self.totals = SubmissionTotals()

    async def add(self, record: Record, delta: Blob) -> None:
        """Store an update durably, and return without waiting for a sealer.

        It replaces an older update that no sealer has begun to download, because a fresh update is worth more.
        """
        ledger = self._context.ledger
        replaced = await self._context.admission.change(lambda: ledger.add_to_outbox(record, delta, self._protected))
        self.totals.num_submitted += 1
        self._awaited = [*self._awaited, record.body.seq][-MAX_AWAITED:]
        for old in replaced:
            self._count_outcome(old.body.seq, "not delivered")
        self._has_news.set()

    async def run(self) -> None:
        """Deliver updates until canceled, beginning with those of the last session."""
        context = self._context
        await context.has_started.wait()
        while True:
            self._has_news.clear()
            while context.ledger.outbox.unsent:
                await context.clock.sleep(await self._offer_oldest())
            await self._has_news.wait()

    async def flush(self, timeout_s: float) -> None:
        """Deliver the unsent updates, whether or not `run` is running. Give up at once if no sealer answers."""
        ledger = self._context.ledger
        async with give_up_after(timeout_s):
            while ledger.outbox.unsent:
                is_last = len(ledger.outbox.unsent) == 1
                wait_s = await self._offer_oldest()
                if is_last and (self.totals.unreachable_since_s is not None or wait_s > timeout_s):
                    return
                await self._context.clock.sleep(min(wait_s, MAX_POLL_S))

    async def wait_for_pool(self, timeout_s: float) -> None:
        """Wait until the last delivered update has come back in a pool, or should have. The node must be running."""
        context = self._context
        ledger = context.ledger
        newest = ledger.outbox.newest
        wait_s = self._pool_due_s + POOL_GRACE_S - context.clock.monotonic_s()
        if newest is None or newest.body.seq not in self._awaited or ledger.outbox.unsent or wait_s > timeout_s:
            return
        async with give_up_after(wait_s):
            await context.admission.wait_for(lambda: ledger.records.find_max_seq(newest.body.signer) >= newest.body.seq)

    async def _offer_oldest(self) -> float:
        """Take one step toward delivering the oldest unsent update. Return how long to wait before the next."""
        context = self._context
        async with self._lock:
            if not context.ledger.outbox.unsent:
                return 0.0
            record = context.ledger.outbox.unsent[0]
            if not self._is_deliverable(record):
                await self._remove(record)
                return 0.0

            if self._transfer is None or self._transfer.record != record:
                self._transfer = None
                self._protected = record
            receipt = await self._find_taker(record)
            now_s = context.clock.monotonic_s()
            if receipt is None:
                self._protected = None
                if self.totals.unreachable_since_s is None:
                    self.totals.unreachable_since_s = now_s
                await self._drop_if_outdated(record)
                return NO_SEALER_RETRY_S
            self.totals.unreachable_since_s = None

            if self._transfer is not None:
                elapsed_s = now_s - self._transfer.start_s
                if elapsed_s > compute_download_timeout_s(record.body) + MAX_DELAY_S:
                    self._protected = None
                    await self._drop_if_outdated(record)
                return min(MAX_POLL_S, max(MIN_POLL_S, elapsed_s))
            self._protected = None
            if receipt.state in ("queued", "judged"):
                self._pool_due_s = now_s + receipt.retry_s
                await self._remove(record)
                return 0.0
            await self._drop_if_outdated(record)
            return max(MIN_POLL_S, receipt.retry_s)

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

    async def _find_taker(self, record: Record) -> Receipt | None:
        """Offer an update to one sealer after the other. Return the receipt that matters, or None if none answers."""
        context = self._context
        sealers = rank_sealers(context.ledger.roster.sealers, context.identity.id)
        transfer = self._transfer
        if transfer is not None:  # A second sealer must not get the update while the first may still take it.
            sealers.sort(key=lambda sealer: sealer != transfer.sealer)

        self._transfer = None
        full: list[Receipt] = []
        for sealer in sealers:
            receipt = await self._submit(sealer, record)
            if receipt is None:
                continue
            for outcome in receipt.outcomes:
                self._count_outcome(outcome.seq, outcome.rejection)
            if receipt.state == "full":
                full.append(receipt)
                continue
            if receipt.state == "downloading":
                start_s = context.clock.monotonic_s() if transfer is None else transfer.start_s
                self._transfer = _Transfer(record, sealer, start_s)
            return receipt
        return min(full, key=lambda receipt: receipt.retry_s, default=None)

    async def _drop_if_outdated(self, record: Record) -> None:
        """Drop an update that no sealer has taken, if training has finished a newer one in the meantime."""
        if record != self._context.ledger.outbox.newest:
            await self._remove(record)
            self._count_outcome(record.body.seq, "not delivered")

    async def _remove(self, record: Record) -> None:
        await self._context.admission.change(self._context.ledger.remove_from_outbox, record)

    def _count_outcome(self, seq: int, reason: UnusedReason | None) -> None:
        """Count what has become of an update. Receipts repeat their outcomes, and each counts only once."""
        if seq not in self._awaited:
            return
        self._awaited.remove(seq)
        totals = self.totals
        if reason is None:
            totals.num_unused_in_a_row = 0
            return
        totals.num_unused += 1
        if totals.unreachable_since_s is None:  # An outage has its own warning, which ends when a sealer is back.
            totals.num_unused_in_a_row += 1
        totals.last_reason = reason
        # A single case is harmless. `run.monitor.health` warns if this goes on.
        text = f"update {seq} of this guest was not used ({reason})"
        self._context.events.emit(Notice.debug(Code.OWN_UPDATE_UNUSED, text, seq=seq, reason=str(reason)))
