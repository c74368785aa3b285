"""Manage a node's training rounds: count them, hand out the latest merged weights, and save the training state.

`RoundManager.state` says what the training loop must do, and `RoundManager.policy` decides about its rounds. The loop's
`StepHook` calls `start` once, and `take_weights` whenever it wants the merged weights. When a fragment is due,
the policy computes it and calls `save_next_state`. The hook calls `make_update`, has the policy publish that, and calls
`count_update`.

The coroutines here run in the node's event loop. The training loop awaits them one at a time through `Worker.call`,
and calls the other methods directly. `theta` is the flat float32 vector of trainable parameters.

The optimizer state is saved before each update is published. After a crash, training therefore resumes from the
last published round. A clean shutdown also saves the state, so training then resumes in the middle of the round. A
policy may save it only then, so after a crash it continues from the merged weights with a fresh optimizer.

After a rollback, the unfinished round and the optimizer state are discarded, because they were computed from weights
that the admin has rejected.

Training is finished while the updates that count have as many tokens as the run's budget. The unfinished round is then
not published, and continues if the budget allows it again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from weakref import ref

from blake3 import blake3

from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.policy import MemberRounds, RoundPolicy, Wait
from spikemesh.diloco.rounds.participation import ParticipationMeter
from spikemesh.diloco.rounds.saved_state import SavedStates, open_state
from spikemesh.errors import InvalidData
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import OPTIMIZER
from spikemesh.run.pause import find_role_pause
from spikemesh.swarm.codec import Tensors
from spikemesh.swarm.codec.records import MAX_ROUNDS
from spikemesh.swarm.codec.tensors import are_finite
from spikemesh.swarm.crdt import RecordSet, Replica, Update
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors

PAUSE_POLL_S = 1.0
"""Time between two checks of whether paused training may resume."""

REBASE_COORDINATES_PER_S = 5_000_000
"""Within a round, two pickups of new merged weights are one second apart for every this many parameters.

Only those of one fragment count.

Each pickup (a *rebase*) reads the sum of all updates and rewrites all weights. In a large swarm, doing so after every
update would leave no time for training.
"""


class LoopState(Enum):
    """What the training loop must do now. If several of these apply, the first one does."""

    STOPPING = auto()
    """The node is stopping, so the loop saves its state and returns."""
    FINISHED = auto()
    """The run's budget is spent. After a rollback, the loop restarts first, so that it discards its state."""
    BLOCKED = auto()
    """The run takes no update of this node now, because of its role, a hold or a full disk budget."""
    PAUSED = auto()
    """The user has paused training."""
    RESTARTING = auto()
    """The run was rolled back, or the node's role needs another policy.

    The loop must call `wait_until_ready` and `take_weights`. Only a rollback discards its unfinished round.
    """
    TRAINING = auto()


class MergedWeights(NamedTuple):
    """The merged weights, and whether the loop must continue from them without its local changes."""

    theta: Vector
    discards_changes: bool


class Unpublished(NamedTuple):
    """How many updates were withheld, and the reason and the round (from 1) of the last one.

    `num_in_a_row` counts the consecutive rounds up to that one whose updates were all withheld.
    """

    num_updates: int = 0
    reason: str = ""
    round: int = -1
    num_in_a_row: int = 0


