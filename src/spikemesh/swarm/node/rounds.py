"""Manage a node's training rounds: count them, give the optimizer the latest merged weights, and publish its updates.

After a round, a member publishes a record that refers to its delta. A guest instead submits the record to the admin's
node, and waits for the verdict.

Training runs in a worker thread, and picks up new merged weights between steps. `theta` is the flat float32 vector of
trainable parameters.

The optimizer state is saved before each contribution is published. After a crash, training therefore resumes from the
last published round. A clean shutdown also saves the state, so training then resumes in the middle of the round.

A rollback starts a new epoch. The unfinished round and the optimizer state of an older epoch were computed from weights
that the admin has rejected, so both are discarded.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol
from weakref import ref

from blake3 import blake3

from spikemesh.errors import DuplicateKey, InvalidData, UpdateWithheld
from spikemesh.swarm.codec import Tensors, sign_record
from spikemesh.swarm.codec.tensors import are_finite
from spikemesh.swarm.crdt import Contribution, Record, Replica
from spikemesh.swarm.node.clock import Offload, await_uninterrupted
from spikemesh.swarm.node.events import ImportantFailure, OwnUpdateRefused, OwnUpdateWithheld, RolledBack
from spikemesh.swarm.node.node import Node
from spikemesh.swarm.node.participation import (
    Activity,
    count_activity,
    estimate_completed_rounds,
    estimate_participation,
)
from spikemesh.swarm.node.saved_state import SavedStates, open_state
from spikemesh.swarm.node.statistics import Role
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.scratch import Blob

PAUSE_POLL_S = 1.0
"""Time between two checks of whether paused training may resume."""

VERDICT_POLL_S = 0.25
"""Time before a guest first asks for the verdict again. It doubles up to `PAUSE_POLL_S`."""

MAX_UNCONFIRMED_VERDICTS = 30
"""A guest stops waiting after this many "accepted" verdicts without receiving its update. Verdicts can be forged."""

QUIET_WAIT_S = 30.0
"""A guest reports waiting for a verdict as a pause only after this long."""

ROLE_PAUSES: Mapping[Role, str] = {
    "follower": "because this node's ticket has no invite. Ask the admin for a ticket from `spikemesh admin invite`",
    "invited": "until this node receives the admin's confirmation of its invite",
    "revoked": "because the admin has closed this node's invite. Ask the run's admin for a new ticket",
    "banned": "because the admin has banned this node. A new ticket works only after "
    "`spikemesh config FOLDER --new-identity`",
}

FULL_PAUSE = (
    "because this node's disk budget is full of updates that the admin's node has not sealed yet. Training resumes "
    "when that node is back, or when you raise --keep-gb"
)

REBASE_COORDINATES_PER_S = 5_000_000
"""Within a round, new merged weights are picked up at most once per second for every this many parameters.

