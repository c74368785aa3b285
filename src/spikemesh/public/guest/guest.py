"""A guest, from its first application for a slot until its node stops.

A guest takes several *turns* per round. In each, it offers the oldest fragment in its outbox to an aggregator, or else
only *checks in*. The `Receipt` says when each fragment is due, how large it may be, and what has become of the earlier
ones. The guest then chooses its next `State`, which the training loop reads through `GuestRounds`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from spikemesh.errors import DuplicateKey, OtherProtocol, PeerUnreachable
from spikemesh.notices import Code, Notice
from spikemesh.public.guest.account import FragmentId, TokenAccount
from spikemesh.public.guest.choice import AggregatorChoice, RecentOutcomes
from spikemesh.public.guest.contact import Contact
from spikemesh.public.guest.outbox import Outbox
from spikemesh.public.guest.state import Applying, Idle, Obstacle, Starting, State, Training, Waiting
from spikemesh.public.limits import (
    MIN_GRACE_S,
    NEGLIGIBLE_WEIGHT,
    count_aggregates,
    find_rejection,
    get_round_s,
)
from spikemesh.public.protocol import Receipt, Rejection
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import PART_BYTES
from spikemesh.swarm.codec.codes import format_code
from spikemesh.swarm.crdt import Record, RecordSet
from spikemesh.swarm.crdt.guest_list import derive_code
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.node import Node
from spikemesh.utils.files.scratch import Blob

TURNS_PER_ROUND = 4
TURNS_PER_FRAGMENT = 2
MAX_POLL_S = 15.0
"""A guest asks this often, so it soon notices that its aggregator has gone, has restarted or has moved the due time."""

MAX_LATENCY_SHARE = 1 / 2
"""A guest allows for at most this share of an interval as latency. A longer round trip was a retry."""

FLUSH_POLL_S = 0.1

PATIENCE_ROUNDS = 2
"""How long a guest trains on without an answer, and how long it waits for the transfer of an update or an aggregate."""

MIN_TRANSFER_PATIENCE_S = 30.0
"""On a slow link, even a small transfer takes many of the shortest rounds."""

SMALL_MODEL_BYTES = 4_000_000
"""A newcomer downloads such a model before it has a slot, which would expire sooner than its trainer can start."""

MAX_UNANSWERED = 5
"""A newcomer that never reaches an aggregator stops asking after this many tries. Fewer can fail in a crowd."""

REMINDER_PERIOD_S = 600.0

ENDING_ROUNDS = 1.25
"""If the budget lasts only this many rounds like the last one, a guest waits for its credit before it trains on."""


class _Need(Enum):
    """What the node needs a slot for."""

    NOTHING = auto()
    STARTING = auto()
    TRAINING = auto()


class _Answer(NamedTuple):
    aggregator: bytes
    receipt: Receipt
    round_trip_s: float


class Guest:
    """A node's side as a guest. It stays `Idle` while the node has another role.

    Call the methods in the node's event loop. Any thread may read the attributes.

    Attributes:
        state: What the guest is doing.
        max_bytes: The size that all fragments of an update may have together.
        outbox: The fragments that are not delivered yet.
        account: Where the trained tokens are.
        outcomes: What has become of the newest updates.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        self.state: State = Idle()
        self.max_bytes = PART_BYTES
        self.outbox = Outbox(node)
        self._has_stepped = False
        self.account = TokenAccount(node, self.outbox, self._handle_outcome)
        self.outcomes = RecentOutcomes(self.num_fragments)
        self._stretched_round_s = 0.0

        self._need = _Need.NOTHING
        self._has_news = asyncio.Event()
        self._contact = Contact(node)
        self._choice = AggregatorChoice(node.id)
        self._last_aggregator: bytes | None = None  # It has the newest fragment, and has not judged it yet.
        self._num_tries_left: float = MAX_UNANSWERED

        # The times after which there is an obstacle, or after which it is gone.
        self._unreachable_timer: asyncio.TimerHandle | None = None
        self._delivery_start_s = node.clock.boottime_s()
        self._pause_end_s = -math.inf
        self._next_reminders_s: dict[Obstacle, float] = {}

        node.admission.switch_listeners.append(self._follow_admin)

    @property
    def round_s(self) -> float:
        """The length of the run's rounds, or of its aggregator's if that one is slow."""
        return max(get_round_s(self.node.ledger.records), self._stretched_round_s)

    @property
    def num_fragments(self) -> int:
        return self.node.ledger.genesis.num_fragments

    # --- What the node and its training loop call

    async def download_with_slot(self, download: Callable[[], Awaitable[None]]) -> None:
        """Wait until this newcomer has a slot, and keep that while it awaits `download`, and until it trains.

        Raises:
            PeerUnreachable: If no aggregator answers, and the caller should try again.
        """
        node = self.node
        records = node.ledger.records
        has_voucher = node.voucher is not None and _find_voucher_problem(node) is None
        must_apply = not (records.admits_guest(node.id) or has_voucher or records.roster.guest_list.door.is_open)
        is_small = node.ledger.genesis.init_bytes <= SMALL_MODEL_BYTES
        if node.role != "guest" or (is_small and not must_apply):
            await download()
            return
        if must_apply:  # Its user can post its code even while the aggregators sleep.
            self._report_wait(Obstacle.UNAPPROVED)
        self._need = _Need.STARTING
        await self._wait_for_slot()
        checking_in = asyncio.ensure_future(self._take_turns())
        try:
            await download()
        finally:
            checking_in.cancel()
            await asyncio.wait([checking_in])

    async def run(self) -> None:
        """Check in and deliver updates until canceled, beginning with that of the last session.

        Raises:
            DuplicateKey: If a node that has started earlier trains with the same key.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._contact.redial_forever())
            if self._need is not _Need.STARTING:  # A newcomer must keep its slot while it catches up.
                await self.node.context.has_started.wait()
            await self._take_turns()

    def set_training(self, is_training: bool) -> None:
        """Say whether the node trains. One that does not must leave its slot to others."""
        need = _Need.TRAINING if is_training else _Need.NOTHING
        if need is not self._need:
            self._need = need
            self._has_stepped = False
            self._delivery_start_s = self.node.clock.boottime_s()
            self._has_news.set()

    def note_step(self, num_tokens: int = 0) -> None:
        """Note that a training step has ended. Any thread may call this."""
        self.account.train(num_tokens)
        self._has_stepped = True

    def continues_update(self, fragment: int) -> bool:
        """Return whether this fragment, if it is signed now, is for the same round of the aggregator as the last one.

        It is not once the run lists that update, as after a pause. Any thread may ask.
        """
        newest = self.outbox.newest
        if newest is None or newest.body.signer != self.node.id or fragment <= newest.body.fragment:
            return False
        return newest.body.seq > self.node.ledger.records.find_max_seq(self.node.id)

    def awaits_end_of_run(self) -> bool:
        """Return whether the round that this guest has just sent may spend the budget. Any thread may ask."""
        records = self.node.ledger.records
        listed_seq = records.find_max_seq(self.node.id)
        if records.budget_tokens is None or all(each.seq <= listed_seq for each in self.account.list_unsettled()):
            return False
        entries = [records.guests[key] for key in records.active_workers & records.guests.keys()]
        round_tokens = sum(entry.num_tokens - entry.num_excess_tokens for entry in entries)
        return records.num_tokens + ENDING_ROUNDS * round_tokens >= records.budget_tokens

    async def deliver(self, record: Record, delta: Blob) -> None:
        """Store a fragment durably, and return without waiting for an aggregator. It must not be in the outbox yet."""
        if not self.outbox.unsent:
            self._last_aggregator = None
            self._delivery_start_s = self.node.clock.boottime_s()
        self.account.sign(record.body)
        await self.outbox.put(record, delta)
        if isinstance(self.state, Training):
            self._enter(self._make_training(self.state.due_s))
        self._has_news.set()
        await self.save_account()

    async def save_account(self) -> None:
        if self.outbox.newest is not None or self.node.role == "guest":
            await self.node.offload(self.account.save)

    async def flush(self, timeout_s: float) -> None:
        """After `run` was canceled, deliver the unsent fragments. Give up at once if no aggregator takes them."""
        self._need = _Need.NOTHING
        async with give_up_after(timeout_s):
            while (record := self.outbox.next) is not None:
                await self._take_turn()
                if self._last_aggregator is None and self.outbox.next is record:
                    return
                await self.node.clock.sleep(FLUSH_POLL_S)

    # --- The states

    def _enter(self, state: State) -> None:
        """Move to a state, except that a pause for unused updates overrides every other one."""
        self.state = Waiting(Obstacle.UNUSED) if self._is_pausing() else state

    def _is_pausing(self) -> bool:
        return self.node.clock.boottime_s() < self._pause_end_s

    def _needs_slot(self) -> bool:
        return self._need is not _Need.NOTHING and self.node.role == "guest" and not self._is_pausing()

    def _choose_state(self, answer: _Answer | None) -> State:
        """Return the state after a turn in which the guest got this answer, or none."""
        if not self.outbox.unsent and not self._needs_slot():
            return Idle()
        if answer is None:
            if self._has_patience_ended():
                return self._make_unreachable()
            if isinstance(self.state, Waiting) and self.state.obstacle is not Obstacle.UNUSED:
                return self.state  # Only an answer can show that such an obstacle is gone.
            return Applying()
        if answer.receipt.state == "full":
            return Waiting(Obstacle.FULL)
        if answer.receipt.state == "unapproved":
            return Waiting(Obstacle.UNAPPROVED)
        if self._need is _Need.STARTING:
            return Starting()
        if self._count_lacking_rounds(answer) * self.round_s > self._transfer_patience_s:
            return Waiting(Obstacle.BEHIND)
        if self._is_delivery_late():
            return Waiting(Obstacle.UNDELIVERED)

        now_s = self.node.clock.boottime_s()
        # The receipt and the next offer take a round trip, and the offer may have to wait for a check-in.
        latency_s = min(2 * answer.round_trip_s, MAX_LATENCY_SHARE * self.round_s / self.num_fragments)
        due_s = [now_s + remaining_s - latency_s for remaining_s in answer.receipt.due_s]
        # A fragment that is overdue after a long step must not be put off again. Before the first step has ended, it
        # holds hardly any work, and would keep a far better one out of its next cohort.
        if isinstance(self.state, Training) and self._has_stepped:
            for index, old_s in enumerate(self.state.due_s):
                if old_s <= now_s:
                    due_s[index] = old_s
        return self._make_training(due_s)

    def _make_unreachable(self) -> Waiting:
        return Waiting(Obstacle.OTHER_VERSION if self._contact.has_met_other_protocol() else Obstacle.UNREACHABLE)

    def _make_training(self, due_s: Sequence[float]) -> Training:
        unsent = {record.body.fragment for record in self.outbox.unsent}
        return Training(tuple(math.inf if index in unsent else time_s for index, time_s in enumerate(due_s)))

    @property
    def _transfer_patience_s(self) -> float:
        return max(PATIENCE_ROUNDS * self.round_s, MIN_TRANSFER_PATIENCE_S)

    def _is_delivery_late(self) -> bool:
        waited_s = self.node.clock.boottime_s() - self._delivery_start_s
        return bool(self.outbox.unsent) and waited_s > self._transfer_patience_s

    def _count_lacking_rounds(self, answer: _Answer) -> float:
        """Return how many rounds of aggregates the answering aggregator has published that this node lacks."""
        num_held = count_aggregates(self.node.ledger.records, answer.aggregator)
        return (answer.receipt.num_aggregates - num_held) / self.num_fragments

    # --- Turns

    async def _wait_for_slot(self) -> None:
        """Take turns until the guest has a slot. If no aggregator has ever answered, other peers may have the model."""
        while (answer := await self._take_turn()) is not None:
            if isinstance(self.state, Starting):
                return
            self._num_tries_left = math.inf  # An aggregator's sleep must not let the waiting crowd in.
            self._report_wait(Obstacle.UNAPPROVED if answer.receipt.state == "unapproved" else Obstacle.FULL)
            await self.node.clock.sleep(self._turn_s)
        if self._contact.has_met_other_protocol():  # Other guests have the model, but this one could not train it.
            raise OtherProtocol("an aggregator uses another version of spikemesh")
        self._num_tries_left -= 1
        if self._num_tries_left > 0:
            raise PeerUnreachable("no aggregator answers")

    def _report_wait(self, obstacle: Obstacle) -> None:
        """Tell a newcomer now and then why it has no slot."""
        now_s = self.node.clock.boottime_s()
        if now_s >= self._next_reminders_s.get(obstacle, -math.inf):
            self._next_reminders_s[obstacle] = now_s + REMINDER_PERIOD_S
            is_full = obstacle is Obstacle.FULL
            self.node.events.emit(_describe_wait_for_slot() if is_full else describe_wait_for_approval(self.node))

    @property
    def _turn_s(self) -> float:
        """The time between two turns. A newcomer only needs to take part in every lot, and to keep its slot."""
        if self._need is _Need.STARTING:
            return min(self.round_s, MIN_GRACE_S) / 2
        num_turns = max(TURNS_PER_ROUND, TURNS_PER_FRAGMENT * self.num_fragments)
        return min(self.round_s / num_turns, MAX_POLL_S)

    async def _take_turns(self) -> None:
        while True:
            self._has_news.clear()
            await self._take_turn()
            if isinstance(self.state, Idle) and self._need is _Need.NOTHING and not self.account.list_unsettled():
                await self._has_news.wait()
            else:
                async with give_up_after(self._turn_s):
                    await self._has_news.wait()

    async def _take_turn(self) -> _Answer | None:
        """Offer an unsent fragment or check in, if there is a reason to. Then move on to the next state."""
        while (record := self.outbox.next) is not None and not await self._is_deliverable(record):
            await self._drop(record)
        if isinstance(self.state, Idle):
            self._enter(self._choose_state(None))
        answer = None
        records = self.node.ledger.records  # The receipt is newer, so it has the reasons for what these do not credit.
        if self.outbox.unsent or self._last_aggregator is not None or self._needs_slot():
            answer = await self._ask_aggregators()
        else:
            self._stop_unreachable_timer()
        # A fragment that has missed its cohort waits a round for the next one, and then for the end of that round.
        listing_s = (2 - 1 / self.num_fragments) * self.round_s
        self.account.settle(records, listing_s + self._transfer_patience_s)
        self._enter(self._choose_state(answer))
        return answer

    async def _is_deliverable(self, record: Record) -> bool:
        """Return whether a fragment can count. The node may have a new key, or may have become a member."""
        node = self.node
        records = node.ledger.records
        is_current = record.body.rollback_id == records.manifest.body.rollback_id and not records.is_budget_spent
        if not (is_current and record.body.signer == node.id and node.role == "guest"):
            return False
        # Damage is one reason why a delivery is late. Verifying the delta before that would be wasted work.
        if await self.outbox.has_delta(record, verify=self._is_delivery_late()):
            return True
        node.events.emit(describe_damaged_file("the delta in the outbox", "This update is dropped"))
        return False

    async def _drop(self, record: Record) -> None:
        reason = find_rejection(record.body, self.node.ledger.records) or Rejection.DISCARDED
        self.account.reject(FragmentId(record.body.seq, record.body.fragment), reason)
        await self._remove_next()

    async def _remove_next(self) -> None:
        await self.outbox.remove_next()
        self._delivery_start_s = self.node.clock.boottime_s()
        if self.outbox.unsent:
            self._has_news.set()

    async def _ask_aggregators(self) -> _Answer | None:
        """Ask one aggregator after the other, until one does not refuse. Return the last answer, if there is any."""
        # A request to a sleeping aggregator can take several rounds to fail, so the pause does not wait for its result.
        if self._unreachable_timer is None:
            loop = asyncio.get_running_loop()
            patience_s = PATIENCE_ROUNDS * self.round_s
            self._unreachable_timer = loop.call_later(patience_s, lambda: self._enter(self._make_unreachable()))

        # Only the aggregator that has an update knows its outcome, and no other may get it in the meantime.
        aggregators = self._choice.rank(self._contact.list_aggregators())
        holder = self._last_aggregator
        if self.outbox.recipient is not None and not self._is_delivery_late():
            holder = self.outbox.recipient
        aggregators.sort(key=lambda aggregator: aggregator != holder)
        self._last_aggregator = None
        record = self.outbox.next
        answer = None
        for aggregator in aggregators:
            recipient = self.outbox.recipient
            offered = record if recipient in (None, aggregator) else None
            start_s = self.node.clock.monotonic_s()
            tokens = self.account.report()
            receipt = await self._contact.ask(aggregator, offered, tokens, was_downloaded=recipient == aggregator)
            if receipt is None:
                continue
            self._stop_unreachable_timer()
            if self._contact.has_seen_copy and self._need is _Need.TRAINING:
                raise DuplicateKey(f"another node also trains with the key {self.node.id.hex()[:10]}")
            answer = _Answer(aggregator, receipt, round_trip_s=self.node.clock.monotonic_s() - start_s)
            await self._read_answer(answer, offered)
            if receipt.is_refusal:
                continue
            if record is not None and recipient is not None and recipient != aggregator:
                # The guest moves on. Its old aggregator may still use the fragment, which is otherwise lost.
                await self._note_delivery(record)
            break
        return answer

    def _has_patience_ended(self) -> bool:
        timer = self._unreachable_timer
        return timer is not None and asyncio.get_running_loop().time() >= timer.when()

    def _stop_unreachable_timer(self) -> None:
        if self._unreachable_timer is not None:
            self._unreachable_timer.cancel()
        self._unreachable_timer = None

    async def _read_answer(self, answer: _Answer, offered: Record | None) -> None:
        aggregator, receipt, _ = answer
        if not receipt.is_refusal:
            self.max_bytes = receipt.max_bytes
            self._stretched_round_s = receipt.round_s
        if receipt.state in ("downloading", "queued"):
            self._last_aggregator = aggregator
        if receipt.state in ("queued", "later"):
            self.account.keep_waiting(aggregator)
        if receipt.state == "later" and self._is_delivery_late():
            self._choice.leave(aggregator)
        if offered is not None and receipt.state in ("downloading", "queued", "judged"):
            self.account.expect(offered.body, aggregator, receipt.awaited_seq)
        if offered is not None and receipt.state in ("queued", "judged"):
            await self._note_delivery(offered)
        for outcome in receipt.outcomes:
            if outcome.rejection not in (None, Rejection.SCALED_DOWN):  # The aggregate says that too.
                self.account.reject(FragmentId(outcome.seq, outcome.fragment), outcome.rejection)

    async def _note_delivery(self, record: Record) -> None:
        self.account.note_delivery(record.body)
        await self._remove_next()

    # --- Unused updates

    def _handle_outcome(self, aggregator: bytes | None, rejection: Rejection | None) -> None:
        """Note that a fragment was used or why it was not, and change the aggregator or pause if that repeats."""
        node = self.node
        entry = node.ledger.records.guests.get(node.id)
        if rejection is None and entry is not None and entry.num_updates and entry.weight < NEGLIGIBLE_WEIGHT:
            rejection = Rejection.SCALED_DOWN
        if not self.outcomes.add(rejection) or aggregator is None:
            return
        # A guest that is scaled down trains on, because that also happens to a very fast card.
        is_credited = not self.outcomes.num_unused_in_a_row or self.outcomes.last_reason is Rejection.SCALED_DOWN
        reason = None if is_credited else self.outcomes.last_reason
        num_rounds = self._choice.add_outcome(aggregator, reason, num_aggregators=len(node.ledger.roster.sealers))
        if reason is None:
            self._pause_end_s = -math.inf
            return
        if num_rounds:
            self._pause_end_s = node.clock.boottime_s() + num_rounds * self.round_s
        # A single case is harmless. `public.status` warns if this continues.
        text = f"an update of this guest was not used ({reason})"
        node.events.emit(Notice.debug(Code.OWN_UPDATE_UNUSED, text, reason=str(reason)))

    def _follow_admin(self, old: RecordSet, new: RecordSet) -> None:
        """End a pause for unused updates after new settings or a rollback, which may have removed its cause."""
        is_rolled_back = new.manifest.body.rollback_id != old.manifest.body.rollback_id
        if is_rolled_back or new.roster.settings != old.roster.settings:
            self._choice = AggregatorChoice(self.node.id)
            self._pause_end_s = -math.inf
            self._has_news.set()


def _describe_wait_for_slot() -> Notice:
    text = "the run is full, so this node waits for a slot. It neither trains nor downloads the model"
    hint = "Leave this running, and it starts by itself. Free slots are drawn by lot in each round."
    return Notice.warning(Code.WAITING_FOR_SLOT, text, hint=hint)


def describe_wait_for_approval(node: Node) -> Notice:
    """Return the node's code, and what its user should do with it."""
    roster = node.ledger.roster
    code = format_code(derive_code(node.id))
    apply_at = roster.settings.apply_at
    text = f"this PC waits for the organizer's approval. Its code is {code}"
    request = f"Post this code at {apply_at}" if apply_at else "Send the organizer this code"
    if derive_code(node.id) in roster.guest_list.withdrawn:
        text = f"the organizer has withdrawn the approval of this PC, whose code is {code}"
        request = "The approval of this PC was withdrawn. To ask why, send the organizer this code"
    elif node.voucher is not None:
        # The node's decisions may be older than the last use of its voucher.
        guess = "Your link or earlier approval is used up, or the organizer's PC is off"
        request = f"{_find_voucher_problem(node) or guess}. {request}"
    hint = f"{request} and leave spikemesh running. It starts by itself once it is approved."
    return Notice.warning(Code.WAITING_FOR_INVITE, text, hint=hint, key=node.id.hex(), request=request)


def _find_voucher_problem(node: Node) -> str | None:
    """Say why the node's voucher admits no further PC, if its decisions show that."""
    guest_list = node.ledger.roster.guest_list
    voucher = None if node.voucher is None else guest_list.vouchers.get(derive_code(node.voucher.invite))
    if voucher is None:
        return None
    subject = "Your personal link" if voucher.name else "Your earlier approval"
    if voucher.code in guest_list.withdrawn:
        return f"{subject} was withdrawn"
    if guest_list.count_uses(voucher.code) >= voucher.num_pcs:
        return f"{subject} is used up"
    return None
