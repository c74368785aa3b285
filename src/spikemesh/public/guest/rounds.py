"""A guest's policy of rounds: train all the while, and send each fragment when the aggregator wants it."""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.policy import RoundPolicy, SaveState, Wait
from spikemesh.diloco.round_length import MAX_LAG
from spikemesh.public.fragments import split_model
from spikemesh.public.guest.guest import Guest, describe_wait_for_approval
from spikemesh.public.guest.sending import DelayMeter, FragmentSender
from spikemesh.public.guest.state import Obstacle, Training, Waiting
from spikemesh.public.guest.step_size import StepSizer
from spikemesh.public.limits import get_max_update_tokens
from spikemesh.public.protocol import Rejection
from spikemesh.public.reasons import describe_pause
from spikemesh.swarm.codec import Tensors, sign_record
from spikemesh.swarm.crdt import RecordSet, Update
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import Blob

if TYPE_CHECKING:
    from spikemesh.diloco.learner import Learner, RoundSnapshot
    from spikemesh.diloco.outer.optimizer import State

MAX_HEAD_START = 0.5
"""A guest sends a fragment at most this share of a round early, so that one slow step cannot cut the next short."""

POLLS_PER_ROUND = 32
"""A guest that waits checks at least this often whether it may continue."""


class GuestRounds(RoundPolicy):
    """Takes each fragment so that it is ready when the aggregator wants it, and has `guest` deliver it.

    A round ends with its last fragment. It copies nothing as large as the model, so the state is saved only when
    training stops, and the held-out loss is that of the live weights.
    """

    def __init__(self, guest: Guest) -> None:
        self.num_fragments = guest.num_fragments
        self._guest = guest
        self._node = guest.node
        self._sender = FragmentSender(split_model(guest.node.ledger.genesis.tensors, guest.num_fragments))
        self._due_index = guest.num_fragments - 1  # The fragment that was last due.
        self._step_s = 0.0
        self._publishing_start_s = guest.node.clock.monotonic_s()
        self._publishing_s = 0.0
        self._delay_meter = DelayMeter(guest.num_fragments)
        self._sizer = StepSizer()
        self._num_workers = 1
        self._num_pending = 0
        self._reason_for_loss = Rejection.NOT_SAVED  # Why the weights may lack work that was not sent.

    def applies(self) -> bool:
        return self._node.role == "guest"

    def count_steps_left(self, learner: Learner) -> float:
        """Return 0 if a fragment would be late after one more step. None is due while nobody would take it."""
        due_s, _ = self._find_next(learner)
        head_start_s = min(self._step_s + self._publishing_s, MAX_HEAD_START * self._guest.round_s)
        remaining_s = due_s - self._node.clock.boottime_s()
        return 0 if remaining_s <= head_start_s else math.inf

    def _find_next(self, learner: Learner) -> tuple[float, int]:
        """Return the due time and the index of the next fragment that has something new. The time may be infinite."""
        # The state can change between `count_steps_left` and `note_due`, and the next in turn is then the best guess.
        none_due = math.inf, (self._due_index + 1) % self.num_fragments
        state = self._guest.state
        if not isinstance(state, Training) or self._node.ledger.records.is_budget_spent:
            return none_due
        unsent_tokens = self._sender.count_unsent_tokens(learner.round_tokens)
        candidates = [(due_s, index) for index, due_s in enumerate(state.due_s) if unsent_tokens[index]]
        return min(candidates, default=none_due)

    def is_publishing_overdue(self, learner: Learner) -> bool:
        return self._node.clock.monotonic_s() - self._publishing_start_s >= MAX_LAG * self._guest.round_s

    def count_batches_per_step(self) -> int:
        return self._sizer.num_batches

    def find_wait(self, learner: Learner) -> Wait | None:
        """Wait while there is an obstacle, or if one more step would probably not be credited."""
        poll_s = self._guest.round_s / POLLS_PER_ROUND
        state = self._guest.state
        if state == Waiting(Obstacle.UNAPPROVED):
            return Wait(describe_wait_for_approval(self._node), poll_s)
        if isinstance(state, Waiting):
            # The cause of unused updates may lie in what they have left in the weights.
            return Wait(describe_pause(state.obstacle), poll_s, discards_changes=state.obstacle is Obstacle.UNUSED)
        if not learner.round_steps:
            return Wait(None, poll_s) if self._guest.awaits_end_of_run() else None
        step_tokens = learner.round_tokens // learner.round_steps
        max_tokens = get_max_update_tokens(self._node.ledger.records)
        if not self._sender.may_train(step_tokens, round_tokens=learner.round_tokens, max_tokens=max_tokens):
            return Wait(None, poll_s / self.num_fragments)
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

    def continues_update(self, fragment: int) -> bool:
        return self._guest.continues_update(fragment)

    def get_scored_weights(self, learner: Learner) -> Vector:
        return learner.outer.live

    def compute_update(
        self, learner: Learner, snapshot: RoundSnapshot, records: RecordSet, save_state: SaveState
    ) -> RoundResult:
        save_state(None)  # A state from the last stop holds the changes that are about to be sent.
        self._num_workers = snapshot.participation.num_workers
        compress = partial(self._sender.compress, learner.outer, index=self._due_index, max_bytes=self._guest.max_bytes)
        return learner.compute_update(snapshot, compress)

    async def publish(self, update: Update, delta: Blob) -> None:
        record = sign_record(replace(update, delay=self._delay_meter.delay), self._node.context.identity.private_key)
        await self._guest.deliver(record, delta)
        self._publishing_s = self._node.clock.monotonic_s() - self._publishing_start_s

    def state(self) -> Tensors:
        return self._sender.state()

    def load_state(self, state: State) -> None:
        self._sender.load_state(state)

    def set_training(self, is_training: bool) -> None:
        self._guest.set_training(is_training)

    def note_step(self, duration_s: float, num_tokens: int) -> None:
        self._step_s = duration_s
        self._guest.note_step(num_tokens)
        self._sizer.count_step()
        self._delay_meter.count_step(self._num_pending)

    def note_due(self, learner: Learner) -> bool:
        self._publishing_start_s = self._node.clock.monotonic_s()
        _, self._due_index = self._find_next(learner)
        is_last = self._due_index == self.num_fragments - 1
        if is_last:
            self._delay_meter.end_round()
            self._sizer.end_round(self._num_workers)
        return is_last

    def note_discard(self) -> None:
        self._sender.reset()

    def note_weights(self, learner: Learner, records: RecordSet) -> None:
        account = self._guest.account
        num_unsent = sum(self._sender.count_unsent_tokens(learner.round_tokens))
        account.check_weights(num_unsent, records.manifest.body.rollback_id, self._reason_for_loss)
        self._reason_for_loss = Rejection.DISCARDED
        self._num_pending = len(account.list_unmerged(records))
