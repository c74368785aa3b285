"""An author's rounds in a run: which one it is in, what is new since it looked, and how its work gets out.

Training runs in a worker thread; what peers send meanwhile is taken in between two steps. The author's own state is on
the disk before its contribution is, so a restart after a crash goes on where the last published round ended, and one
after an orderly stop in the middle of the round.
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

from spikemesh.codec import Tensors, bounded_past, read_tensor_file, tensor_parts
from spikemesh.crdt import Contribution, RecordSet, Replica
from spikemesh.errors import SumFull
from spikemesh.files import write_file_atomic
from spikemesh.files.atomic import make_folder
from spikemesh.files.os_errors import os_errors
from spikemesh.node.clock import Offload, to_its_end
from spikemesh.node.events import Trouble
from spikemesh.node.node import Node
from spikemesh.node.signer import Signer

ASK_S = 30.0
"""So long the first contribution waits for what peers hold under this node's key."""

PAUSE_LOOK_S = 1.0
"""Between two looks whether a pause is over."""

Theta = npt.NDArray[np.float32]
Counts = Mapping[bytes, int]
"""By author, how many contributions count."""


class Update(Protocol):
    """What a round gives: an encoded delta, its weight in 1/4096ths, and what to tell people."""

    @property
    def delta(self) -> bytes: ...
    @property
    def weight(self) -> int: ...
    @property
    def num_tokens(self) -> int: ...


class OuterOptimizer(Protocol):
    """Whose weights are trained. It knows nothing of records or networks, and is used by one thread at a time."""

    def rebase(self, theta: Theta) -> None:
        """Take newer merged weights: what others added is added to the live weights and to the base."""
        ...

    def compute_update(self, num_authors: int, staleness: float, is_alone: bool) -> Update:
        """End the round: what to publish in this `crowd`. The live weights go back to the base."""
        ...

    def state(self) -> Tensors:
        """What `load_state` needs to go on. Written before anything else is asked of the author."""
        ...

    def load_state(self, state: Mapping[str, npt.NDArray[Any]], /) -> None: ...


class Stopped(BaseException):
    """Raised between two steps to leave the worker thread. Who catches every `Exception` does not catch it."""


def never() -> str:
    """Why training pauses, where it never does."""
    return ""


