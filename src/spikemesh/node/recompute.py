"""All contributions folded anew, when somebody gives a reason to doubt the own sum.

A newcomer believes whom it meets, and memory can fail. So a node that hears of another sum for the same records does
not ask who is right: it folds what counts from nothing. Whoever took its sum over has a second reason, since a false
sum can come with a false record, which no other node takes; then two sums for one set of records are never seen, but
the same record is told again and again.

Deltas that are gone are fetched, `kept_bytes` of them at most, and only for a sum that was taken over: who has folded
everything itself cannot be made to work, beyond reading its own disk once a day.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from blake3 import blake3

from spikemesh.crdt import Contribution
from spikemesh.errors import BlobMissing, StoreCorrupt, TransportError
from spikemesh.node.admission import Admission
from spikemesh.node.clock import Clock
from spikemesh.node.events import Events, Recounted, Uncounted
from spikemesh.node.ledger import Ledger
from spikemesh.node.snapshot_server import SnapshotDesk

FIRST_PAUSE_S = 60.0
LONGEST_PAUSE_S = 86_400.0
"""Between two recounts: doubled while deltas are missing, and the longest after one that was complete."""

TOLD_AGAIN_S = 600.0
"""A record that somebody still lacks after so long is one that others do not take."""
TOLD_OFTEN = 16
"""And was told of so often: who slept with a closed lid tells of its last record after hours, and it is taken."""
MAX_TOLD = 1024


class Recount:
    """`contradicted` and `told` bring the reasons; `run` counts."""

    def __init__(
        self, ledger: Ledger, admission: Admission, snapshots: SnapshotDesk, events: Events, clock: Clock
    ) -> None:
        self._ledger, self._admission, self._snapshots = ledger, admission, snapshots
        self._events, self._clock = events, clock
        self._reason = asyncio.Event()
        self._told: dict[bytes, tuple[float, int]] = {}
        """Since when, and how often."""
        self._first = b""
        """The contribution that decides whether the others are worth fetching: nobody delivered or took it."""

    def contradicted(self) -> None:
        """Somebody holds another sum for the same records."""
        self._reason.set()

    def told(self, wires: Iterable[bytes]) -> None:
        """These records are told to a peer that lacks them."""
        if not self._ledger.is_taken_over:
            return
        now_s, visible = self._clock.monotonic_s(), self._ledger.replica.records.visible
        for tag in (blake3(wire).digest() for wire in wires):
            since_s, times = self._told.get(tag, (now_s, 0))
            self._told[tag] = since_s, times + 1
            if now_s - since_s >= TOLD_AGAIN_S and times >= TOLD_OFTEN and tag in visible:
                self._first = tag
                self._reason.set()
            if len(self._told) > MAX_TOLD:
                del self._told[next(iter(self._told))]

    async def run(self) -> None:
        next_s = FIRST_PAUSE_S
        while True:
            await self._reason.wait()
            try:
                await self._count()
                pause_s, next_s = LONGEST_PAUSE_S, FIRST_PAUSE_S
            except (BlobMissing, StoreCorrupt, TransportError) as error:
                self._events.tell(Uncounted(why=str(error)))
                pause_s, next_s = next_s, min(2 * next_s, LONGEST_PAUSE_S)
            self._reason.clear()
            await self._clock.sleep(pause_s)

    async def _count(self) -> None:
        """`BlobMissing` or `TransportError`, and nothing changed, if not all of it can be folded."""
        visible, has = self._ledger.replica.records.visible, self._ledger.store.blobs.has
        gone_bytes = sum(one.delta_bytes for one in visible.values() if not has(one.delta_hash))
        if gone_bytes and not self._ledger.is_taken_over:
            return
        if gone_bytes > self._ledger.kept_bytes:
            raise BlobMissing(
                f"its contributions are {gone_bytes / 1e9:.1f} GB more than are here, and this node keeps "
                f"{self._ledger.kept_bytes / 1e9:.1f} GB (--keep-gb)"
            )
        false = set[bytes]()
        for tag, one in self._worst_first(visible):
            self._first = tag
            if not await self._admission.bring(tag, one):
                false.add(tag)
        was_false = await self._admission.recount(false)
        if was_false:
            self._snapshots.forget()
        self._events.tell(Recounted(num_contributions=len(visible) - len(false), was_false=was_false))

    def _worst_first(self, visible: Mapping[bytes, Contribution]) -> list[tuple[bytes, Contribution]]:
        """What decides, after those that name the same blob: it may state a false length, and cannot be had by that."""
        first = visible.get(self._first)
        blob = None if first is None else first.delta_hash
        return sorted(
            visible.items(), key=lambda item: (item[1].delta_hash != blob, item[0] == self._first, item[1].seq)
        )
