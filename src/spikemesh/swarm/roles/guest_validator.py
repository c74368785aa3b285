"""Test the updates that *guests*, the workers without an invite in a public run, submit to a sealer.

A sync backend passes each submission to `submit`, and the guest asks again until the *verdict* is no longer "pending".
The sealer measures the held-out loss with and without the guest's weighted delta. It accepts a delta that does not
raise the loss, or does so only slightly (`find_refusal_reason`). It publishes that delta as its own update, which
credits the guest.

An update's weight depends on the number of active workers, and anyone can make up guest keys. So that many guests
cannot dilute the members' updates, all guests together count as only a few *virtual workers*, which they share.

See docs/design/guests.md, and Gauntlet (Lidin et al. 2025, arXiv 2505.21684).
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from spikemesh.errors import BlobMissing, DataError, InvalidData, MissingPackage, StoreCorrupt, TransportError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import PackedDelta, Verdict, decode_record, sign_record
from spikemesh.swarm.crdt import Guest, Record, RecordSet, Update
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.downloader import Source
from spikemesh.swarm.sync.rpc import MIN_BYTES_PER_S, REQUEST_TIMEOUT_S
from spikemesh.swarm.transport import FairSemaphore

TOLERANCE_NATS = 0.02
"""How far one sealer lets the updates of all guests raise the held-out loss above its lowest recent value.

