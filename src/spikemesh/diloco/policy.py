"""The policy of rounds: when a round ends, what its update holds, and where that update goes.

`RoundPolicy` is the interface, and `MemberRounds` is the policy of members. `LoneRounds` varies it for a worker
without others, and `spikemesh.public` has the only further one.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec.structs import replace

from spikemesh.errors import BlobMissing, DuplicateKey, StoreCorrupt
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import Tensors, sign_record
from spikemesh.swarm.crdt import Record, RecordSet, Timeline, Update
from spikemesh.swarm.crdt.timelines import continue_timeline
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import Blob

if TYPE_CHECKING:
    from spikemesh.diloco.learner import Learner, RoundSnapshot
    from spikemesh.diloco.outer.optimizer import State
    from spikemesh.diloco.outer.result import RoundResult

COPY_CHECK_UPDATES = 1024
"""After each round, a member looks among this many newest updates for one by a copy of itself."""

SaveState = Callable[[Tensors | None], None]
"""Durably saves the state from which training continues after the next update. With None, it starts afresh there."""


class Wait(NamedTuple):
    """Why a policy lets the loop take no step, although the round is not over.

    Attributes:
        reason: What the user is told. None if there is no problem, and the loop only waits for the end of the round.
        poll_s: When to ask the policy again.
        discards_changes: Whether the loop continues from the merged weights afterward, without its local changes.
    """

    reason: Notice | None
    poll_s: float
    discards_changes: bool = False


class RoundPolicy(Protocol):
    """Decides about a worker's rounds. The methods with a body are optional.

    A policy publishes one update per round, in fragments that are due one after the other. A member's only fragment
    is the whole model.

    `publish` and `set_training` are called in the node's event loop, `compute_update` in a job, and the methods that
    begin with `note` in the loop's thread. Any of these threads may ask the questions, which must change nothing.
    """

    num_fragments: int
    expects_other_updates: bool = True
    """Whether the merged weights can change in the middle of a round."""

    # --- Questions

    def applies(self) -> bool:
        """Return whether this policy suits the node's current role."""

    def count_steps_left(self, learner: Learner) -> float:
        """Return the steps until a fragment is due: 0 if one is, and infinity if that is not known."""

    def is_publishing_overdue(self, learner: Learner) -> bool:
        """Return whether the loop has trained as much as it may while the previous round is still being published."""

    def count_batches_per_step(self) -> int:
        """Return how many of the run's batches the next step should combine."""
        return 1

    def find_wait(self, learner: Learner) -> Wait | None:
        """Return why the loop may take no step, or None if it may."""
        return None

    def find_reason_to_discard(self, old: RecordSet, new: RecordSet) -> str | None:
        """Return why local changes must not move from the weights of `old` to those of `new`, or None if they may."""
        return None

    def get_last_update(self) -> Update | None:
        """Return the last update that this policy has signed, if that may be missing from the run's records."""
        return None

    def continues_update(self, fragment: int) -> bool:
        """Return whether this fragment belongs to the last update, and so has the same sequence number."""
        return False

    def get_scored_weights(self, learner: Learner) -> Vector:
        """Return the weights [A] whose held-out loss the worker reports."""

    # --- The update

    def compute_update(
        self, learner: Learner, snapshot: RoundSnapshot, records: RecordSet, save_state: SaveState
    ) -> RoundResult:
        """Move the changes that are due out of the live weights. `records` are those of the merged weights.

        Raises:
            UpdateWithheld: If the changes are not finite or far out of scale.
        """

    async def publish(self, update: Update, delta: Blob) -> None:
        """Sign an update, store it durably, and send it on its way without waiting for other nodes."""

    def state(self) -> Tensors:
        """Return what the policy needs to continue in the middle of a round. It is saved only when training stops."""
        return {}

    def load_state(self, state: State) -> None:
        """Restore `state()`, if `state` has that."""
        return None

    # --- What the loop does

    def set_training(self, is_training: bool) -> None:
        """Note whether the loop trains under this policy, or is paused or finished."""
        return None

    def note_step(self, duration_s: float, num_tokens: int) -> None:
        return None

    def note_due(self, learner: Learner) -> bool:
        """Note that `compute_update` follows, and then `publish` unless the update is withheld.

        Returns:
            Whether the round ends with this. Otherwise a further fragment follows.
        """
        return True

    def note_discard(self) -> None:
        """In a job, note that the local changes are discarded."""
        return None

    def note_weights(self, learner: Learner, records: RecordSet) -> None:
        """Note that the next step trains on the merged weights of `records`."""
        return None


