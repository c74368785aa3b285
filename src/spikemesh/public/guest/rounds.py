"""A guest's policy of rounds: train until the aggregator wants the update, and send the signs of the changes.

Apart from its format, a guest takes the same outer step as a member (`diloco.outer.step`). Its aggregator then decides
what is merged (`public.screening.outer_step`).

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from msgspec.structs import replace

from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.outer.step import Floats, compute_momentum, keep_remainder_
from spikemesh.diloco.policy import RoundPolicy, Wait
from spikemesh.diloco.round_length import MAX_LAG
from spikemesh.public.guest.guest import Guest
from spikemesh.public.guest.state import Obstacle, Training, Waiting
from spikemesh.public.limits import get_max_update_tokens
from spikemesh.public.reasons import describe_pause
from spikemesh.public.signs import SignDelta, encode_signs, select_groups
from spikemesh.swarm.codec import sign_record
from spikemesh.swarm.crdt import WEIGHT_ONE, RecordSet, Update
from spikemesh.utils.files.scratch import Blob

if TYPE_CHECKING:
    from spikemesh.diloco.learner import EndedRound, Learner
    from spikemesh.diloco.outer.optimizer import OuterOptimizer

MAX_MOMENTUM = 0.6
"""With 32 guests, 0.7 gained nothing."""

MAX_HEAD_START = 0.5
"""A guest ends its round at most this share of a round early, so that one slow step cannot cut the next short."""

POLLS_PER_ROUND = 32
"""A guest that waits checks at least this often whether it may continue."""


class GuestRounds(RoundPolicy):
    """Ends each round so that its update is ready when the aggregator wants it, and has `guest` deliver that."""

    def __init__(self, guest: Guest) -> None:
        self._guest = guest
        self._node = guest.node
        self._step_s = 0.0
        self._round_end_s = guest.node.clock.monotonic_s()
        self._publishing_s = 0.0
        self._delay_meter = DelayMeter()
        self._delay = 0.0  # During the last round that has ended.

    def applies(self) -> bool:
        return self._node.role == "guest"

    def count_steps_left(self, learner: Learner) -> float:
        """Return 0 if the update would be late after one more step. It is never due while nobody would take it."""
        state = self._guest.state
        if not isinstance(state, Training) or not learner.round_steps or self._node.ledger.records.is_budget_spent:
            return math.inf
        head_start_s = min(self._step_s + self._publishing_s, MAX_HEAD_START * self._guest.round_s)
        remaining_s = state.due_s - self._node.clock.boottime_s()
        return 0 if remaining_s <= head_start_s else math.inf

    def is_publishing_overdue(self, learner: Learner) -> bool:
        return self._node.clock.monotonic_s() - self._round_end_s >= MAX_LAG * self._guest.round_s

    def find_wait(self, learner: Learner) -> Wait | None:
        """Wait while there is an obstacle, or if one more step would exceed the tokens that an aggregator credits."""
        poll_s = self._guest.round_s / POLLS_PER_ROUND
        state = self._guest.state
        if isinstance(state, Waiting):
            # The cause of unused updates may lie in what they have left in the weights.
            return Wait(describe_pause(state.obstacle), poll_s, discards_changes=state.obstacle is Obstacle.UNUSED)
        if not learner.round_steps:
            return None
        step_tokens = learner.round_tokens // learner.round_steps
        if learner.round_tokens + step_tokens > get_max_update_tokens(self._node.ledger.records):
            return Wait(None, poll_s)
        return None

    def find_reason_to_discard(self, old: RecordSet, new: RecordSet) -> str | None:
        # Screening keeps a guest's divergence out of the merged model, so no rollback may come to repair its weights.
        old_rate = old.roster.settings.learning_rate or 0.0
        new_rate = new.roster.settings.learning_rate or 0.0
        if new_rate < old_rate / 2:
            return "the admin has cut the learning rate by more than half"
        return None

    def get_last_update(self) -> Update | None:
        newest = self._guest.outbox.newest
        return None if newest is None else newest.body

    def compress(self, learner: Learner, ended: EndedRound, records: RecordSet) -> RoundResult:
        return compress_round(learner, ended, max_bytes=self._guest.max_bytes)

    async def publish(self, update: Update, delta: Blob) -> None:
        record = sign_record(replace(update, delay=self._delay), self._node.context.identity.private_key)
        await self._guest.deliver(record, delta)
        self._publishing_s = self._node.clock.monotonic_s() - self._round_end_s

    def set_training(self, is_training: bool) -> None:
        self._guest.set_training(is_training)

    def note_step(self, duration_s: float) -> None:
        self._step_s = duration_s
        self._delay_meter.count_step()

    def note_round_end(self) -> None:
        self._round_end_s = self._node.clock.monotonic_s()
        self._delay = self._delay_meter.end_round()

    def note_weights(self, records: RecordSet) -> None:
        last = self.get_last_update()
        last_seq = 0 if last is None or last.signer != self._node.id else last.seq
        self._delay_meter.num_pending = max(0, last_seq - records.find_max_seq(self._node.id))


def compress_round(learner: Learner, ended: EndedRound, *, max_bytes: float = math.inf) -> RoundResult:
    """Return the update of a guest's round. This needs no node, so the emulator calls it too."""
    num_workers = ended.participation.num_workers
    delta = extract_signs(learner.outer, num_workers, max_bytes=max_bytes, max_change=ended.summary.max_change)
    return RoundResult(delta=delta, weight=WEIGHT_ONE, num_tokens=ended.num_tokens, is_merged_directly=False)


