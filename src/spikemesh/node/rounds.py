"""Manage a node's training rounds: count them, give the optimizer the latest merged weights, and publish its updates.

A *round* is a number of local training steps. After a round, the node publishes a *contribution*, which is a signed
*record* that refers to the encoded weight update (the *delta*). The *author* of a record is the node that signed it,
and each author gives its records consecutive sequence numbers.

The *merged weights* are the initial weights plus the deltas of all *visible* contributions. A contribution is visible
unless a later record withdraws it, or its author has given the contribution's sequence number to a second record too.

Training runs in a worker thread, and picks up new merged weights between steps. `theta` is the flat float32 vector of
trainable parameters.

The optimizer state is saved before each contribution is published. After a crash, training therefore resumes from the
last published round. A clean shutdown also saves the state, so training then resumes in the middle of the round.

A key must be used by only one node, because two nodes would repeat each other's sequence numbers. If this node receives
a record that another node signed with this node's key, the key is *in use elsewhere*, and this node stops training.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from statistics import median_low
from typing import Any, Protocol
from weakref import ref

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.codec import Tensors, iter_tensor_file_parts, truncate_context, view_weights
from spikemesh.crdt import Contribution, RecordSet, Replica
from spikemesh.errors import AccumulatorFull
from spikemesh.files import write_file_atomic
from spikemesh.files.atomic import make_folder
from spikemesh.files.os_errors import os_errors
from spikemesh.node.clock import Offload, await_uninterrupted
from spikemesh.node.events import ImportantFailure
from spikemesh.node.node import Node
from spikemesh.node.signer import Signer

OWN_RECORDS_TIMEOUT_S = 30.0
"""Timeout for the check that this node's key is not in use elsewhere.

