"""Combine the guests' updates into one aggregate per fragment and round, while this node is an aggregator.

`GuestQueue` collects a cohort for each fragment. When its `Schedule` says so, the aggregator *closes* one: `Screening`
turns it into one step in a background thread, and `Publisher` signs the result. See docs/design/aggregation.md.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence

from blake3 import blake3

from spikemesh.errors import SpikemeshError
from spikemesh.notices import Code, Notice
from spikemesh.public.aggregator.publishing import Publisher
from spikemesh.public.aggregator.queue import GuestQueue
from spikemesh.public.aggregator.run_screening import RunScreening, read_conditions
from spikemesh.public.aggregator.schedule import Schedule
from spikemesh.public.aggregator.slots import GRACE_ROUNDS
from spikemesh.public.fragments import split_model
from spikemesh.public.limits import find_rejection
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.brake import compute_lr_factor
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.screening.screening import ClosedCohort, Screening
from spikemesh.run.config.link import Link
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.crdt import AggregateEntry, RecordSet, Replica, Update, derive_aggregate_key
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.utils.system.memory import release_freed_memory
from spikemesh.utils.units import ID_DIGITS

OUTAGE_RETRY_S = 60.0

MAX_SLEEP_S = 5.0
"""The end of a round moves if the admin changes its length, or if the machine is suspended."""

MAX_HISTORY_WAIT_S = 600.0
"""A starting aggregator waits this long for the deltas of announced records, which a guest could withhold."""

MAX_BAN_COMMANDS = 3

MIN_QUIET_STEP_LENGTH = 1 / 4
"""An aggregator warns if it had to shorten a step further than this. Honest training needs this much at times."""

MEASURING_ERRORS = (SpikemeshError, OSError, MemoryError, RuntimeError)
"""What the model raises if it cannot screen now, such as after a fault of its GPU. The node must keep running."""


class Aggregator:
    """A node's side as an aggregator. It does nothing while the node has another role.

    The aggregators of a public run are its sealers, so `NodeContext.is_sealer` and `Roster.sealers` tell who is one.

    Attributes:
        schedule: When the cohorts close.
        queue: The fragments that wait for their aggregates.
        outage: Why the aggregator cannot screen updates now, or None if it can.
    """

    def __init__(self, node: Node, model: ScreeningModel, link: Link) -> None:
        context = node.context
        self._context = context
        self._model = model
        self._sealer = node.sealer
        self._screening: RunScreening | None = None  # Most nodes never need one.
        self._lock = asyncio.Lock()
        self._is_running = False
        self._failed_fragments = set[int]()  # Those whose waiting cohort could not be screened.
        self._lr_factor = 1.0  # That of the last cohort.
        self._member_bytes = 0  # The size of the members' updates that have arrived during this round.
        genesis = context.ledger.genesis
        fragments = split_model(genesis.tensors, genesis.num_fragments)
        # After a restart, the round continues with the fragment after the last one that was published.
        latest = context.ledger.records.get_latest(derive_aggregate_key(context.identity.id))
        last_index = len(fragments) - 1 if latest is None else latest.fragment % len(fragments)
        self.schedule = Schedule(context.ledger, context.clock, fragments, first_index=last_index)
        self._publisher = Publisher(context)
        secret = _derive_secret(context)
        self.queue = GuestQueue(node, self.schedule, lambda: self.guests, self._publisher.get_inherited, secret, link)
        self.outage: str | None = None
        node.uploads.priorities.slot_holders = self.queue.slots.holders

    @property
    def guests(self) -> Mapping[bytes, AggregateEntry]:
        """The reputation and the status of each guest that this aggregator knows."""
        return {} if self._screening is None else self._screening.guests

    @property
    def is_active(self) -> bool:
        """Whether this node is an aggregator that takes updates now."""
        is_ready = self._is_running and self._screening is not None and self.outage is None
        return is_ready and self._can_publish()

    def _can_publish(self) -> bool:
        context = self._context
        return context.has_started.is_set() and context.is_sealer and not context.ledger.is_full

    async def run(self) -> None:
        """Collect and close cohorts until canceled. Call `hand_over` afterward, to publish the last ones."""
        # A node that was offline must first learn of the bans, and of the other aggregators' aggregates.
        await self._context.has_started.wait()
        self._is_running = True
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.queue.run(self._report_outage))
                group.create_task(self.queue.door.run())
                group.create_task(self._follow_forever())
                group.create_task(self._close_forever())
        finally:
            self._is_running = False

    async def _follow_forever(self) -> None:
        context = self._context
        followed: RecordSet | None = None

        def has_changed() -> bool:
            return context.is_sealer and context.ledger.records is not followed

        while True:
            await context.admission.wait_for(has_changed)
            async with self._lock:
                followed = context.ledger.records
                await self._follow()

    async def _follow(self) -> RunScreening:
        """Bring the screening and the queue up to date with the run. The caller must hold the lock."""
        context = self._context
        screening = self._screening
        self._model.steer(context.ledger.roster.settings)
        # The average gradient describes the old text or model, and a guest must not answer for a rate that was too
        # high. A new screening takes the reputations from the aggregates that count.
        if screening is None or screening.conditions != read_conditions(context.ledger.records):
            screening = await context.offload(RunScreening, context, self._model, self.schedule.fragments)
            self.queue.log.forget_recent()
        assert screening is not None
        updates = await context.offload(screening.observe_newest, context.ledger.records)
        previous = self._screening
        self._screening = screening
        if previous is None:
            self._restore_slots(updates)
        elif previous is screening:
            self._member_bytes += sum(update.delta_bytes for update in updates if update.aggregate is None)

        old = self._publisher.follow_moderation()
        if self._publisher.moderation != old:
            await context.offload(screening.clear_remainder)
        # The guests have trained on this aggregator's model, so their work is lost with its branch.
        is_discarded = self._publisher.moderation.num_discarded > old.num_discarded
        for update in self.queue.waiting:
            rejection = Rejection.ROLLED_BACK if is_discarded else find_rejection(update, context.ledger.records)
            if rejection is Rejection.COPY and len(self.schedule.fragments) > 1:
                # Its guest's next update is listed. If that went to another aggregator, this fragment may have too.
                listed_seq = context.ledger.records.find_max_seq(update.signer)
                has_stayed = any(outcome.seq == listed_seq for outcome in self.queue.log.get_outcomes(update.signer))
                rejection = None if has_stayed else Rejection.WITHHELD
            if rejection is not None:
                self.queue.judge(update, rejection)
        return screening

    def _restore_slots(self, newest_first: Sequence[Update]) -> None:
        """After a start, keep slots for the guests of this node's last aggregates, before anybody else can ask."""
        aggregates = [
            update.aggregate
            for update in newest_first
            if update.aggregate and update.signer == self._context.identity.id
        ]
        for aggregate in aggregates[:GRACE_ROUNDS]:
            for entry in aggregate:
                if entry.num_updates and self.queue.is_admitted(entry.key):
                    self.queue.slots.take(entry.key)

    async def _close_forever(self) -> None:
        context = self._context
        clock = context.clock
        while True:
            if not context.is_sealer:
                await context.admission.wait_for(self._can_publish)
                await self._check_outage()  # Its user should not learn of missing data only when it is needed.
            while (remaining_s := self.schedule.remaining_s) > MAX_SLEEP_S:
                await clock.sleep(MAX_SLEEP_S)
            await clock.sleep(remaining_s)
            if self.queue.waiting and not self._publisher.has_published:
                await self._wait_for_history()

            # A node that is stopped in the meantime still publishes the aggregate that it has computed.
            closing = asyncio.ensure_future(self.close_cohort())
            try:
                await asyncio.shield(closing)
            except asyncio.CancelledError:
                await closing
                raise

            while self.outage is not None:
                await clock.sleep(OUTAGE_RETRY_S)
                await self._check_outage()

    async def _wait_for_history(self) -> None:
        """Before this process signs anything, finish downloading whatever its peers have shown it to lack.

        Only signed records and manifests make it wait, so a guest cannot stall it with a mere claim.
        """
        context = self._context
        aggregate_key = derive_aggregate_key(context.identity.id)
        while True:
            last_seq = context.ledger.records.find_max_seq(aggregate_key)
            await context.catch_up.wait_until_idle()
            async with give_up_after(MAX_HISTORY_WAIT_S):
                await context.admission.wait_for_pending()
            if context.ledger.records.find_max_seq(aggregate_key) == last_seq:
                return
            await context.clock.sleep(MAX_SLEEP_S)  # Gossip may bring more.

    async def close_cohort(self) -> bool:
        """Screen the open cohort now, and publish its aggregate. Return whether anything was published."""
        async with self._lock:
            has_work = self.queue.waiting or self._publisher.has_credit
            screening = await self._follow() if has_work and self._can_publish() else None
            index = self.schedule.open_index
            cohort = self.queue.start_closing()
            has_published = False
            if screening is not None and cohort:
                has_published = await self._close(screening, cohort)
                self.schedule.record_closing()
            elif cohort and not self._context.is_sealer:  # The cohort would wait forever.
                self._report_withheld("the admin has removed this node as an aggregator")
                for queued in cohort:
                    self.queue.judge(queued.update, Rejection.WITHHELD)
            self.queue.end_closing(index)
            if self.schedule.open_index == 0:
                has_published |= await self._list_guests()
                self._end_round()
            return has_published

    async def hand_over(self) -> bool:
        """Publish all fragments that have arrived, and all credit. Return whether there was anything to publish."""
        await self.queue.door.sign()
        has_published = False
        for _ in self.schedule.fragments:
            if self.queue.waiting:
                has_published |= await self.close_cohort()
        async with self._lock:
            return await self._list_guests() or has_published

    async def _list_guests(self) -> bool:
        """Publish the credit that no aggregate has carried, such as after an empty last cohort. Hold the lock."""
        if self._publisher.has_credit and self._can_publish():
            await self._follow()
        if not self._publisher.has_credit or not self._can_publish():
            return False
        return await self._context.admission.change(self._publisher.publish_credit, self.guests)

    def _end_round(self) -> None:
        if self._screening is not None:
            self._screening.end_round()
        self.schedule.end_round()
        self.queue.end_round(self._member_bytes)
        self._member_bytes = 0

    async def _close(self, screening: RunScreening, cohort: Sequence[Submitted]) -> bool:
        context = self._context
        replica = context.ledger.replica
        index = cohort[0].update.fragment
        rejections: Sequence[Rejection | None] = [None] * len(cohort)
        scaled_down = set[bytes]()
        has_published = False
        self._follow_curve()
        try:
            closed = await context.offload(_screen, screening, context, cohort, replica, self._lr_factor)
        except MEASURING_ERRORS as error:
            self._report_outage(error)
            # The cohort waits for the end of the outage, but only once, in case the cohort itself is the cause.
            if index not in self._failed_fragments:
                self._failed_fragments.add(index)
                return False
            self._report_withheld("screening its updates failed twice")
        else:
            rejections = closed.rejections
            scaled_down = closed.find_scaled_down()
            if Rejection.WITHHELD in rejections:
                self._report_withheld("it failed the loss test: even its shortest step raised the loss sharply")
            if closed.step_length < MIN_QUIET_STEP_LENGTH:
                context.events.emit(_describe_short_step(closed.step_length))
            if closed.entries:
                publish = self._publisher.publish_aggregate
                has_published = await context.admission.change(publish, closed, index, replica.records, self.guests)
                if not has_published:
                    cause = self._publisher.find_reason_to_withhold()
                    self._report_withheld(cause or "this node's ledger did not accept it")
                    await context.offload(screening.clear_remainder)

        self._failed_fragments.discard(index)
        harmful_keys = []
        for queued, rejection in zip(cohort, rejections, strict=True):
            reason = rejection
            if rejection is None and not has_published:
                reason = find_rejection(queued.update, context.ledger.records) or Rejection.WITHHELD
            elif queued.update.signer in scaled_down:
                reason = Rejection.SCALED_DOWN
            self.queue.judge(queued.update, reason)
            if reason is Rejection.HARMFUL:
                harmful_keys.append(queued.update.signer.hex())
        if harmful_keys:
            context.events.emit(_describe_harm(harmful_keys))
        num_used = rejections.count(None) if has_published else 0
        text = f"closed a cohort of {len(cohort)} updates from guests, and used {num_used}"
        context.events.emit(Notice.debug(Code.COHORT_CLOSED, text, num_updates=len(cohort), num_used=num_used))
        return has_published

    def _follow_curve(self) -> None:
        """Set the brake by the validation curve, and tell the organizer when it changes."""
        # The validation set is from the first dataset, so another one can raise its loss without any fault.
        curve = self._sealer.curve if self._context.ledger.roster.settings.dataset is None else ()
        lr_factor = compute_lr_factor(point.loss_nats for point in curve)
        if lr_factor != self._lr_factor:
            self._context.events.emit(_describe_brake(lr_factor, is_tighter=lr_factor < self._lr_factor))
        self._lr_factor = lr_factor

    def _report_withheld(self, reason: str) -> None:
        self._context.events.emit(
            Notice.info(Code.AGGREGATE_WITHHELD, f"withheld an aggregate, because {reason}", reason=reason)
        )

    def _report_outage(self, error: BaseException) -> None:
        reason = str(error) or "out of memory"
        if self.outage is None:  # The cause usually lasts, and one warning is enough.
            self._context.events.emit(Notice.failure(Code.AGGREGATION_FAILED, "screen the guests' updates", reason))
        self.outage = reason

    async def _check_outage(self) -> None:
        """Find out whether the model can measure. Trying that on the guests' updates would waste them."""
        ledger = self._context.ledger
        try:
            async with self._lock:
                theta = ledger.materialize(ledger.replica.accumulator)
                await self._context.offload(self._model.compute_gradient, theta)
        except MEASURING_ERRORS as error:
            self._report_outage(error)
        else:
            self.outage = None


