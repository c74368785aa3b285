"""The volunteers and aggregators of an emulated swarm. `swarm.py` keeps their clock, and delivers their updates.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from spikemesh.diloco.learner import RoundSnapshot
from spikemesh.diloco.outer.result import Participation, RoundResult
from spikemesh.diloco.outer.step import Floats
from spikemesh.diloco.rounds.participation import Activity, estimate_participation
from spikemesh.lm.train import Trainer
from spikemesh.public.fragments import Fragment
from spikemesh.public.guest.choice import AggregatorChoice
from spikemesh.public.guest.sending import DelayMeter, FragmentSender
from spikemesh.public.guest.step_size import StepSizer
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.credit import RoundCredit
from spikemesh.public.screening.screening import ClosedCohort, Screening
from spikemesh.public.signs import read_signs
from spikemesh.swarm.codec import DENSE, WEIGHT_ONE, QuantizedDelta, encode_delta, open_delta
from spikemesh.swarm.crdt import AggregateEntry, Update
from spikemesh.utils.files.scratch import Blob

FIXED_POINT_EXPONENT = -26
EPSILON = 1e-9


class Published(NamedTuple):
    """A member's update or an aggregate.

    Attributes:
        time: When it was published.
        indices: The coordinates that it changes.
        values: The changes at those coordinates, times its weight.
    """

    time: float
    update: Update
    indices: np.ndarray
    values: Floats

    @classmethod
    def decode(cls, time: float, update: Update, delta: Blob, num_parameters: int) -> Published:
        sent = open_delta(delta, num_coordinates=num_parameters).unpack()
        values = sent.dequantize(FIXED_POINT_EXPONENT) * np.float32(update.weight / WEIGHT_ONE)
        return cls(time, update, sent.indices, values)

    def add_to(self, theta: Floats) -> None:
        theta[self.indices] += self.values


@dataclass(kw_only=True, eq=False)
class EmulatedNode:
    """What a volunteer or an aggregator knows about the run.

    Attributes:
        inbox: The updates that are on their way to this node, with their times of arrival.
        num_arrived: The number of updates that have arrived.
        num_tokens: Their tokens.
    """

    key: bytes
    inbox: list[tuple[float, Published]] = field(default_factory=list)
    num_arrived: int = 0
    num_tokens: int = 0

    def _take_arrivals(self, time: float) -> list[Published]:
        arrived = [published for arrival, published in self.inbox if arrival <= time + EPSILON]
        self.inbox = [(arrival, published) for arrival, published in self.inbox if arrival > time + EPSILON]
        self.num_arrived += len(arrived)
        self.num_tokens += sum(published.update.num_tokens for published in arrived)
        return arrived


class Outcome(NamedTuple):
    """What has become of one fragment of the work of the guest `key`.

    Attributes:
        num_tokens: The tokens that it has claimed, or that it could have trained during a pause.
        fate: "used", "negligible", "paused" or a `Rejection`.
        counted_tokens: How many of the `credited_tokens` count toward the budget.
    """

    key: bytes
    num_tokens: int
    fate: str
    credited_tokens: int = 0
    counted_tokens: int = 0


@dataclass(kw_only=True, eq=False)
class Aggregator(EmulatedNode):
    """Combines the updates of its guests, for one fragment after the other.

    Attributes:
        theta: Its merged weights [A].
        round_steps: The length of a round.
        time: When the open cohort closes.
        open_index: The fragment of that cohort.
        cohorts: The updates that wait for each fragment's next cohort, by key.
        num_earlier_outcomes: How many of the `outcomes` are from before the current round.
        before_closing: If given, is called before each cohort closes, and may add to it.
        paid_keys: If given, the budget counts all work of these keys, used or not, and no other work.
        unlimited_keys: The keys whose limit on tokens the admin has lifted.
    """

    screening: Screening
    fragments: Sequence[Fragment]
    theta: Floats
    round_steps: float
    time: float
    open_index: int = 0
    cohorts: defaultdict[int, dict[bytes, Submitted]] = field(default_factory=lambda: defaultdict(dict))
    outcomes: list[Outcome] = field(default_factory=list)
    num_earlier_outcomes: int = 0
    before_closing: Callable[[Aggregator], None] | None = None
    paid_keys: Set[bytes] | None = None
    unlimited_keys: Set[bytes] = frozenset()
    _paid_tokens: int = 0

    def __post_init__(self) -> None:
        self._credit = RoundCredit(len(self.fragments))

    @property
    def cohort_steps(self) -> float:
        return self.round_steps / len(self.fragments)

    def list_due(self, key: bytes, before: float) -> list[int]:
        """Return the fragments whose next cohort lacks `key` and closes before this time, the earliest first."""
        due = []
        for position in range(len(self.fragments)):
            index = (self.open_index + position) % len(self.fragments)
            if self.time + position * self.cohort_steps < before - EPSILON and key not in self.cohorts[index]:
                due.append(index)
        return due

    def submit(self, key: bytes, index: int, delta: Blob, num_tokens: int, delay: float = 0.0) -> None:
        """Add an update of the guest `key` to the next cohort of the fragment `index`."""
        seq = math.ceil(self.time / self.round_steps - EPSILON)  # Screening needs only that it rises.
        update = _make_update(key, seq, weight=WEIGHT_ONE, num_tokens=num_tokens, delay=delay, fragment=index)
        signs = read_signs(delta, num_coordinates=self.fragments[index].num_coordinates)
        self.cohorts[index][key] = Submitted(update, signs, num_tokens)

    def close_cohort(self, num_aggregators: int, budget_tokens: int) -> Published | None:
        """Close the open cohort, and return its aggregate if it has one."""
        time = self.time
        index = self.open_index
        for published in self._take_arrivals(time):
            published.add_to(self.theta)
            self.screening.observe(published.update, is_own=published.update.signer == self.key)
        if self.before_closing is not None:
            self.before_closing(self)
        self.time += self.cohort_steps
        self.open_index = (index + 1) % len(self.fragments)

        cohort = list(self.cohorts.pop(index, {}).values())
        if self.num_tokens >= budget_tokens:
            closed = ClosedCohort(rejections=(Rejection.FINISHED,) * len(cohort))
        elif cohort:
            progress = self.num_tokens / budget_tokens
            closed = self.screening.close_cohort(
                cohort,
                self.theta,
                num_aggregators=num_aggregators,
                progress=progress,
                unlimited_keys=self.unlimited_keys,
            )
        else:
            closed = ClosedCohort(rejections=())
        self._add_outcomes(cohort, closed)
        self._credit.add(closed.entries)
        self._paid_tokens += sum(each.num_tokens for each in cohort if each.update.signer in (self.paid_keys or ()))

        entries: tuple[AggregateEntry, ...] = ()
        if self.open_index == 0:
            self.screening.end_round()
            entries = self._credit.take_list(self.screening.guests)
        if not closed.entries and not entries:
            return None
        num_tokens = sum(entry.num_counted_tokens for entry in entries)
        if entries and self.paid_keys is not None:
            num_tokens = self._paid_tokens // len(self.fragments)
            self._paid_tokens = 0
        update = _make_update(self.key, 1, weight=WEIGHT_ONE, aggregate=entries, num_tokens=num_tokens, fragment=index)
        delta = closed.delta or encode_delta(QuantizedDelta.empty(len(self.theta), DENSE))
        return Published.decode(time, update, delta, len(self.theta))

    def _add_outcomes(self, cohort: Sequence[Submitted], closed: ClosedCohort) -> None:
        entries = {entry.key: entry for entry in closed.entries}
        for submitted, rejection in zip(cohort, closed.rejections, strict=True):
            key = submitted.update.signer
            if rejection is not None:
                self.outcomes.append(Outcome(key, submitted.num_tokens, rejection))
                continue
            fate = "negligible" if key in closed.find_scaled_down() else "used"
            entry = entries[key]
            self.outcomes.append(Outcome(key, submitted.num_tokens, fate, entry.num_tokens, entry.num_counted_tokens))


@dataclass(kw_only=True, eq=False)
class Volunteer(EmulatedNode):
    """A member, or a guest if it has an aggregator.

    Attributes:
        batch_duration: The time that one batch takes.
        time: When the next step starts.
        stop_time: When it leaves the run, with its unfinished round.
        on_update: If given, receives each update of a guest instead of its aggregator.
    """

    worker: Trainer
    batch_duration: float = 1.0
    time: float = 0.0
    stop_time: float = math.inf
    aggregator: Aggregator | None = None
    on_update: Callable[[Volunteer, RoundResult], None] | None = None
    _choice: AggregatorChoice | None = None
    _pending: list[tuple[bytes, int]] = field(default_factory=list)  # The aggregator and index of each sent fragment.
    _activity: Counter[bytes] = field(default_factory=Counter)
    _round_starts: tuple[Activity, Activity] = ({}, {})
    _participation: Participation = field(default_factory=lambda: Participation(num_workers=1, staleness=0.0))

    def __post_init__(self) -> None:
        fragments = () if self.aggregator is None else self.aggregator.fragments
        self._sender = FragmentSender(fragments)
        self._delay_meter = DelayMeter(max(1, len(fragments)))
        self._sizer = StepSizer()

    @property
    def step_duration(self) -> float:
        return self.batch_duration * self._sizer.num_batches

    @property
    def delay(self) -> float:
        """What a guest has measured during its last round."""
        return self._delay_meter.delay

    def receive(self) -> None:
        """Rebase on the updates that have arrived."""
        learner = self.worker.learner
        if arrived := self._take_arrivals(self.time):
            theta = learner.outer.merged[:].copy()
            for published in arrived:
                published.add_to(theta)
                self._activity.update(published.update.counts)
                # Aggregates arrive in order, so this one also settles earlier fragments that have none.
                settled = (published.update.signer, published.update.fragment)
                if settled in self._pending:
                    del self._pending[: self._pending.index(settled) + 1]
            learner.outer.rebase(theta)
        learner.update_model()

    def take_step(self, progress: float) -> int:
        """Train one step, and return its number of tokens."""
        self.worker.learner.batches_per_step = self._sizer.num_batches
        self._sizer.count_step()
        num_tokens = self.worker.train_step(progress).num_tokens
        self.worker.learner.count_step(num_tokens)
        self._delay_meter.count_step(len(self._pending))
        self.time += self.step_duration
        return num_tokens

    def list_due(self) -> list[int]:
        """Return the fragments to send now. A guest's are due if a further step would end after their cohort."""
        if self.aggregator is None:
            return [0] if self.worker.learner.is_round_over else []
        return self.aggregator.list_due(self.key, before=self.time + self.step_duration)

    def send(self, index: int, num_peers: int) -> tuple[RoundResult, int]:
        """Return the fragment `index` or a member's update, and this volunteer's estimate of the number of workers."""
        learner = self.worker.learner
        aggregator = self.aggregator
        if aggregator is None:
            result = learner.compute_update(self._end_round(num_peers))
            return result, self._participation.num_workers

        is_last = index == len(aggregator.fragments) - 1
        snapshot = self._end_round(num_peers=0) if is_last else learner.interrupt_round(self._participation)
        self._pending.append((aggregator.key, index))
        result = learner.compute_update(snapshot, partial(self._sender.compress, learner.outer, index=index))
        return result, self._participation.num_workers

    def _end_round(self, num_peers: int) -> RoundSnapshot:
        self._participation = estimate_participation(self._round_starts, self._activity, self.key, num_peers)
        self._round_starts = self._round_starts[1], dict(self._activity)
        self._delay_meter.end_round()
        if self.aggregator is not None:
            self._sizer.end_round(self._participation.num_workers)
        return self.worker.learner.end_round(self._participation)

    def react(self, outcomes: Sequence[Outcome], aggregators: Sequence[Aggregator]) -> None:
        """After the `outcomes` of a round's fragments, move or pause as a real guest does."""
        aggregator = self.aggregator
        assert aggregator is not None
        by_key = {each.key: each for each in aggregators}
        if self._choice is None:
            self._choice = AggregatorChoice(self.key)
            for key in sorted(by_key.keys() - {aggregator.key}):  # The caller has chosen the first aggregator.
                self._choice.leave(key)
        outcome = outcomes[-1]
        rejections = [each.fate for each in outcomes if isinstance(each.fate, Rejection)]
        rejection = rejections[-1] if len(rejections) > len(aggregator.fragments) / 2 else None
        if pause_rounds := self._choice.add_outcome(aggregator.key, rejection, num_aggregators=len(aggregators)):
            self.time += pause_rounds * aggregator.round_steps
            num_tokens = pause_rounds * len(aggregator.fragments) * outcome.num_tokens
            aggregator.outcomes.append(outcome._replace(num_tokens=num_tokens, fate="paused"))
        self.aggregator = by_key[self._choice.rank(by_key)[0]]

    def publish(self, result: RoundResult) -> Published:
        """Turn the update of a member into what the others receive."""
        update = _make_update(self.key, 1, weight=result.weight, num_tokens=result.num_tokens)
        return Published.decode(self.time, update, result.delta, self.worker.learner.outer.num_coordinates)


def _make_update(signer: bytes, seq: int, **fields: Any) -> Update:
    return Update(run_id=b"", signer=signer, delta_hash=b"", delta_bytes=0, seq=seq, round=seq, **fields)