Before its first contribution after startup, the node asks its peers for all records that are signed with this key.
"""

PAUSE_POLL_S = 1.0
"""Time between two checks of whether paused training may resume."""

Theta = npt.NDArray[np.float32]
ContributionCounts = Mapping[bytes, int]
"""Number of visible contributions per author."""


class Update(Protocol):
    """The result of a round.

    Attributes:
        delta: The encoded weight update.
        weight: The factor by which every node multiplies the delta, in fixed point. 4096 means 1.0.
        num_tokens: The number of tokens that the round trained on.
    """

    @property
    def delta(self) -> bytes: ...
    @property
    def weight(self) -> int: ...
    @property
    def num_tokens(self) -> int: ...


class OuterOptimizer(Protocol):
    """Holds the weights being trained and computes updates from them. It knows nothing about records or networking.

    It has two copies of the weights. Training changes the *live* weights. The *base* weights are the merged weights
    that it last received. Only one thread uses the optimizer at a time.
    """

    def rebase(self, theta: Theta) -> None:
        """Make `theta` the new base, and add `theta - old base` to the live weights to preserve local progress."""

    def compute_update(self, num_authors: int, staleness: float, is_alone: bool) -> Update:
        """Return the update to publish, and reset the live weights to the base.

        `estimate_participation` computes the arguments and explains them.
        """

    def state(self) -> Tensors:
        """Return the tensors that `load_state` needs. They need not be copies: the caller saves them immediately."""

    def load_state(self, state: Mapping[str, npt.NDArray[Any]], /) -> None:
        """Restore the result of `state`. The arrays are read-only views of one buffer, so copy them."""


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
        signer: Signer,
        optimizer: OuterOptimizer,
        num_rounds: int,
        folder: Path,
        get_pause_reason: Callable[[], str] = never_pause,
    ) -> None:
        self._node, self._signer, self._optimizer, self.num_rounds = node, signer, optimizer, num_rounds
        self._folder = folder / "optimizer"
        self.get_pause_reason = get_pause_reason
        self.pause_reason = ""
        """Why training is paused, or "" if it is not."""
        self._rounds_before_join = 0
        self._last_replica: Callable[[], Replica | None] = lambda: None
        """The node's state when `get_new_weights` last read it. The reference is weak, so old states are freed."""
        self.records = RecordSet()
        """The records whose deltas make up the weights that `get_new_weights` last returned."""
        self._stopping = self._has_checked_key = False
        self._round_start_counts = (self._counts, self._counts)
        """Contribution counts at the start of the previous round and of the current round."""

    @property
    def num_completed(self) -> int:
        """Number of completed rounds, including those that the run had completed when this node joined."""
        own = self._node.ledger.replica.records.find_latest_contribution(self._node.id)
        return min(self._rounds_before_join if own is None else own.round, self.num_rounds)

    @property
    def is_finished(self) -> bool:
        """Whether training is over, because all rounds are complete or this node's key is in use elsewhere."""
        return self._signer.foreign_seq is not None or self.num_completed >= self.num_rounds

    @property
    def outcome(self) -> str:
        """How training ended: "done", or "stopped" if this node's key is in use elsewhere."""
        return "done" if self._signer.foreign_seq is None else "stopped"

    @property
    def progress(self) -> float:
        """Completed fraction of the run, from 0 to 1."""
        return self.num_completed / self.num_rounds

    def start(self) -> None:
        """Restore the optimizer state from the previous session, if any, and give the optimizer the merged weights."""
        with os_errors("creating", self._folder):
            make_folder(self._folder)
        path = self._state_path(self._last_seq)
        if path.exists():
            self._optimizer.load_state(view_weights(path.read_bytes()))
        with contextlib.suppress(TrainingInterrupted):
            self.rebase()
        reachable_ids = {peer.address.id for peer in self._node.peers.reachable()}
        self._rounds_before_join = estimate_completed_rounds(self._node.ledger.replica.records, reachable_ids)
        self._round_start_counts = (self._counts, self._counts)

    async def wait_until_ready(self) -> bool:
        """Wait while training is paused, then return whether any rounds remain.

        If canceled, save the progress of the current round.
        """
        try:
            while not (self._stopping or self.is_finished) and (reason := self.get_pause_reason()):
                self.pause_reason = reason
                await self._node.clock.sleep(PAUSE_POLL_S)
        except asyncio.CancelledError:
            self._save_state(self._last_seq)
            raise
        self.pause_reason = ""
        return not self.is_finished

    def poll(self) -> Theta | None:
        """Return `get_new_weights()`, or raise `TrainingInterrupted` if training should pause."""
        if self.get_pause_reason():
            raise TrainingInterrupted
        return self.get_new_weights()

    def get_new_weights(self) -> Theta | None:
        """Return the merged weights if they changed since the last call, or else None. Call this between steps.

        Raises:
            TrainingInterrupted: Training must stop. The caller must let this exception propagate.
        """
        if self._stopping or self._signer.foreign_seq is not None:
            raise TrainingInterrupted
        replica = self._node.ledger.replica
        if replica is self._last_replica():
            return None
        self._last_replica, self.records = ref(replica), replica.records
        return self._node.ledger.materialize(replica)

    def rebase(self) -> None:
        """Pass the merged weights to the optimizer if they have changed."""
        if (theta := self.get_new_weights()) is not None:
            self._optimizer.rebase(theta)

    async def train(self, offload: Offload, work: Callable[..., None], *args: Any) -> None:
        """Run `work(*args)` through `offload` until it returns or raises `TrainingInterrupted`.

        If canceled, stop `work` at its next call of `get_new_weights`, and save the progress of the current round.
        """
        task = asyncio.ensure_future(offload(work, *args))
        try:
            with contextlib.suppress(TrainingInterrupted):
                await asyncio.shield(task)
        except asyncio.CancelledError:
            self._stopping = True
            with contextlib.suppress(TrainingInterrupted):
                await task
            self._save_state(self._last_seq)
            raise

    async def publish(self) -> bool:
        """End the round: compute the update, then sign and publish it.

        Publishing completes even if the caller is canceled. Computing the update discards the round's changes to the
        live weights, so the round's work would be lost if the update were not published.

        Returns:
            True if the update was published. False if this node's key is in use elsewhere, or if the model already has
            the maximum number of contributions (about a million). In both of these cases, an event gives the reason.
        """
        return await await_uninterrupted(asyncio.ensure_future(self._publish()))

    async def _publish(self) -> bool:
        if not await self._may_sign():
            return False
        participation = estimate_participation(
            self._round_start_counts, self._counts, self._node.id, self._node.peers.num_reachable()
        )
        update = await self._node.offload(self._optimizer.compute_update, *participation)
        records = self._node.ledger.replica.records
        contribution = Contribution(
            run_id=self._node.ledger.run_id,
            author=self._node.id,
            seq=max(self._node.ledger.next_seq(self._node.id), self._signer.last_seq + 1),
            past=truncate_context(records.context, self._node.id),
            round=self.num_completed + 1,
            weight=update.weight,
            delta_hash=blake3(update.delta).digest(),
            delta_bytes=len(update.delta),
            num_tokens=update.num_tokens,
        )
        await self._node.offload(self._save_state, contribution.seq)
        await self._node.admission.store_deltas({contribution.delta_hash: update.delta})
        record = await self._node.offload(self._signer.sign, contribution)
        if record is None:
            return False
        try:
            await self._node.publish(record, {contribution.delta_hash: update.delta})
        except AccumulatorFull as error:
            self._node.events.emit(ImportantFailure(summary="the run is full", reason=str(error)))
            return False
        self._round_start_counts = (self._round_start_counts[1], self._counts)
        await self._node.offload(self._delete_stale_states)
        return True

    async def _may_sign(self) -> bool:
        """Return False if this node's key is known to be in use elsewhere. The first call asks peers to find out."""
        if self._signer.foreign_seq is None and not self._has_checked_key:
            await self._node.gossip.fetch_own_records(OWN_RECORDS_TIMEOUT_S)
            self._has_checked_key = True
        return self._signer.foreign_seq is None

    @property
    def _counts(self) -> ContributionCounts:
        return self._node.ledger.replica.records.num_visible

    @property
    def _last_seq(self) -> int:
        """The sequence number of this node's last record, or 0 if it has none."""
        return self._node.ledger.replica.records.last_seq(self._node.id)

    def _save_state(self, seq: int) -> None:
        """Save the optimizer state under the sequence number `seq`.

        The state of the last published record stays on disk, because a restart needs it if `seq` is never published.
        Any other state is deleted first, so that the folder never holds more than two.
        """
        self._delete_stale_states()
        write_file_atomic(self._state_path(seq), iter_tensor_file_parts(self._optimizer.state()))

    def _delete_stale_states(self) -> None:
        """Delete all saved states except that of the last published record, which is the one that a restart loads."""
        with os_errors("cleaning up", self._folder):
            for path in set(self._folder.glob("*.safetensors")) - {self._state_path(self._last_seq)}:
                path.unlink(missing_ok=True)

    def _state_path(self, seq: int) -> Path:
        return self._folder / f"{seq}.safetensors"