class Rounds:
    """`author` takes part from where it left, or from where the run is, until it has ended `num_rounds`.

    `why_paused` says why training is to pause now, for people, and nothing while it is not.
    """

    def __init__(
        self,
        *,
        node: Node,
        signer: Signer,
        author: OuterOptimizer,
        num_rounds: int,
        folder: Path,
        why_paused: Callable[[], str] = never,
    ) -> None:
        self._node, self._signer, self._author, self.num_rounds = node, signer, author, num_rounds
        self._folder = folder / "author"
        self.why_paused = why_paused
        self.paused = ""
        """Why training pauses; empty while it goes on."""
        self._joined_at = 0
        self._absorbed: Callable[[], Replica | None] = lambda: None
        """Its sum is as large as all weights, and not to be kept for this."""
        self.records = RecordSet()
        """What the merged weights last absorbed stand for."""
        self._stopping = self._has_asked = False
        self._starts = (self._counts, self._counts)
        """Of the last round and of this one."""

    @property
    def num_ended(self) -> int:
        """Counted on from where the run was when this volunteer joined."""
        own = self._node.ledger.replica.records.newest(self._node.id)
        return min(self._joined_at if own is None else own.round, self.num_rounds)

    @property
    def are_over(self) -> bool:
        """Whether there is nothing to train: all rounds are ended, or somebody else signs with this node's key."""
        return self._signer.strange is not None or self.num_ended >= self.num_rounds

    @property
    def outcome(self) -> str:
        """How training ended: "done", or "stopped" because of another copy of this node."""
        return "done" if self._signer.strange is None else "stopped"

    @property
    def progress(self) -> float:
        """Of the run, 0..1."""
        return self.num_ended / self.num_rounds

    def begin(self) -> None:
        """Go on after the last contribution that this node knows of itself. Without its state, start from the merge."""
        with os_errors("making", self._folder):
            make_folder(self._folder)
        path = self._state_path(self._last)
        if path.exists():
            self._author.load_state(read_tensor_file(path.read_bytes()))
        with contextlib.suppress(Stopped):
            self.rebase()
        present = {peer.address.id for peer in self._node.peers.answering()}
        self._joined_at = run_round(self._node.ledger.replica.records, present)
        self._starts = (self._counts, self._counts)

    async def go_on(self) -> bool:
        """Whether there is anything left to train. While training pauses, the answer waits.

        Cancelled, the round's steps so far are kept.
        """
        try:
            while not (self._stopping or self.are_over) and (why := self.why_paused()):
                self.paused = why
                await self._node.clock.sleep(PAUSE_LOOK_S)
        except asyncio.CancelledError:
            self._save_state(self._last)
            raise
        self.paused = ""
        return not self.are_over

    def poll(self) -> Theta | None:
        """`newest`, and `Stopped` when training is to pause: the round goes on after `go_on`."""
        if self.why_paused():
            raise Stopped
        return self.newest()

    def newest(self) -> Theta | None:
        """The merged weights, if there are newer ones than at the last call. For between two steps: it may raise
        `Stopped`, which is to be let through."""
        if self._stopping or self._signer.strange is not None:
            raise Stopped
        replica = self._node.ledger.replica
        if replica is self._absorbed():
            return None
        self._absorbed, self.records = ref(replica), replica.records
        return self._node.ledger.materialize(replica)

    def rebase(self) -> None:
        if (theta := self.newest()) is not None:
            self._author.rebase(theta)

    async def train(self, offload: Offload, work: Callable[..., None], *args: Any) -> None:
        """`work` in its thread. Cancelled, it ends at the next `newest`, and the round's steps so far are kept.

        It also ends there once somebody else signs with this node's key.
        """
        task = asyncio.ensure_future(offload(work, *args))
        try:
            with contextlib.suppress(Stopped):
                await asyncio.shield(task)
        except asyncio.CancelledError:
            self._stopping = True
            with contextlib.suppress(Stopped):
                await task
            self._save_state(self._last)
            raise

    async def publish(self) -> bool:
        """End the round. False, after saying so, where the run is full and no contribution counts any more, or where
        somebody else signs with this node's key.

        Cancelled, it ends first: the round's work is in no other place.
        """
        return await to_its_end(asyncio.ensure_future(self._publish()))

    async def _publish(self) -> bool:
        if not await self._may_sign():
            return False
        company = crowd(self._starts, self._counts, self._node.id, self._node.peers.num_alive())
        update = await self._node.offload(self._author.compute_update, *company)
        records = self._node.ledger.replica.records
        contribution = Contribution(
            run_id=self._node.ledger.run_id,
            author=self._node.id,
            seq=max(self._node.ledger.next_seq(self._node.id), self._signer.last + 1),
            past=bounded_past(records.context, self._node.id),
            round=self.num_ended + 1,
            weight=update.weight,
            delta_hash=blake3(update.delta).digest(),
            delta_bytes=len(update.delta),
            num_tokens=update.num_tokens,
        )
        await self._node.offload(self._save_state, contribution.seq)
        await self._node.admission.keep({contribution.delta_hash: update.delta})
        record = await self._node.offload(self._signer.sign, contribution)
        if record is None:
            return False
        try:
            await self._node.publish(record, {contribution.delta_hash: update.delta})
        except SumFull as error:
            self._node.events.tell(Trouble(doing="the run is full", why=str(error)))
            return False
        self._starts = (self._starts[1], self._counts)
        return True

    async def _may_sign(self) -> bool:
        """Whether nobody else is known to sign with this node's key. Before the first signature peers are asked."""
        if self._signer.strange is None and not self._has_asked:
            await self._node.gossip.hear_of_own(ASK_S)
            self._has_asked = True
        return self._signer.strange is None

    @property
    def _counts(self) -> Counts:
        return self._node.ledger.replica.records.num_visible

    @property
    def _last(self) -> int:
        """The number of the last own record, 0 before the first."""
        return self._node.ledger.replica.records.last(self._node.id)

    def _save_state(self, seq: int) -> None:
        """The author as it is after publishing `seq`. The last one is kept: `seq` may not get to be published."""
        write_file_atomic(self._state_path(seq), tensor_parts(self._author.state()))
        needed = self._state_path(seq), self._state_path(self._last)
        with os_errors("tidying", self._folder):
            for path in self._folder.glob("*.safetensors"):
                if path not in needed:
                    path.unlink(missing_ok=True)

    def _state_path(self, seq: int) -> Path:
        return self._folder / f"{seq}.safetensors"


def run_round(records: RecordSet, present: Collection[bytes]) -> int:
    """How many rounds a run has behind it, for whoever joins: what the middle one of its authors says.

    Of those who are present, if any of them have two contributions that count; else of all that have.
    """
    ended = {author: records.newest(author) for author, number in records.num_visible.items() if number > 1}
    rounds = {author: newest.round for author, newest in ended.items() if newest is not None}
    return median_low([rounds[a] for a in rounds.keys() & present] or [*rounds.values()] or [0])


def crowd(starts: Sequence[Counts], now: Counts, me: bytes, num_alive: int) -> tuple[int, float, bool]:
    """(N, staleness, alone) at the end of a round, from what counted at the start of the last round and of this one.

    N counts me and everybody who published since the start of the last round, or, when nobody has yet, whoever
    answers; then I am alone for all I know. Staleness is how many whole rounds the others made during mine, beyond
    one: those who keep pace see one and a bit as often as one and a bit less, and are not late.
    """
    recent = [author for author in now if author != me and now[author] > starts[0].get(author, 0)]
    moved = [now[author] - starts[1].get(author, 0) for author in recent]
    whole_rounds = sum(moved) // len(moved) if moved else 0
    return 1 + (len(recent) or num_alive), max(0.0, whole_rounds - 1.0), not recent