An honest update can raise the loss a little by chance, so refusing every such update would waste honest work.
"""

MAX_QUEUED = 48
"""Number of submissions that wait for validation. A third is reserved for guests that have lowered the loss before."""

MAX_DOWNLOADS = 6
MAX_VERDICTS = 4096
MAX_REFUSED_GUESTS = 256
ACTIVE_UPDATES = 32
"""A member or a virtual worker is active if it has published one of this many newest updates."""

RECENT_UPDATES = 1024
"""A verdict looks at only this many newest updates, so that it never reads the whole history."""

BROKEN_PAUSE_S = 600.0
"""A sealer that cannot measure the loss leaves the guests to other sealers for this long."""

PENDING = Verdict(state="pending")


@dataclass(frozen=True, kw_only=True)
class Validation:
    """What a node needs to validate guests.

    Attributes:
        evaluate: Returns the held-out loss of a flat float32 parameter vector, in nats. It runs in a background thread.
        compute_weight: Returns the weight of a member's update in units of 1/4096, given the number of active workers.
    """

    evaluate: Callable[[npt.NDArray[np.float32]], float]
    compute_weight: Callable[[int], int]


class GuestValidator:
    """Queues submissions and validates them one at a time."""

    def __init__(self, context: NodeContext, validation: Validation) -> None:
        self._context = context
        self._ledger = context.ledger
        self._validation = validation
        self._queue: asyncio.Queue[tuple[Record, Source, bool]] = asyncio.Queue()
        self._queued_guests: set[bytes] = set()
        self._queue_permits = FairSemaphore(MAX_QUEUED)
        self._download_permits = FairSemaphore(MAX_DOWNLOADS)
        self._lock = asyncio.Lock()
        self._verdicts: OrderedDict[bytes, Verdict] = OrderedDict()
        self._helpful_guests = _find_helpful_guests(self._ledger.records)
        self._last_loss = (b"", 0.0)  # The digest and the loss of the accumulator that was evaluated last.
        self._broken_until_s = -math.inf
        self.num_refused = Counter[bytes]()
        """The number of refusals by guest. Anyone can make up keys, so only the most refused guests are kept."""

    @property
    def is_active(self) -> bool:
        """Whether this node is a sealer, and has a model and data to judge by."""
        is_broken = self._context.clock.monotonic_s() < self._broken_until_s
        return self._context.is_sealer and not self._ledger.is_damaged and not is_broken

    @property
    def num_queued(self) -> int:
        """The number of submissions that are waiting for a verdict."""
        return len(self._queued_guests)

    def submit(self, wire: bytes, source: Source) -> Verdict:
        """Return the verdict on an encoded record. If there is none yet, queue the record if there is room."""
        try:
            record = decode_record(wire, run_id=self._ledger.run_id)
        except InvalidData as error:
            return _refuse(str(error))
        verdict = self._verdicts.get(record.id)
        if verdict is not None:
            return verdict
        guest = record.body.signer
        is_helpful = guest in self._helpful_guests
        if guest in self._queued_guests:
            return PENDING
        if not self._queue_permits.is_available(has_priority=is_helpful):
            return Verdict(state="pending", reason="the sealer has too many updates to validate")
        self._queue_permits.acquire_nowait(has_priority=is_helpful)
        self._queued_guests.add(guest)
        self._queue.put_nowait((record, source, is_helpful))
        return PENDING

    async def wait_until_idle(self) -> None:
        """Wait until all queued submissions have been processed."""
        await self._queue.join()

    async def run(self) -> None:
        """Validate submissions until canceled. A guest that withholds its delta does not block the others."""
        async with asyncio.TaskGroup() as group:
            while True:
                record, source, is_helpful = await self._queue.get()
                group.create_task(self._process(record, source, is_helpful))

    async def _process(self, record: Record, source: Source, is_helpful: bool) -> None:
        body = record.body
        try:
            async with self._download_permits.hold(has_priority=is_helpful):
                verdict = self._check(body)
                if verdict is None:
                    verdict = await self._download_and_judge(body, source)
            self._verdicts[record.id] = verdict
            if len(self._verdicts) > MAX_VERDICTS:
                self._verdicts.popitem(last=False)
            if verdict.state == "refused":
                self.num_refused[body.signer] += 1
                self.num_refused = Counter(dict(self.num_refused.most_common(MAX_REFUSED_GUESTS)))
            guest = body.signer.hex()
            text = f"{verdict.state} an update from guest {guest[:10]}"
            if verdict.reason:
                text += f": {verdict.reason}"
            event = Notice.debug(Code.GUEST_UPDATE_JUDGED, text, peer=guest, state=verdict.state, reason=verdict.reason)
            self._context.events.emit(event)
        except (TransportError, TimeoutError):
            # Do not refuse the update. Someone else may have submitted a copy of the guest's record and withheld the
            # delta, and a refusal would be final. The guest will ask again.
            pass
        except (DataError, MissingPackage, InvalidData, BlobMissing, StoreCorrupt) as error:  # This node's fault.
            self._broken_until_s = self._context.clock.monotonic_s() + BROKEN_PAUSE_S
            self._context.events.emit(Notice.failure(Code.GUEST_VALIDATION_FAILED, "validate guests' updates", error))
        finally:
            self._queued_guests.discard(body.signer)
            self._queue_permits.release(has_priority=is_helpful)
            self._queue.task_done()

    def _check(self, body: Update) -> Verdict | None:
        """Return the verdict if it can be given without downloading the delta, or else None."""
        records = self._ledger.records
        known = records.find_by_delta(body.delta_hash)
        if known is not None:
            is_own = known.worker == body.signer and known.seq == body.seq
            return Verdict(state="accepted") if is_own else _refuse("the run already has this delta")
        if records.roster.is_member(body.signer, body.proof):  # Someone has replayed an update that is on its way.
            return _refuse("a member publishes its updates instead of submitting them")
        if body.signer in records.roster.banned:
            return _refuse("the admin has banned this node")
        if body.rollback_id != records.manifest.body.rollback_id:
            return _refuse("the run was rolled back after this round began")
        if body.delta_bytes > self._ledger.max_delta_bytes:
            return _refuse(f"the delta has {body.delta_bytes} bytes, but the limit is {self._ledger.max_delta_bytes}")
        if excess := self._ledger.genesis.find_excess_claim(body):
            return _refuse(excess)
        return None

    async def _download_and_judge(self, body: Update, source: Source) -> Verdict:
        context = self._context
        async with asyncio.timeout(REQUEST_TIMEOUT_S + body.delta_bytes / MIN_BYTES_PER_S):
            blob = await context.downloader.download(body.delta_hash, body.delta_bytes, [source], ask_others=False)
        try:
            delta = await context.offload(self._ledger.sums.check_delta, body, blob)
        except InvalidData as error:
            return _refuse(str(error))
        if delta.buffers:  # The held-out loss would not show what they do.
            return _refuse("a guest's update must not carry buffers")

        # Judge one update at a time, so that each is measured on a model that includes those accepted before it. The
        # run may have changed during the download, so the checks are repeated.
        async with self._lock:
            await context.admission.wait_for(lambda: not self._ledger.is_full)
            verdict = self._check(body)
            if verdict is not None:
                return verdict
            update = await context.offload(self._measure, body, delta)
            reason = await context.offload(find_refusal_reason, self._ledger.records, update)
            if reason:
                return _refuse(reason)
            record = sign_record(update, context.identity.private_key)
            if not await context.admission.insert([record], {body.delta_hash: blob}):
                return _refuse("the run was moderated while this update was being validated")
            self._helpful_guests = await context.offload(_find_helpful_guests, self._ledger.records)
        return Verdict(state="accepted")

    def _measure(self, body: Update, delta: PackedDelta) -> Update:
        """Return the update that this node would publish for a submission, with its measured `loss_change`."""
        ledger = self._ledger
        replica = ledger.replica
        records = replica.records
        before = replica.accumulator

        # A guest chooses its update's weight, but gets no more than a member would.
        bodies = _list_recent(records)
        virtual_worker = choose_virtual_worker(bodies, body.signer, ledger.genesis.max_guest_workers)
        member_weight = self._validation.compute_weight(_count_active(bodies, virtual_worker))
        weight = min(body.weight, member_weight)
        after = before.accumulate([(delta, weight)])

        # If the last update was accepted and nothing has arrived since, the loss without this one is known already.
        evaluate = self._validation.evaluate
        last_digest, loss_before = self._last_loss
        if last_digest != before.digest:
            loss_before = evaluate(ledger.materialize(before)[:])
        loss_after = evaluate(ledger.materialize(after)[:])
        self._last_loss = (after.digest, loss_after)

        return replace(
            body,
            signer=self._context.identity.id,
            proof=None,
            guest=Guest(body.signer, virtual_worker),
            weight=weight,
            clock=records.next_clock,
            version_vector=None,
            time_s=int(self._context.clock.time_s()),
            loss_change=loss_after - loss_before,
        )


def choose_virtual_worker(bodies: Sequence[Update], guest: bytes, num_virtual_workers: int) -> int:
    """Return the virtual worker that `guest` used last, or else the least recently used. `bodies` are oldest first."""
    last_users: dict[int, bytes | None] = dict.fromkeys(range(num_virtual_workers))
    for body in bodies:
        used = body.guest
        if used is not None and used.virtual_worker < num_virtual_workers:
            del last_users[used.virtual_worker]  # Inserting it again moves it to the end.
            last_users[used.virtual_worker] = used.key
    least_recent = next(iter(last_users))
    return next((virtual_worker for virtual_worker, user in last_users.items() if user == guest), least_recent)


def find_refusal_reason(records: RecordSet, update: Update) -> str:
    """Return why a guest's measured update is too harmful to accept, or "" if it is acceptable."""
    change = update.loss_change
    if change is None or not math.isfinite(change):
        return "the held-out loss with this update is not finite"
    if change <= 0:
        return ""

    # A guest may raise the loss only as far as it has lowered it before, so making up new keys gains nothing.
    own_total = _total_guest_changes(records).get(update.worker, 0.0)

    # All guests of this sealer share a small allowance. `recent_rise` is the net rise since the lowest recent loss: it
    # never goes below 0, so that old gains do not pay for new harm.
    recent_rise = 0.0
    for body in _list_recent(records):
        if body.guest is not None and body.signer == update.signer:
            recent_rise = max(0.0, recent_rise + (body.loss_change or 0.0))

    effect = f"it raises the held-out loss by {change:.2g} nats"
    if own_total + change > 0:
        return f"{effect}, which is more than this node's earlier updates have gained"
    if recent_rise + change > TOLERANCE_NATS:
        return f"{effect}, and guests' updates may together raise it by at most {TOLERANCE_NATS:g}"
    return ""