def estimate_completed_rounds(records: RecordSet, reachable_ids: Collection[bytes]) -> int:
    """Estimate how many rounds the run has completed, as the median of the authors' latest round numbers.

    Authors with only one visible contribution are ignored. If any of the remaining authors are reachable peers (their
    ids are in `reachable_ids`), only these peers count.
    """
    latest = (records.find_latest_contribution(author) for author, count in records.num_visible.items() if count > 1)
    rounds = {contribution.author: contribution.round for contribution in latest if contribution is not None}
    return median_low([rounds[a] for a in rounds.keys() & reachable_ids] or [*rounds.values()] or [0])


def estimate_participation(
    start_counts: Sequence[ContributionCounts], current_counts: ContributionCounts, own_id: bytes, num_reachable: int
) -> tuple[int, float, bool]:
    """Estimate how many authors are training, and how far they got ahead while this node trained one round.

    The optimizer uses the result to scale down its update when there are many authors, or when they got far ahead.
    Another author is *active* if it has published since this node's previous round started.

    Args:
        start_counts: Contribution counts at the start of this node's previous round and of its current round.
        current_counts: Contribution counts now, at the end of the current round.
        own_id: This node's author id.
        num_reachable: Number of reachable peers.

    Returns:
        A tuple `(num_authors, staleness, is_alone)`.

        `num_authors` is the number of active authors, plus one for this node. If no other author is active, it is the
        number of reachable peers plus one, because those peers may be about to publish their first updates.

        `staleness` is the number of extra rounds that the average active author finished during this node's round. It
        is 0 if they published at most one contribution each, and 2 if they published three each. The average is rounded
        down, so that timing jitter does not count as staleness.

        `is_alone` is True if no other author is active.
    """
    active = [
        author
        for author in current_counts
        if author != own_id and current_counts[author] > start_counts[0].get(author, 0)
    ]
    num_published = [current_counts[author] - start_counts[1].get(author, 0) for author in active]
    whole_rounds = sum(num_published) // len(num_published) if num_published else 0
    return 1 + (len(active) or num_reachable), max(0.0, whole_rounds - 1.0), not active
