"""Keep a guest in touch with a sealer, which says when its round ends, and deliver its updates in the background.

A guest asks a sealer several times per round. It offers the update in its outbox, or else only *checks in*. Either way,
the `Receipt` says when the next update is due, how large it may be, and what has become of the earlier ones.

The guest asks the sealers in the order of its `AggregatorChoice`, until one has a slot for it. Training pauses while
there is an `Obstacle`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Literal

from spikemesh.errors import DuplicateKey
from spikemesh.notices import Code, Notice
from spikemesh.public.aggregator.queue import find_rejection
from spikemesh.public.aggregator.schedule import get_round_s
from spikemesh.public.guest.choice import AggregatorChoice
from spikemesh.public.guest.sent_updates import SentUpdates
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import PART_BYTES, Receipt, Rejection, Submission
from spikemesh.swarm.crdt import Record, RecordSet, derive_aggregate_key
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.repair import name_blob
from spikemesh.utils.files.scratch import Blob

POLLS_PER_ROUND = 4
MAX_POLL_S = 15.0
"""A guest asks this often, so it soon notices that its sealer has gone, has restarted or has moved the due time."""

FLUSH_POLL_S = 0.1

PATIENCE_ROUNDS = 2
"""How long a guest trains on without a sealer, and how long it waits for the transfer of an update or of its aggregate."""

MIN_TRANSFER_PATIENCE_S = 30.0
"""On a slow link, even a small transfer takes many of the shortest rounds."""

Obstacle = Literal["unreachable", "full", "behind", "undelivered", "unused"]
"""Why a guest pauses: no sealer answers, has a slot, downloads its last update, or uses its updates.