def _screen(
    screening: Screening, context: NodeContext, updates: Sequence[Submitted], replica: Replica, lr_factor: float
) -> ClosedCohort:
    """Screen a cohort on the weights of `replica`. This blocks."""
    records = replica.records
    budget_tokens = records.budget_tokens or math.inf
    closed = screening.close_cohort(
        updates,
        context.ledger.materialize(replica.accumulator),
        num_aggregators=max(1, len(records.roster.sealers)),
        progress=records.num_tokens / budget_tokens,
        unlimited_keys=set(records.roster.settings.unlimited_guests or ()),
        lr_factor=lr_factor,
    )
    # A node's heap never shrinks by itself (`keep_freed_memory`), so it would keep the size of its busiest cohort.
    release_freed_memory()
    return closed


def _describe_harm(keys: Sequence[str]) -> Notice:
    # Only a whole key can be banned if no aggregate has listed it.
    commands = ", ".join(f"`spikemesh admin ban FOLDER {key}`" for key in keys[:MAX_BAN_COMMANDS])
    names = ", ".join(key[:ID_DIGITS] for key in keys)
    text = f"left the updates of these guests out of an aggregate, because they raised its loss: {names}"
    hint = f"They have lost their standing. If this repeats, the admin can ban them, as in {commands}."
    return Notice.warning(Code.HARMFUL_GUESTS, text, hint=hint, key=keys[0], keys=keys)