def _count_active(bodies: Sequence[Update], virtual_worker: int) -> int:
    """Count the members and virtual workers that have published recently, including `virtual_worker`."""
    active: set[bytes | int] = {virtual_worker}
    for age, body in enumerate(reversed(bodies)):
        # In a run with many workers, look further back, until each has had time for about two updates.
        if age >= max(ACTIVE_UPDATES, 2 * len(active)):
            break
        active.add(body.signer if body.guest is None else body.guest.virtual_worker)
    return len(active)


def _find_helpful_guests(records: RecordSet) -> set[bytes]:
    """Return the guests whose updates have, in total, lowered the loss by more than the tolerance."""
    return {guest for guest, total in _total_guest_changes(records).items() if total < -TOLERANCE_NATS}


def _total_guest_changes(records: RecordSet) -> dict[bytes, float]:
    """Return by how many nats each guest's updates have changed the loss, by its key."""
    # The manifest has running totals (tallies) for the history, so only the tail must be added up.
    totals = {key: tally.guest_loss_change for key, tally in records.manifest.tallies.workers.items()}
    for record in records.unsealed.values():
        body = record.body
        if body.guest is not None:
            totals[body.worker] = totals.get(body.worker, 0.0) + (body.loss_change or 0.0)
    return totals


def _list_recent(records: RecordSet) -> list[Update]:
    """Return the newest updates that count, oldest first."""
    newest_first = [record.body for record in records.iter_newest(RECENT_UPDATES)]
    return newest_first[::-1]


def _refuse(reason: str) -> Verdict:
    return Verdict(state="refused", reason=reason)
