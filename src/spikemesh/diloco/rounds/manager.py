"""Manage a node's training rounds: count them, hand out the latest merged weights, and publish updates.

After a round, a member publishes a *record*, which is its signed update. A guest, which has no invite, instead submits
the record to a sealer, which its node does in the background. `GuestTimer` says when. The `StepHook` of the
training loop calls `start` once, `take_weights` whenever it wants the merged weights, and `measure_participation`,
`save_next_state` and `publish` at the end of each round.

The coroutines here run in the node's event loop. The training loop awaits them one at a time through `Worker.call`,
and calls the other methods directly. `theta` is the flat float32 vector of trainable parameters.

The optimizer state is saved before each update is published. After a crash, training therefore resumes from the
last published round. A clean shutdown also saves the state, so training then resumes in the middle of the round.

After a rollback, the unfinished round and the optimizer state are discarded, because they were computed from weights
that the admin has rejected.

Training is finished while the updates that count have as many tokens as the run's budget. The unfinished round is then
not published, and continues if the budget allows it again.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from weakref import ref

from blake3 import blake3

from spikemesh.diloco.outer.result import Participation, RoundResult
from spikemesh.diloco.rounds.participation import Activity, classify_guests, count_activity, estimate_participation
from spikemesh.diloco.rounds.saved_state import SavedStates, open_state
from spikemesh.errors import BlobMissing, DuplicateKey, InvalidData, StoreCorrupt
from spikemesh.notices import Code, Notice
from spikemesh.public.guest.rounds import DelayMeter, GuestTimer
from spikemesh.run.folder import OPTIMIZER
from spikemesh.run.pause import find_role_pause
from spikemesh.swarm.codec import Tensors, sign_record
from spikemesh.swarm.codec.records import MAX_ROUNDS
from spikemesh.swarm.codec.tensors import are_finite
from spikemesh.swarm.crdt import Record, RecordSet, Replica, Update
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors

PAUSE_POLL_S = 1.0
"""Time between two checks of whether paused training may resume."""

MIN_POLLS_PER_ROUND = 32
"""A guest that waits for the end of a short round checks more often."""

COPY_CHECK_UPDATES = 1024
"""After each round, a node looks among this many newest updates for one by a copy of itself."""

REBASE_COORDINATES_PER_S = 5_000_000
"""Within a round, two pickups of new merged weights are one second apart for every this many parameters.