class MemberRounds(RoundPolicy):
    """Ends a round after a number of steps, and publishes its largest changes to all nodes."""

    num_fragments = 1

    def __init__(self, node: Node) -> None:
        self._node = node
        self._start_time_s = int(node.clock.time_s())
        self._published: dict[bytes, int] = {}  # The sequence numbers of the newest records of this process, by id.
        self._timeline: Timeline | None = None

    def applies(self) -> bool:
        return True  # A node that may not publish is blocked by `RoundManager`.

    def count_steps_left(self, learner: Learner) -> float:
        if learner.is_round_over:
            return 0
        return max(1, learner.round_length.num_steps - learner.round_steps)

    def is_publishing_overdue(self, learner: Learner) -> bool:
        return learner.round_steps >= learner.round_length.max_lag_steps

    def get_scored_weights(self, learner: Learner) -> Vector:
        return learner.outer.merged

    def compute_update(
        self, learner: Learner, snapshot: RoundSnapshot, records: RecordSet, save_state: SaveState
    ) -> RoundResult:
        # The state is saved first, so that a crash never leaves a published update without its state.
        return learner.compute_update_and_save(snapshot, partial(learner.compress_largest, records=records), save_state)

    async def publish(self, update: Update, delta: Blob) -> None:
        """Publish an update. Raise `DuplicateKey` if a copy of this node publishes with the same key."""
        node = self._node
        max_tokens = node.ledger.roster.max_round_tokens
        if max_tokens is not None:  # A round that began under another policy may be longer than nodes accept.
            update = replace(update, num_tokens=min(update.num_tokens, max_tokens))
        update = continue_timeline(update, node.ledger.records.get_tip(node.id), self._timeline)
        record = sign_record(update, node.context.identity.private_key)
        if await node.publish(record, delta):
            self._timeline = update.timeline
            self._published[record.id] = update.seq
            if len(self._published) > COPY_CHECK_UPDATES:
                del self._published[next(iter(self._published))]
        await node.offload(self._check_for_copy)

    def _check_for_copy(self) -> None:
        """Raise `DuplicateKey` if another process has published with this key since this process began to.

        The two would keep superseding each other's updates, and peers could reach only one of them. An update that was
        signed before this process started is no sign of a copy: the folder may be a restored backup.
        """
        first_seq = min(self._published.values(), default=math.inf)

        def is_from_copy(record: Record) -> bool:
            body = record.body
            is_own_key = body.worker == self._node.id
            is_new = body.seq >= first_seq and body.time_s > self._start_time_s
            return is_own_key and is_new and record.id not in self._published

        newest = list[Record]()
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            newest.extend(self._node.ledger.records.iter_newest(COPY_CHECK_UPDATES))
        if any(map(is_from_copy, newest)):
            if self._node.can_replace_key:
                raise DuplicateKey(f"another node also publishes updates with the key {self._node.id.hex()[:10]}")
            hint = (
                "Stop one of the two, or get a new ticket and replace the key with "
                "`spikemesh config FOLDER --new-identity`."
            )
            self._node.events.emit(Notice.warning(Code.KEY_IN_USE, "another node uses this node's key", hint=hint))


class LoneRounds(MemberRounds):
    """The rounds of a member that is offline."""

    # A seal looks like new weights, and a rebase would round the live ones at a step that depends on timing.
    expects_other_updates = False