A guest is "behind" while it lacks several aggregates. That also slows a run down to what its sealer can upload.
"""


class Submitter:
    """A guest's side of the rounds. Any thread may read its properties and attributes.

    Args:
        submit: Sends a submission to the sealer with this key. Returns its receipt, or None if it does not answer.
        is_guest: Returns whether the node is a guest now.

    Attributes:
        max_bytes: The size that the next update may have.
        has_trainer: Whether `set_training` has been called.
        sent: What has become of this guest's updates.
    """

    def __init__(
        self,
        context: NodeContext,
        submit: Callable[[bytes, Submission], Awaitable[Receipt | None]],
        is_guest: Callable[[], bool],
    ) -> None:
        self._context = context
        self._now_s = context.clock.boottime_s
        self._submit = submit
        self._is_guest = is_guest
        self._is_training = False
        self._has_news = asyncio.Event()
        self._due_s = math.inf  # When the next update is due. It is infinite while the guest has no slot.
        self._holder: bytes | None = None  # The sealer that has taken the newest update, and has not judged it yet.
        self._choice = AggregatorChoice(context.identity.id)
        self._served_s = self._now_s()  # When the guest last had a slot and nothing to deliver, or needed no slot.
        self._asked_s = math.inf  # When the guest sent the first of the requests that no sealer has answered.
        self._obstacle: Obstacle | None = None
        self._num_lacking = 0  # The number of aggregates that the last sealer to answer had, and this node did not.
        self._resume_s = -math.inf  # When the pause for unused updates ends.
        self._start_time_s = context.clock.time_s()
        self._answered = set[bytes]()  # The sealers that have answered this process.
        self.max_bytes = PART_BYTES
        self.has_trainer = False
        self.sent = SentUpdates(self._handle_outcome)
        context.admission.switch_listeners.append(self._follow_admin)

    def _follow_admin(self, old: RecordSet, new: RecordSet) -> None:
        """End a pause for unused updates after new settings or a rollback, which may have removed its cause."""
        is_rolled_back = new.manifest.body.rollback_id != old.manifest.body.rollback_id
        if is_rolled_back or new.roster.settings != old.roster.settings:
            self._choice = AggregatorChoice(self._context.identity.id)
            self._resume_s = -math.inf
            self._has_news.set()

    @property
    def obstacle(self) -> Obstacle | None:
        """Why training must pause, or None if it need not."""
        now_s = self._now_s()
        if now_s < self._resume_s:
            return "unused"
        # A request to a sleeping sealer can take several rounds to fail, so this does not wait for its result.
        if now_s - self._asked_s >= PATIENCE_ROUNDS * self._round_s:
            return "unreachable"
        return self._obstacle

    @property
    def remaining_s(self) -> float:
        """The time until the next update is due. It is infinite without a slot, and until the last is delivered."""
        if self._context.ledger.outbox.unsent is not None or self.obstacle is not None:
            return math.inf
        return self._due_s - self._now_s()

    @property
    def _round_s(self) -> float:
        return get_round_s(self._context.ledger.records)

    @property
    def _transfer_patience_s(self) -> float:
        return max(PATIENCE_ROUNDS * self._round_s, MIN_TRANSFER_PATIENCE_S)

    def set_training(self, is_training: bool) -> None:
        """Say whether the node trains. One that does not must leave its slot to others."""
        self.has_trainer = True
        if is_training != self._is_training:
            self._is_training = is_training
            self._served_s = self._now_s()
            self._has_news.set()

    async def add(self, record: Record, delta: Blob) -> None:
        """Store an update durably, and return without waiting for a sealer. The outbox must be empty."""
        await self._context.admission.change(self._context.ledger.add_to_outbox, record, delta)
        self._holder = None
        self._served_s = self._now_s()
        self._has_news.set()

    async def run(self) -> None:
        """Check in and deliver updates until canceled, beginning with that of the last session.

        Raises:
            DuplicateKey: If a node that has started earlier trains with the same key.
        """
        ledger = self._context.ledger
        if not ledger.genesis.is_public:
            return
        await self._context.has_started.wait()
        while True:
            self._has_news.clear()
            has_update = ledger.outbox.unsent is not None or self._holder is not None
            if has_update or (self._is_training and self._is_guest() and self.obstacle != "unused"):
                await self._poll()
            else:
                self._due_s = math.inf
                self._served_s = self._now_s()
                self._asked_s = math.inf
                self._obstacle = None
            if self._is_guest():
                self._read_credit()
            self.sent.expire(self._now_s())
            if has_update or self._is_training or self.sent.is_waiting:
                async with give_up_after(min(self._round_s / POLLS_PER_ROUND, MAX_POLL_S)):
                    await self._has_news.wait()
            else:
                await self._has_news.wait()

    async def flush(self, timeout_s: float) -> None:
        """After `run` was canceled, deliver the unsent update. Give up at once if no sealer takes it."""
        self._is_training = False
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
            self.sent.count_unused(find_rejection(record.body, ledger.records) or Rejection.LOST)
            await context.admission.change(ledger.empty_outbox)
            record = None

        self._asked_s = min(self._asked_s, self._now_s())
        receipt = await self._find_slot(record)
        if receipt is None or receipt.state == "full":
            self._due_s = math.inf
            if receipt is not None:
                self._obstacle = "full"
            return

        # A round that is overdue, for example because of a long step, must not be put off again and again.
        if record is not None or self._now_s() < self._due_s:
            self._due_s = self._now_s() + receipt.due_s
        self.max_bytes = receipt.max_bytes
        if record is not None and receipt.state in ("queued", "judged"):
            await context.admission.change(ledger.empty_outbox)
            record = None
        if record is None:
            self._served_s = self._now_s()
        self._obstacle = "undelivered" if self._is_delivery_late() else None
        if self._num_lacking * self._round_s > self._transfer_patience_s:
            self._obstacle = "behind"
            self._due_s = math.inf

    def _is_delivery_late(self) -> bool:
        return self._now_s() - self._served_s > self._transfer_patience_s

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

    async def _find_slot(self, record: Record | None) -> Receipt | None:
        """Ask one sealer after the other, until one is not full. Return the last receipt, or None if none answers."""
        submission = Submission(record=None if record is None else record.wire, start_time_s=self._start_time_s)
        sealers = self._choice.rank(self._context.ledger.roster.sealers)
        # Only the holder knows the outcome, and a second sealer must not get an update that the first is downloading.
        sealers.sort(key=lambda sealer: sealer != self._holder)

        last_receipt = None
        self._holder = None
        for sealer in sealers:
            receipt = await self._submit(sealer, submission)
            if receipt is None:
                continue
            last_receipt = receipt
            self._asked_s = math.inf
            self._check_for_copy(sealer, receipt)
            self._read_receipt(sealer, receipt, record)
            if receipt.state != "full":
                break
        return last_receipt

    def _check_for_copy(self, sealer: bytes, receipt: Receipt) -> None:
        """Raise `DuplicateKey` if an older process has asked `sealer` with this key since this one last did."""
        if self._is_training and sealer in self._answered and receipt.follows_older_process:
            raise DuplicateKey(f"another node also trains with the key {self._context.identity.id.hex()[:10]}")
        self._answered.add(sealer)

    def _read_receipt(self, sealer: bytes, receipt: Receipt, record: Record | None) -> None:
        self._num_lacking = receipt.aggregate_seq - self._context.ledger.records.find_max_seq(
            derive_aggregate_key(sealer)
        )
        if receipt.state in ("downloading", "queued"):
            self._holder = sealer
        if receipt.state == "later" and self._is_delivery_late():
            self._choice.leave(sealer)
        if record is not None and receipt.state in ("queued", "judged"):
            # The update's cohort closes before the next update is due.
            deadline_s = self._now_s() + receipt.due_s + self._transfer_patience_s
            self.sent.add(record.body.seq, sealer, deadline_s)
        for outcome in receipt.outcomes:
            if outcome.rejection is not None and outcome.rejection != Rejection.SCALED_DOWN:  # Its aggregate says that.
                self.sent.reject(outcome.seq, outcome.rejection)

    def _read_credit(self) -> None:
        ledger = self._context.ledger
        records = ledger.records
        key = self._context.identity.id
        max_seq = records.find_max_seq(key)
        unsent = ledger.outbox.unsent
        if (
            unsent is None or unsent.body.seq > max_seq
        ):  # Otherwise an aggregate has overtaken the receipt for its update.
            entry = records.guests.get(key)
            weight = entry.weight if entry is not None and entry.num_updates else 1.0
            self.sent.credit(records.count_credit(key).num_updates, max_seq, weight)

    def _handle_outcome(self, seq: int, sealer: bytes, rejection: Rejection | None) -> None:
        context = self._context
        num_rounds = self._choice.add_outcome(sealer, rejection, num_sealers=len(context.ledger.roster.sealers))
        if rejection is None:
            self._resume_s = -math.inf
            return
        if num_rounds:
            self._resume_s = self._now_s() + num_rounds * self._round_s
        # A single case is harmless. `run.monitor.health` warns if this goes on.
        text = f"update {seq} of this guest was not used ({rejection})"
        context.events.emit(Notice.debug(Code.OWN_UPDATE_UNUSED, text, seq=seq, reason=str(rejection)))