A rebase reads the accumulator twice. In a large swarm, doing so after every update would leave no time for training.
"""


class Update(Protocol):
    """The result of a round.

    Attributes:
        delta: The encoded weight update.
        weight: The factor by which every node multiplies the delta, in fixed point. 4096 means 1.0.
        num_tokens: The number of tokens that the round trained on.
        loss_change: The held-out loss with the weighted delta minus the loss without it, if it was measured.
    """

    @property
    def delta(self) -> Blob: ...
    @property
    def weight(self) -> int: ...
    @property
    def num_tokens(self) -> int: ...
    @property
    def loss_change(self) -> float | None: ...


class OuterOptimizer(Protocol):
    """Holds the weights being trained and computes updates from them. It knows nothing about records or networking.

    It has two copies of the weights. Training changes the *live* weights. The *base* weights are the merged weights
    that it last received. Only one thread uses the optimizer at a time.
    """

    def rebase(self, theta: Vector) -> None:
        """Make `theta` the new base, and add `theta - old base` to the live weights to preserve local progress."""

    def compute_update(self, num_authors: int, staleness: float) -> Update:
        """Return the update to publish, and remove it from the live weights.

        `Participation` explains the arguments.

        Raises:
            UpdateWithheld: The update failed the self-check. The caller must then call `reset`.
        """

    def reset(self, theta: Vector) -> None:
        """Make `theta` both the base and the live weights, and forget all unpublished changes."""

    def state(self) -> Tensors:
        """Return the 1-D tensors that `load_state` needs. They are saved at once, and so need not be copies."""

    def load_state(self, state: Mapping[str, Vector], /) -> None:
        """Restore the result of `state` on top of the current base. The vectors are valid only during this call."""


class TrainingInterrupted(BaseException):
    """Raised between steps to pause or stop training. As a `BaseException`, it is not caught by `except Exception`."""


def never_pause() -> str:
    """Return an empty pause reason, which means that training continues."""
    return ""


class RoundManager:
    """Connects an outer optimizer to a node for the rounds of a run.

    Args:
        num_rounds: Total number of rounds in the run. A node that joins late skips those already completed.
        folder: The node's folder. The optimizer state is saved in its `optimizer` subfolder.
        get_pause_reason: Returns a human-readable reason while training should pause, and "" otherwise.
    """

    def __init__(
        self,
        *,
        node: Node,
        optimizer: OuterOptimizer,
        num_rounds: int,
        folder: Path,
        get_pause_reason: Callable[[], str] = never_pause,
    ) -> None:
        self._node, self._ledger, self._optimizer, self.num_rounds = node, node.ledger, optimizer, num_rounds
        self._folder, self._get_user_pause_reason = folder / "optimizer", get_pause_reason
        self.pause_reason = ""
        """Why training is paused, or "" if it is not."""
        self.records = node.ledger.records
        """The records whose deltas make up the weights that the optimizer last received."""
        self.num_completed = 0
        """Number of completed rounds, including those that the run had completed when this node joined."""
        self.num_unpublished, self.unpublished_reason, self.unpublished_round = 0, "", -1
        """How many updates were withheld or refused, and the reason and the round (from 1) of the last one."""
        self._last_replica: Callable[[], Replica | None] = lambda: None
        """The node's state when the optimizer last received it. The reference is weak, so old states are freed."""
        self._stopping, self._next_rebase_s = False, 0.0
        self._seq = 0  # The sequence number of this node's last update.
        self._published: dict[bytes, int] = {}  # The sequence number of each record that this process has published.
        self._round_starts: tuple[Activity, Activity] = ({}, {})
        """The activity at the start of the previous round and of the current round."""

    @property
    def is_finished(self) -> bool:
        """Whether all rounds are complete. A rollback can make this False again."""
        return self.num_completed >= self.num_rounds and not self.is_rolled_back

    @property
    def is_rolled_back(self) -> bool:
        """Whether the run was rolled back since the optimizer last received the merged weights."""
        return self._ledger.head.manifest.epoch != self.records.head.manifest.epoch

    @property
    def progress(self) -> float:
        """Completed fraction of the run, from 0 to 1."""
        return self.num_completed / self.num_rounds

    def get_pause_reason(self) -> str:
        """Return why training cannot continue now, as a phrase that follows the word "paused", or ""."""
        run_reason = ROLE_PAUSES.get(self._node.role) or (FULL_PAUSE if self._ledger.is_full else "")
        return run_reason or self._get_user_pause_reason()

    def start(self) -> None:
        """Restore the optimizer state from the previous session, if any, and give the optimizer the merged weights."""
        with os_errors("creating", self._folder):
            make_folder(self._folder)
        theta = self._take_weights(self._ledger.replica)
        self._read_position()
        # The newest state may belong to an update that the run does not have, because it was refused or dropped.
        first_seq = max(self._seq, 0 if self._ledger.submission is None else self._ledger.submission.body.seq)
        self._seq = self._states.find_first(first_seq)
        self._optimizer.rebase(theta)
        try:
            if (path := self._states.get_path(self._seq)).exists():
                with open_state(path) as state:
                    self._optimizer.load_state(state)
        except InvalidData as error:
            reason = f"{path} is damaged: {error}"
            self._node.events.emit(ImportantFailure(summary="starting with a fresh optimizer state", reason=reason))
            self._optimizer.reset(theta)

    def _read_position(self) -> None:
        """Continue after this node's last update, or at the run's round if there is none."""
        records, reachable_ids = self.records, {peer.address.id for peer in [*self._node.peers.reachable()]}
        own = records.latest.get(self._node.id)
        if own is not None and own.guest is None:
            num_completed = own.round
        else:
            num_completed = max(estimate_completed_rounds(records, reachable_ids), records.counts.get(self._node.id, 0))
        self.num_completed = min(num_completed, self.num_rounds)
        self._seq = max((record.body.seq for record in records if record.body.credited == self._node.id), default=0)
        self._round_starts = (activity := count_activity(records), activity)

    async def wait_until_ready(self) -> bool:
        """Wait while training is paused, then return whether any rounds remain.

        If canceled, save the progress of the current round.
        """
        try:
            if self._ledger.submission is not None:
                await self._wait_for_verdict(self._ledger.submission)
            while not (self._stopping or self.is_finished) and (reason := self.get_pause_reason()):
                self.pause_reason = reason
                await self._node.clock.sleep(PAUSE_POLL_S)
        except asyncio.CancelledError:
            self._save_progress()
            raise
        self.pause_reason = ""
        return not self.is_finished

    def poll(self) -> Vector | None:
        """Return the merged weights if they changed since the last call, or else None. Call this between steps.

        Raises:
            TrainingInterrupted: Training must pause, stop or start a new epoch. Let this exception propagate.
        """
        replica = self._ledger.replica  # It is read first, so that the test below also covers it.
        if self._stopping or self.is_rolled_back or self.get_pause_reason():
            raise TrainingInterrupted
        is_due = replica is not self._last_replica() and self._node.clock.monotonic_s() >= self._next_rebase_s
        return self._take_weights(replica) if is_due else None

    def rebase(self) -> None:
        """Pass the merged weights to the optimizer if they have changed. After a rollback, reset the optimizer.

        Raises:
            TrainingInterrupted: The node is stopping. The caller must let this exception propagate.
        """
        if self._stopping:
            raise TrainingInterrupted
        replica = self._ledger.replica
        if replica.records.head.manifest.epoch != self.records.head.manifest.epoch:
            self._optimizer.reset(self._take_weights(replica))
            self._read_position()
            self._node.events.emit(RolledBack(round=self.num_completed))
        elif replica is not self._last_replica():
            self._optimizer.rebase(self._take_weights(replica))

    def _take_weights(self, replica: Replica) -> Vector:
        self._last_replica, self.records = ref(replica), replica.records
        self._next_rebase_s = self._node.clock.monotonic_s() + self._ledger.num_coordinates // REBASE_COORDINATES_PER_S
        return self._ledger.materialize(replica.accumulator)

    async def train(self, offload: Offload, work: Callable[..., None], *args: Any) -> bool:
        """Run `work(*args)` through `offload`. Return True if it returns, and False if it raises `TrainingInterrupted`.

        If canceled, stop `work` at its next call of `poll` or `rebase`, and save the progress of the current round.
        """
        task = asyncio.ensure_future(offload(work, *args))
        try:
            await asyncio.shield(task)
        except TrainingInterrupted:
            return False
        except asyncio.CancelledError:
            self._stopping = True
            with contextlib.suppress(TrainingInterrupted):
                await task
            self._save_progress()
            raise
        return True

    async def publish(self) -> None:
        """End the round: compute the update, then sign it and publish or submit it.

        Publishing completes even if the caller is canceled. Computing the update removes it from the live
        weights, so the round's work would be lost if the update were not published.

        Raises:
            DuplicateKey: Another node trains with this node's key. The update was published nevertheless.
        """
        if not self.is_rolled_back:
            await await_uninterrupted(asyncio.ensure_future(self._publish()))
            await self._node.offload(self._check_for_copy)

    async def _publish(self) -> None:
        node, is_guest = self._node, self._node.role == "guest"
        latest, activity = self.records.latest.get(node.id), await node.offload(count_activity, self._ledger.records)
        own = node.id if latest is None or latest.guest is None else latest.guest.slot
        participation = estimate_participation(
            self._round_starts, activity, own, sum(peer.is_training for peer in node.find_members()), is_guest=is_guest
        )
        try:
            update = await node.offload(self._optimizer.compute_update, *participation)
        except UpdateWithheld as error:
            await node.offload(self._withhold, str(error))
        else:
            record = sign_record(self._make_contribution(update), node.context.identity.private_key)
            await node.offload(self._save_state, record.body.seq)
            if is_guest:
                await node.admission.change(self._ledger.set_submission, record, update.delta)
            elif await node.publish(record, update.delta):
                self._published[record.id] = record.body.seq
            self._seq = record.body.seq
            await node.offload(self._states.delete_others, self._seq)
        self.num_completed += 1
        self._round_starts = (self._round_starts[1], activity)

    def _count_unpublished(self, reason: str, round: int) -> None:
        self.num_unpublished, self.unpublished_reason, self.unpublished_round = self.num_unpublished + 1, reason, round

    def _withhold(self, reason: str) -> None:
        self._count_unpublished(f"withheld, because {reason}", self.num_completed + 1)
        self._node.events.emit(OwnUpdateWithheld(reason=reason))
        replica = self._ledger.replica
        if not self.is_rolled_back:  # Otherwise `rebase` resets the optimizer.
            self._optimizer.reset(self._take_weights(replica))

    def _make_contribution(self, update: Update) -> Contribution:
        return Contribution(
            run_id=self._ledger.run_id,
            author=self._node.id,
            proof=self._node.context.proof,
            epoch=self.records.head.manifest.epoch,
            weight=update.weight,
            delta_hash=blake3(update.delta).digest(),
            delta_bytes=len(update.delta),
            seq=self._seq + 1,
            round=self.num_completed + 1,
            clock=self.records.next_clock,
            num_tokens=update.num_tokens,
            time_s=int(self._node.clock.time_s()),
            name=self._node.name,
            loss_change=update.loss_change,
        )

    async def _wait_for_verdict(self, record: Record) -> None:
        """Submit this guest's update until the run has it or the admin's node has refused it."""
        node, wait_s, start_s = self._node, VERDICT_POLL_S, self._node.clock.monotonic_s()
        num_accepted = 0

        def is_open() -> bool:
            known = self._ledger.records.find_by_delta(record.body.delta_hash)
            is_merged = known is not None and (known.credited, known.seq) == (node.id, record.body.seq)
            return node.role == "guest" and not (is_merged or self.is_rolled_back or self._stopping)

        while is_open():
            verdict = await node.submit(record)
            if verdict is not None and verdict.state == "refused":
                self._count_unpublished(f"refused: {verdict.reason}", record.body.round)
                node.events.emit(OwnUpdateRefused(reason=verdict.reason))
                break
            num_accepted += verdict is not None and verdict.state == "accepted"
            if num_accepted > MAX_UNCONFIRMED_VERDICTS:
                break
            if node.clock.monotonic_s() - start_s > QUIET_WAIT_S:
                detail = "it is unreachable" if verdict is None else verdict.reason
                self.pause_reason = f"until the admin's node validates the last update{detail and f' ({detail})'}"
            if is_open():
                await node.clock.sleep(wait_s)
                wait_s = min(2 * wait_s, PAUSE_POLL_S)
        if not self._stopping:
            await node.admission.change(self._ledger.set_submission, None)

    def _check_for_copy(self) -> None:
        """Raise `DuplicateKey` if another process has published with this key since this process began to.

        Both nodes' updates count. But peers identify a node by its key, so they could reach only one of the two.
        """
        first_seq = min(self._published.values(), default=math.inf)
        own = (r for r in self._ledger.records if r.body.author == self._node.id and r.body.guest is None)
        if any(record.body.seq >= first_seq and record.id not in self._published for record in own):
            if self._node.can_replace_key:
                raise DuplicateKey(f"another node also publishes updates with the key {self._node.id.hex()[:10]}")
            reason = "stop one of the two, or get a new ticket and run `spikemesh config FOLDER --new-identity`"
            self._node.events.emit(ImportantFailure(summary="another node uses this node's key", reason=reason))

    def _save_progress(self) -> None:
        """Save the unfinished round. If it has diverged, keep the state of the last published round instead."""
        if are_finite(self._optimizer.state()):
            self._save_state(self._seq)

    def _save_state(self, seq: int) -> None:
        # The state of the last published record stays on disk, because a restart needs it if `seq` is never published.
        self._states.save(seq, self._optimizer.state(), keep=self._seq)

    @property
    def _states(self) -> SavedStates:
        return SavedStates(self._folder, self.records.head.manifest.epoch)