Each pickup (a *rebase*) reads the sum of all updates and rewrites all weights. In a large swarm, doing so after every
update would leave no time for training.
"""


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
    """

    def __init__(
        self,
        *,
        node: Node,
        folder: Path,
        get_pause_reason: Callable[[], Notice | None],
    ) -> None:
        self._node = node
        self._ledger = node.ledger
        self._node_folder = folder.absolute()
        self._folder = folder / OPTIMIZER
        self._get_user_pause_reason = get_pause_reason
        self.is_started = False
        self.is_stopping = False
        self.pause_reason: Notice | None = None
        """Why training is paused, or None if it is not."""
        self.records = node.ledger.records
        """The records whose deltas make up the weights that training last took."""
        self.num_completed = 0
        """The number of rounds that this node has completed, including those of its earlier sessions."""
        self.unpublished = Unpublished()
        self._last_replica: Callable[[], Replica | None] = lambda: None
        """The node's state when training last took it. The reference is weak, so old states are freed."""
        self._next_rebase_s = 0.0
        self._waiting: asyncio.Future[None] | None = None
        self._start_time_s = int(node.clock.time_s())
        self._seq = 0  # The sequence number of this node's last update.
        self._published: dict[bytes, int] = {}  # The sequence numbers of the newest records of this process, by id.
        self._round_starts: tuple[Activity, Activity] = ({}, {})
        """Each worker's number of updates at the start of the previous round and of the current round."""
        self.guest = GuestTimer(node)
        self.delay_meter = DelayMeter()

    @property
    def round_tokens(self) -> int | None:
        """The tokens in a member's round, or None if the user's own loop decides."""
        return self._ledger.roster.settings.round_tokens

    @property
    def is_guest(self) -> bool:
        return self._node.role == "guest"

    @property
    def rollback_id(self) -> int:
        """Identifies the last rollback before the weights that training last took."""
        return self.records.manifest.body.rollback_id

    @property
    def newest_records(self) -> RecordSet:
        """The records that the node has now, including those that training has not taken yet."""
        return self._ledger.records

    @property
    def is_finished(self) -> bool:
        """Whether the run's budget is spent. After a rollback, training must first discard its state."""
        return self._ledger.records.is_budget_spent and not self.is_rolled_back

    @property
    def is_rolled_back(self) -> bool:
        """Whether the run was rolled back since training last took the merged weights."""
        return self._ledger.manifest.body.rollback_id != self.rollback_id

    @property
    def is_interrupted(self) -> bool:
        """Whether training must pause, stop, or start again after a rollback."""
        return self.is_stopping or self.is_rolled_back or bool(self.get_pause_reason())

    @property
    def may_publish(self) -> bool:
        """Whether a complete round may end now. A pause by the user does not hold its update back."""
        return not (self.is_stopping or self.is_rolled_back or self._get_run_pause_reason())

    @property
    def is_blocked(self) -> bool:
        """Whether training is finished or paused, instead of waiting for local work."""
        return self.is_finished or bool(self.get_pause_reason())

    @property
    def has_new_weights(self) -> bool:
        """Whether the merged weights have changed since training last took them."""
        return self._ledger.replica is not self._last_replica()

    @property
    def is_rebase_due(self) -> bool:
        """Whether training should take new merged weights in the middle of a round."""
        return self.has_new_weights and self._node.clock.monotonic_s() >= self._next_rebase_s

    def get_pause_reason(self) -> Notice | None:
        """Return why training cannot continue now, or None if it can."""
        return self._get_run_pause_reason() or self._get_user_pause_reason()

    def _get_run_pause_reason(self) -> Notice | None:
        reason = find_role_pause(self._node.role, self._node_folder, is_public=self._ledger.genesis.is_public)
        reason = reason or self._ledger.hold
        if reason is None and self._ledger.is_full:
            return Notice.warning(
                Code.PAUSED_BUDGET_FULL,
                "training is paused because this node's disk budget is full of updates that no sealer has sealed yet",
                hint="Wait until a sealer is back, or raise the budget (--set keep-gb=N).",
            )
        return reason

    def start(self) -> Vector:
        """Find this node's last round, and return the merged weights."""
        with os_errors("creating", self._folder):
            make_folder(self._folder)
        theta = self._materialize(self._ledger.replica)
        self._read_position()
        # The newest state may belong to an update that the run does not have, because it was dropped.
        self._seq = self._states.find_first(self._seq)
        self.is_started = True
        return theta

    def restore_state(self, load_state: Callable[[Mapping[str, Vector]], None]) -> bool:
        """Pass the previous session's optimizer state, if any, to `load_state`. Return False if it is damaged."""
        path = self._states.get_path(self._seq)
        damage = describe_damaged_file(path, "Training continues with a fresh optimizer state")
        if not path.exists():
            latest = self.records.get_latest(self._node.id)
            if latest is not None and latest.rollback_id == self.rollback_id:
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
        submitted = self._ledger.outbox.newest
        if submitted is not None and submitted.body.signer == own_id and submitted.body.seq >= self._seq:
            # A guest's newest updates may be in no aggregate, and their numbers must not be used again.
            self._seq = submitted.body.seq
            if submitted.body.rollback_id == self.rollback_id:
                self.num_completed = submitted.body.round
        activity = count_activity(records)
        self._round_starts = (activity, activity)

    def take_weights(self) -> Vector:
        """Return the latest merged weights. After a rollback, also return to the round that the run has kept."""
        old_records = self.records
        theta = self._materialize(self._ledger.replica)
        if self.rollback_id != old_records.manifest.body.rollback_id:
            self._read_position()
            round = self.num_completed
            text = f"the admin rolled the run back; continuing after round {round} with a fresh optimizer state"
            self._node.events.emit(Notice.warning(Code.ROLLED_BACK, text, round=round))
        elif self.is_spoiled_since(old_records):
            text = "discarding the unfinished round, because the admin has cut the learning rate by more than half"
            self._node.events.emit(Notice.info(Code.ROUND_DISCARDED, text))
        return theta

    def is_spoiled_since(self, old: RecordSet) -> bool:
        """Return whether training on the weights of `old` must be discarded: after a rollback, or a diverging rate."""
        old_rate = old.roster.settings.learning_rate or 0.0
        new_rate = self.records.roster.settings.learning_rate or 0.0
        # Screening keeps a guest's divergence out of the merged model, so no rollback may come to repair its weights.
        may_have_diverged = self.is_guest and new_rate < old_rate / 2
        return may_have_diverged or old.manifest.body.rollback_id != self.rollback_id

    def note_weights_in_model(self) -> None:
        """Note that the next step trains on the weights that were last taken."""
        if self.is_guest:
            self.delay_meter.num_pending = max(0, self._seq - self.records.find_max_seq(self._node.id))

    def _materialize(self, replica: Replica) -> Vector:
        self._last_replica = ref(replica)
        self.records = replica.records
        self._next_rebase_s = self._node.clock.monotonic_s() + self._ledger.num_coordinates // REBASE_COORDINATES_PER_S
        return self._ledger.materialize(replica.accumulator)

    def stop(self) -> None:
        """From the node's event loop, ask training to stop. This ends `wait_until_ready` at once."""
        self.is_stopping = True
        if self._waiting is not None:
            self._waiting.cancel()

    async def wait_until_ready(self) -> None:
        """Wait while training is paused."""
        await self._wait_unless_stopping(self._wait_until_ready)

    async def wait_for_guest_round(self, must_wait: Callable[[], bool]) -> None:
        """Wait while a guest may take no further step, until its update is due or training is interrupted."""
        await self._wait_unless_stopping(partial(self._wait_for_guest_round, must_wait))

    async def _wait_unless_stopping(self, wait: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self.is_stopping:
            return
        self._waiting = asyncio.ensure_future(wait())
        await asyncio.wait({self._waiting})
        if not self._waiting.cancelled():
            self._waiting.result()

    async def _wait_until_ready(self) -> None:
        while not self.is_finished and (reason := self.get_pause_reason()):
            self.pause_reason = reason
            self._node.submitter.set_training(False)
            await self._node.clock.sleep(PAUSE_POLL_S)
        self.pause_reason = None
        self._node.submitter.set_training(not self.is_finished)

    async def _wait_for_guest_round(self, must_wait: Callable[[], bool]) -> None:
        while must_wait() and not (self.guest.is_due or self.is_interrupted or self.is_finished):
            self.pause_reason = self.guest.get_pause_reason()
            await self._node.clock.sleep(min(PAUSE_POLL_S, self.guest.round_s / MIN_POLLS_PER_ROUND))
        self.pause_reason = None

    def measure_participation(self) -> Participation:
        """End the round, and estimate who took part in it. Call `publish` or `withhold` next."""
        activity = count_activity(self._ledger.records)
        participation = self._estimate_participation(activity)
        self._round_starts = (self._round_starts[1], activity)
        return participation

    def count_workers(self) -> int:
        """Estimate how many workers train now, including this one."""
        return self._estimate_participation(count_activity(self._ledger.records)).num_workers

    def _estimate_participation(self, activity: Activity) -> Participation:
        node = self._node
        num_members = sum(peer.is_training for peer in node.find_members())
        guests = classify_guests(self._ledger.records)
        return estimate_participation(self._round_starts, activity, node.id, num_members, guests=guests)

    async def publish(self, result: RoundResult, *, guest_delay: float | None = None) -> None:
        """Sign the round's update, and publish it or submit it. Call `save_next_state` first.

        Args:
            guest_delay: What the `delay_meter` has measured, if the round has ended as a guest's.
        """
        node = self._node
        is_guest = guest_delay is not None
        max_tokens = self._ledger.roster.max_round_tokens
        if not is_guest and max_tokens is not None:
            # A guest that has just become a member may have trained more than nodes accept from a member.
            result = replace(result, num_tokens=min(result.num_tokens, max_tokens))
        record = sign_record(self._make_update(result, guest_delay), node.context.identity.private_key)
        if is_guest:
            await node.submitter.add(record, result.delta)
            self.guest.end_publishing()
        elif await node.publish(record, result.delta):
            self._published[record.id] = record.body.seq
            if len(self._published) > COPY_CHECK_UPDATES:
                del self._published[next(iter(self._published))]
        self._seq = record.body.seq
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

    def _make_update(self, result: RoundResult, delay: float | None) -> Update:
        return Update(
            run_id=self._ledger.run_id,
            signer=self._node.id,
            proof=self._node.context.proof,
            rollback_id=self.rollback_id,
            weight=result.weight,
            delta_hash=blake3(result.delta).digest(),
            delta_bytes=len(result.delta),
            seq=self._seq + 1,
            round=min(self.num_completed + 1, MAX_ROUNDS),
            clock=self.records.next_clock,
            version_vector=self.records.make_version_vector(self._node.id),
            num_tokens=result.num_tokens,
            step=result.step,
            time_s=int(self._node.clock.time_s()),
            name=self._node.name,
            loss_change=result.loss_change,
            disagrees=result.disagrees,
            delay=delay,
        )

    async def check_for_copy(self) -> None:
        """Raise `DuplicateKey` if another process has published with this key since this process began to.

        Both nodes' updates count. But peers identify a node by its key, so they could reach only one of the two. An
        update that was signed before this process started is no sign of a copy: the folder may be a restored backup.
        """
        await self._node.offload(self._check_for_copy)

    def _check_for_copy(self) -> None:
        first_seq = min(self._published.values(), default=math.inf)

        def is_from_copy(record: Record) -> bool:
            body = record.body
            is_own_key = body.signer == self._node.id and body.aggregate is None
            is_new = body.seq >= first_seq and body.time_s > self._start_time_s
            return is_own_key and is_new and record.id not in self._published

        newest = list[Record]()
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            newest.extend(self._ledger.records.iter_newest(COPY_CHECK_UPDATES))
        if any(map(is_from_copy, newest)):
            if self._node.can_replace_key:
                raise DuplicateKey(f"another node also publishes updates with the key {self._node.id.hex()[:10]}")
            hint = (
                "Stop one of the two, or get a new ticket and replace the key with "
                "`spikemesh config FOLDER --new-identity`."
            )
            self._node.events.emit(Notice.warning(Code.KEY_IN_USE, "another node uses this node's key", hint=hint))

    def save_progress(self, state: Tensors) -> None:
        """Save the unfinished round. If it has diverged, keep the state of the last published round instead."""
        if are_finite(state):
            self._states.save(self._seq, state, keep=self._seq)

    def save_next_state(self, state: Tensors) -> None:
        """Save the state that belongs to the next update. The last one stays, in case the next is never published."""
        self._states.save(self._seq + 1, state, keep=self._seq)

    @property
    def _states(self) -> SavedStates:
        return SavedStates(self._folder, self.rollback_id)
