"""Rebuild the accumulator from scratch when there is reason to doubt it.

The *accumulator* is the exact sum of all weight updates (*deltas*). Each delta is published by a *contribution*, which
is a kind of signed *record*. An accumulator can be wrong because of faulty RAM. It can also be wrong if the node copied
it from a malicious peer as part of a *snapshot*, instead of adding up the deltas itself.

Two things trigger a recompute:

- A peer has the same records but a different accumulator. Either side could be wrong, so this node checks its own.
- This node started from a snapshot, and keeps sending a record that its peers never accept. This suggests that the
  snapshot was forged and included an invalid record. The first trigger misses this case, because honest peers reject
  that record and so never have the same records as this node.

A recompute repairs a forged snapshot only if one of these triggers fires and every delta is still available. A forgery
that all peers have adopted goes unnoticed.

Nodes delete old deltas to save space, so a recompute may have to download them. It does so only if the accumulator came
from a snapshot, and only if the missing deltas fit in the space for deltas (`Ledger.retention_bytes`). A node that
added up its accumulator itself skips the recompute if a delta is missing. An attacker who reports false mismatches thus
cannot make such a node download anything. At worst, the node rereads its stored deltas once per day.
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
"""Pause after a successful recompute.

After a failed recompute, the pause starts at `FIRST_PAUSE_S` and doubles with each failure, up to this value.
"""

RESEND_SUSPICION_S = 600.0
"""If peers still lack a record this long after it was first sent, they have probably rejected it."""
RESEND_SUSPICION_COUNT = 16
"""A record must also have been sent at least this many times before it triggers a recompute.

Elapsed time alone would give false alarms, because this machine may have been asleep for most of that time.
"""
MAX_TRACKED_RECORDS = 1024


class Recomputer:
    """Recomputes the accumulator in the background. `report_mismatch` and `report_sent` can trigger it."""

    def __init__(
        self, ledger: Ledger, admission: Admission, snapshots: SnapshotServer, events: EventBus, clock: Clock
    ) -> None:
        self._ledger, self._admission, self._snapshots = ledger, admission, snapshots
        self._events, self._clock = events, clock
        self._triggered = asyncio.Event()
        self._sent: dict[bytes, tuple[float, int]] = {}
        """Maps each record's id to the time when the record was first sent and the number of times it was sent."""
        self._suspect_id = b""
        """Id of the contribution that is most likely forged: peers refused it, or the last recompute failed on it."""

    def report_mismatch(self) -> None:
        """Trigger a recompute, because a peer has a different accumulator for the same records."""
        self._triggered.set()

    def report_sent(self, wires: Iterable[bytes]) -> None:
        """Note that these encoded records were sent to a peer. Trigger a recompute if one keeps being resent."""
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
        retry_pause_s = FIRST_PAUSE_S
        while True:
            await self._triggered.wait()
            try:
                await self._recompute()
                pause_s, retry_pause_s = MAX_PAUSE_S, FIRST_PAUSE_S
            except (BlobMissing, StoreCorrupt, TransportError) as error:
                self._events.emit(RecomputeFailed(reason=str(error)))
                pause_s, retry_pause_s = retry_pause_s, min(2 * retry_pause_s, MAX_PAUSE_S)
            self._triggered.clear()
            await self._clock.sleep(pause_s)

    async def _recompute(self) -> None:
        """Download any missing deltas and recompute. If a delta is unavailable, raise without changing anything."""
        visible, has_blob = self._ledger.replica.records.visible, self._ledger.store.blobs.has
        missing_bytes = sum(body.delta_bytes for body in visible.values() if not has_blob(body.delta_hash))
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
        """Sort the contributions so that the delta of the *suspect* (`_suspect_id`) is fetched first.

        If that delta is unavailable, the recompute then fails before it has downloaded all the others.

        Any other contribution with the suspect's delta hash goes even earlier. The suspect may be a forgery that gives
        the wrong size for a real delta, and downloading that delta requires the correct size from the real record.
        """
        suspect = visible.get(self._suspect_id)
        suspect_hash = None if suspect is None else suspect.delta_hash
        return sorted(
            visible.items(),
            key=lambda item: (item[1].delta_hash != suspect_hash, item[0] == self._suspect_id, item[1].seq),
        )