def _describe_short_step(length: float) -> Notice:
    text = f"took only {length:.0%} of the guests' step, because a longer one raised the loss sharply"
    hint = (
        "No update stood out from the others. If this repeats, the admin should lower the learning rate "
        "(`spikemesh admin steer FOLDER --lr RATE`). This aggregator's text (--eval-data) may also not resemble the "
        "dataset, or all of its guests may be hostile (`spikemesh admin members FOLDER`)."
    )
    return Notice.warning(Code.STEP_SHORTENED, text, hint=hint, length=length)


def _describe_brake(lr_factor: float, *, is_tighter: bool) -> Notice:
    steps = f"this aggregator now takes {lr_factor:.0%} of each step"
    if not is_tighter:
        return Notice.info(Code.OUTER_LR_CHANGED, f"the validation loss has recovered, so {steps}", factor=lr_factor)
    hint = (
        "The steps grow again once the loss reaches a new low. If this repeats, the guests would do better at a lower "
        "learning rate (`spikemesh admin steer FOLDER --lr RATE`)."
    )
    text = f"the validation loss has risen, so {steps}"
    return Notice.warning(Code.OUTER_LR_CHANGED, text, hint=hint, factor=lr_factor)


def _derive_secret(context: NodeContext) -> bytes:
    """Return 32 bytes that only this node knows, and that differ at each start. Its random generator is no secret."""
    start = repr(context.clock.time_s()).encode()
    return blake3(b"spikemesh aggregation\0" + start, key=context.identity.secret).digest()