class RoundManager:
    """The node's side of a worker's rounds.

    Args:
        folder: The node's folder. The optimizer state is saved in its `optimizer` subfolder.
        get_pause_reason: Returns the reason while training should pause, and None otherwise.
        policy: Replaces `MemberRounds` for as long as it applies.

    Attributes:
        policy: The current policy. It changes only in `wait_until_ready`, and so never while a round is published.
        records: The records whose deltas make up the weights that training last took.
        num_completed: The number of rounds that this node has completed, including those of its earlier sessions.
        pause_reason: Why the loop is waiting, or None if it is not.
    """

    def __init__(
        self,
        *,
        node: Node,
        folder: Path,
        get_pause_reason: Callable[[], Notice | None],
        policy: RoundPolicy | None = None,
    ) -> None:
        self._node = node
        self._ledger = node.ledger
        self._folder = folder.absolute()
        self._get_user_pause_reason = get_pause_reason
        self._policies: list[RoundPolicy] = [MemberRounds(node)]  # The first one that applies is used.
        if policy is not None:
            self._policies.insert(0, policy)
        self._is_started = False
        self._is_stopping = False
        self._waiting: asyncio.Future[None] | None = None
        self._seq = 0  # The sequence number of this node's last update.
        self._last_replica: Callable[[], Replica | None] = lambda: None
        """The node's state when training last took it. The reference is weak, so old states are freed."""
        self._next_rebase_s = 0.0

        self.policy = self._choose_policy()
        self.records = node.ledger.records
        self.num_completed = 0
        self.pause_reason: Notice | None = None
        self.unpublished = Unpublished()
        self.participation = ParticipationMeter(node)

    @property
    def state(self) -> LoopState:
        """What the loop must do now. Any thread may ask."""
        return self._find_state()[0]

    def _find_state(self) -> tuple[LoopState, Notice | None]:
        """Return the state, and the reason if training is blocked or paused."""
        if self._is_stopping:
            return LoopState.STOPPING, None
        must_restart = self._must_restart()
        if self._is_budget_spent() and not must_restart:
            return LoopState.FINISHED, None
        if reason := self._get_run_pause_reason():
            return LoopState.BLOCKED, reason
        if reason := self._get_user_pause_reason():
            return LoopState.PAUSED, reason
        if must_restart:
            return LoopState.RESTARTING, None
        return LoopState.TRAINING, None

    def may_publish(self) -> bool:
        """Return whether a complete round may end. Neither the user's pause nor a spent budget prevents that."""
        return not (self._is_stopping or self._must_restart() or self._get_run_pause_reason())

    def _must_restart(self) -> bool:
        is_rolled_back = self._ledger.manifest.body.rollback_id != self.rollback_id
        return is_rolled_back or self.policy is not self._choose_policy()

    def _choose_policy(self) -> RoundPolicy:
        return next(policy for policy in self._policies if policy.applies())

    def _is_budget_spent(self) -> bool:
        return self._ledger.records.is_budget_spent

    @property
    def round_tokens(self) -> int | None:
        """The tokens in a member's round, or None if the user's own loop decides."""
        return self._ledger.roster.settings.round_tokens

    @property
    def rollback_id(self) -> int:
        """Identifies the last rollback before the weights that training last took."""
        return self.records.manifest.body.rollback_id

    @property
    def newest_records(self) -> RecordSet:
        """The records that the node has now, including those that training has not taken yet."""
        return self._ledger.records

    @property
    def has_new_weights(self) -> bool:
        """Whether the merged weights have changed since training last took them."""
        return self._ledger.replica is not self._last_replica()

    @property
    def is_rebase_due(self) -> bool:
        """Whether training should take new merged weights in the middle of a round."""
        is_time = self.policy.expects_other_updates and self._node.clock.monotonic_s() >= self._next_rebase_s
        return is_time and self.has_new_weights

    def _get_run_pause_reason(self) -> Notice | None:
        reason = find_role_pause(self._node.role, self._folder, is_public=self._ledger.genesis.is_public)
        reason = reason or self._ledger.hold
        if reason is None and self._ledger.is_full:
            title = self._ledger.genesis.sealer_title
            return Notice.warning(
                Code.PAUSED_BUDGET_FULL,
                "training is paused because this node's disk budget is full of updates that are not sealed yet",
                hint=f"Wait until {title.with_article} is back, or raise the budget (--set keep-gb=N).",
            )
        return reason

    def start(self) -> Vector | None:
        """Find this node's last round, and return the merged weights. Return None if a loop has started before."""
        if self._is_started:
            return None
        with os_errors("creating", self._folder / OPTIMIZER):
            make_folder(self._folder / OPTIMIZER)
        theta = self._materialize(self._ledger.replica)
        self._read_position()
        # The newest state may belong to an update that the run does not have, because it was dropped.
        self._seq = self._states.find_first(self._seq)
        self._is_started = True
        return theta

    def restore_state(self, load_state: Callable[[Mapping[str, Vector]], None]) -> bool:
        """Pass the previous session's optimizer state, if any, to `load_state`. Return False if it is damaged."""
        path = self._states.get_path(self._seq)
        damage = describe_damaged_file(path, "Training continues with a fresh optimizer state")
        if not path.exists():
            latest = self.records.get_latest(self._node.id)
            # Only an update that this node has published itself comes with a state.
            if latest is not None and latest.worker == self._node.id and latest.rollback_id == self.rollback_id:
                self._node.events.emit(damage)
            return True
        try:
            with open_state(path) as state:
                load_state(state)
        except InvalidData:
            self._node.events.emit(damage)
            return False
        return True

    def _read_position(self) -> None:
        """Continue after this node's last update."""
        records = self.records
        own_id = self._node.id
        latest = records.get_latest(own_id)
        self.num_completed = 0 if latest is None else latest.round
        self._seq = records.find_max_seq(own_id)
        for policy in self._policies:
            # These updates may be in no record, and their numbers must not be used again.
            last = policy.get_last_update()
            if last is not None and last.signer == own_id and last.seq >= self._seq:
                self._seq = last.seq
                if last.rollback_id == self.rollback_id:
                    self.num_completed = last.round
        self.participation.restart(records)

    def take_weights(self) -> MergedWeights:
        """Return the latest merged weights. After a rollback, also return to the round that the run has kept."""
        old_records = self.records
        theta = self._materialize(self._ledger.replica)
        if self.rollback_id != old_records.manifest.body.rollback_id:
            self._read_position()
            round = self.num_completed
            text = f"the admin rolled the run back; continuing after round {round} with a fresh optimizer state"
            self._node.events.emit(Notice.warning(Code.ROLLED_BACK, text, round=round))
            return MergedWeights(theta, discards_changes=True)
        reason = self.policy.find_reason_to_discard(old_records, self.records)
        if reason is not None:
            text = f"discarding the unfinished round, because {reason}"
            self._node.events.emit(Notice.info(Code.ROUND_DISCARDED, text))
        return MergedWeights(theta, discards_changes=reason is not None)

    def _materialize(self, replica: Replica) -> Vector:
        self._last_replica = ref(replica)
        self.records = replica.records
        num_changed = self._ledger.num_coordinates // self.policy.num_fragments
        self._next_rebase_s = self._node.clock.monotonic_s() + num_changed // REBASE_COORDINATES_PER_S
        return self._ledger.materialize(replica.accumulator)

    def stop(self) -> None:
        """From the node's event loop, ask training to stop. This ends either kind of wait at once."""
        self._is_stopping = True
        if self._waiting is not None:
            self._waiting.cancel()

    async def wait_until_ready(self) -> None:
        """Switch to the policy that suits the node's role, and wait while training is blocked or paused."""
        await self._wait_unless_stopping(self._wait_until_ready)

    async def wait_for_policy(self, find_wait: Callable[[], Wait | None]) -> None:
        """Wait until `find_wait` returns None, or until the state is no longer `TRAINING`."""
        await self._wait_unless_stopping(partial(self._wait_for_policy, find_wait))

    async def _wait_unless_stopping(self, wait: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self._is_stopping:
            return
        self._waiting = asyncio.ensure_future(wait())
        await asyncio.wait({self._waiting})
        if not self._waiting.cancelled():
            self._waiting.result()

    async def _wait_until_ready(self) -> None:
        while True:
            policy = self._choose_policy()
            if policy is not self.policy:
                self.policy.set_training(False)
                self.policy = policy
            state, self.pause_reason = self._find_state()
            policy.set_training(state in (LoopState.TRAINING, LoopState.RESTARTING))
            if self.pause_reason is None:
                return
            await self._node.clock.sleep(PAUSE_POLL_S)

    async def _wait_for_policy(self, find_wait: Callable[[], Wait | None]) -> None:
        while self.state is LoopState.TRAINING and (wait := find_wait()) is not None:
            self.pause_reason = wait.reason
            await self._node.clock.sleep(min(PAUSE_POLL_S, wait.poll_s))
        self.pause_reason = None

    def count_update(self, update: Update, *, ends_round: bool = True) -> None:
        """Count a fragment that the policy has published."""
        self._seq = update.seq
        if ends_round:
            self.num_completed += 1

    async def delete_old_states(self) -> None:
        """Delete all saved states but that of the last published update."""
        await self._node.offload(self._states.delete_others, self._seq)

    async def withhold(self, reason: str) -> None:
        """Count a round whose update has failed the self-check."""
        self.num_completed += 1
        last = self.unpublished
        num_in_a_row = last.num_in_a_row + 1 if self.num_completed == last.round + 1 else 1
        description = f"withheld, because {reason}"
        self.unpublished = Unpublished(last.num_updates + 1, description, self.num_completed, num_in_a_row)
        text = f"withheld this round's update and went back to the merged weights, because {reason}"
        self._node.events.emit(Notice.warning(Code.OWN_UPDATE_WITHHELD, text, reason=reason))

    def make_update(self, result: RoundResult) -> Update:
        """Describe the fragment that is due, for the policy to sign. Call `save_next_state` first."""
        seq = self._seq if self.policy.continues_update(result.fragment) else self._next_seq
        return Update(
            run_id=self._ledger.run_id,
            signer=self._node.id,
            proof=self._node.context.proof,
            rollback_id=self.rollback_id,
            weight=result.weight,
            delta_hash=blake3(result.delta).digest(),
            delta_bytes=len(result.delta),
            seq=seq,
            round=min(self.num_completed + 1, MAX_ROUNDS),
            clock=self.records.next_clock,
            version_vector=self.records.make_version_vector(self._node.id),
            num_tokens=result.num_tokens,
            step=result.step,
            time_s=int(self._node.clock.time_s()),
            name=self._node.name,
            loss_change=result.loss_change,
            disagrees=result.disagrees,
            fragment=result.fragment,
        )

    def save_progress(self, state: Tensors) -> None:
        """Save the unfinished round. If it has diverged, keep the state of the last published round instead."""
        if are_finite(state):
            # If the policy has a state, a crash loses that anyway, so the disk need not have room for two.
            self._states.save(self._seq, state, keep=None if self.policy.state() else self._seq)

    def save_next_state(self, state: Tensors | None) -> None:
        """Save the state that belongs to the next update. The last one stays, in case the next is never published.

        If the next update has no state, the last one is deleted, because its changes must not be sent again.
        """
        if state is None:
            self._states.delete_others(None)
        else:
            self._states.save(self._next_seq, state, keep=self._seq)

    @property
    def _next_seq(self) -> int:
        """A node that was restored from a backup may receive its own later updates, or their credit, at any time."""
        return 1 + max(self._seq, self.records.find_max_seq(self._node.id))

    @property
    def _states(self) -> SavedStates:
        return SavedStates(self._folder / OPTIMIZER, self.rollback_id)