def extract_signs(
    outer: OuterOptimizer, num_workers: int, *, max_bytes: float = math.inf, max_change: float = math.inf
) -> Blob:
    """End a round: move the signs of its changes [A] out of the live weights, and return them as a sign delta.

    Args:
        num_workers: The number of active workers, including this one.
        max_bytes: The size that the guest's uplink allows. A smaller delta leaves some changes for later rounds.
        max_change: The limit of the self-check. See `OuterOptimizer.compute_update`.

    Raises:
        UpdateWithheld: If the changes are not finite or far out of scale. Call `OuterOptimizer.reset` afterward.
    """
    round_number = outer.end_round(max_change)
    selection = select_groups(outer.num_coordinates, max_bytes, round_number)
    momentum = compute_guest_momentum(num_workers, round_number)

    def take_signs(changes: Floats) -> SignDelta:
        sent = SignDelta.from_values(changes, selection)
        keep_remainder_(changes, slice(None), sent[:], momentum)
        return sent

    return encode_signs(outer.extract(take_signs), outer.num_coordinates, outer.scratch_folder)


def compute_guest_momentum(num_workers: int, num_rounds: int) -> float:
    """Compute the momentum of a guest. It also stands in for the last update, until its aggregate has arrived."""
    return min(compute_momentum(1.0, num_workers, num_rounds), MAX_MOMENTUM)


class DelayMeter:
    """Measures for how many rounds a guest trains on before it has merged the aggregate with its update.

    That equals the mean number of its updates that are on their way during a step (Little's law).
    No clock is needed.

    Attributes:
        num_pending: The number of this guest's updates since the last one in the weights that it trains. An update
            that was not used thus counts until a later one is, which errs on the side of shorter outer steps.
    """

    def __init__(self) -> None:
        self.num_pending = 0
        self._num_steps = 0
        self._total_pending = 0

    def count_step(self) -> None:
        self._num_steps += 1
        self._total_pending += self.num_pending

    def end_round(self) -> float:
        """Return the delay during the round that has ended, whose update is now pending too."""
        delay = self._total_pending / max(1, self._num_steps)
        self.num_pending += 1
        self._num_steps = 0
        self._total_pending = 0
        return delay
