"""Rebuild the accumulator (the sum of all deltas) from scratch when there is reason to doubt it.

An accumulator can be wrong because of a forged snapshot or faulty RAM. Two things trigger a recompute:

- A peer has the same records but a different accumulator. The node checks its own instead of holding a vote.
- The node started from a snapshot and keeps sending a record that peers never accept. A forged snapshot can include an
  invalid record. The record sets then never become equal, so the first trigger never fires.

Pruned deltas are downloaded again, up to `retention_bytes`, but only to check an unverified snapshot. For a node that
has accumulated every delta itself, an attacker can therefore cause at most one read of its disk per day.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from blake3 import blake3

from spikemesh.crdt import Contribution
from spikemesh.errors import BlobMissing, StoreCorrupt, TransportError
from spikemesh.node.admission import Admission
from spikemesh.node.clock import Clock
from spikemesh.node.events import EventBus, Recomputed, RecomputeFailed
from spikemesh.node.ledger import Ledger
from spikemesh.node.snapshot_server import SnapshotServer
from spikemesh.units import format_bytes

FIRST_PAUSE_S = 60.0
MAX_PAUSE_S = 86_400.0
"""Pause after a successful recompute. After a failure, the pause doubles from `FIRST_PAUSE_S` up to this."""

RESEND_SUSPICION_S = 600.0
"""A record that peers still lack after this long has probably been rejected by them."""
RESEND_SUSPICION_COUNT = 16
"""Sends before a record is suspect. Time alone is not enough, because a laptop may have been suspended."""
MAX_TRACKED_RECORDS = 1024


class Recomputer:
    """Recomputes the accumulator in `run` when `report_mismatch` or `report_sent` triggers it."""

    def __init__(
        self, ledger: Ledger, admission: Admission, snapshots: SnapshotServer, events: EventBus, clock: Clock
    ) -> None:
        self._ledger, self._admission, self._snapshots = ledger, admission, snapshots
        self._events, self._clock = events, clock
        self._triggered = asyncio.Event()
        self._sent: dict[bytes, tuple[float, int]] = {}
        """Maps record id to the time when it was first sent and the number of sends."""
        self._suspect_id = b""
        """The contribution most likely to fail, because peers refused it or its delta was unavailable."""

    def report_mismatch(self) -> None:
        """Trigger a recompute, because a peer has a different accumulator for the same records."""
        self._triggered.set()

    def report_sent(self, wires: Iterable[bytes]) -> None:
        """Count a send of these encoded records, and trigger a recompute if one is never accepted."""
        if not self._ledger.has_unverified_snapshot:
            return
        now_s, visible = self._clock.monotonic_s(), self._ledger.replica.records.visible
        for record_id in (blake3(wire).digest() for wire in wires):
            since_s, num_sends = self._sent.get(record_id, (now_s, 0))
            self._sent[record_id] = since_s, num_sends + 1
            if now_s - since_s >= RESEND_SUSPICION_S and num_sends >= RESEND_SUSPICION_COUNT and record_id in visible:
                self._suspect_id = record_id
                self._triggered.set()
            if len(self._sent) > MAX_TRACKED_RECORDS:
                del self._sent[next(iter(self._sent))]

    async def run(self) -> None:
        next_s = FIRST_PAUSE_S
        while True:
            await self._triggered.wait()
            try:
                await self._recompute()
                pause_s, next_s = MAX_PAUSE_S, FIRST_PAUSE_S
            except (BlobMissing, StoreCorrupt, TransportError) as error:
                self._events.emit(RecomputeFailed(reason=str(error)))
                pause_s, next_s = next_s, min(2 * next_s, MAX_PAUSE_S)
            self._triggered.clear()
            await self._clock.sleep(pause_s)

    async def _recompute(self) -> None:
        """Fetch any missing deltas and recompute. If one is unavailable, raise and keep the accumulator."""
        visible, has_blob = self._ledger.replica.records.visible, self._ledger.store.blobs.has
        missing_bytes = sum(
            contribution.delta_bytes for contribution in visible.values() if not has_blob(contribution.delta_hash)
        )
        if missing_bytes and not self._ledger.has_unverified_snapshot:
            return
        if missing_bytes > self._ledger.retention_bytes:
            raise BlobMissing(
                f"recomputing needs {format_bytes(missing_bytes)} of additional deltas, but this node keeps at most "
                f"{format_bytes(self._ledger.retention_bytes)} (--keep-gb)"
            )
        invalid_ids = set[bytes]()
        for record_id, contribution in self._order_suspect_first(visible):
            self._suspect_id = record_id
            if not await self._admission.ensure_delta(record_id, contribution):
                invalid_ids.add(record_id)
        was_corrected = await self._admission.recompute(invalid_ids)
        if was_corrected:
            self._snapshots.clear()
        self._events.emit(Recomputed(num_contributions=len(visible) - len(invalid_ids), was_corrected=was_corrected))

    def _order_suspect_first(self, visible: Mapping[bytes, Contribution]) -> list[tuple[bytes, Contribution]]:
        """Sort the contributions so that the suspect is fetched early, and a hopeless attempt fails quickly.

        Other contributions with the same blob go before it, because the suspect may state a wrong length, which would
        make the download fail.
        """
        suspect = visible.get(self._suspect_id)
        suspect_hash = None if suspect is None else suspect.delta_hash
        return sorted(
            visible.items(),
            key=lambda item: (item[1].delta_hash != suspect_hash, item[0] == self._suspect_id, item[1].seq),
        )
