"""Notice damaged blobs, and replace them.

Whoever reads a damaged blob moves it out of the store, and a slow *scrub* reads those that nobody else does. A damaged
blob is therefore noticed in the same way as a deleted one: the ledger needs it, and the store does not list it. It is
then rebuilt from what this node has, or else downloaded by its hash. See docs/design/store.md.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Iterable

from spikemesh.advice import Remedy, Task
from spikemesh.errors import StoreCorrupt, TransportError
from spikemesh.swarm.node.admission import Source
from spikemesh.swarm.node.backends.base import NodeContext
from spikemesh.swarm.node.events import FileDamaged
from spikemesh.swarm.node.ledger import Ledger
from spikemesh.swarm.node.peers import PeerTable
from spikemesh.swarm.store import get_blob_path

PERIOD_S = 60.0
DAMAGED_PERIOD_S = 5.0
"""The time between two checks while the node has no model."""

SCRUB_BYTES = 64 << 20
"""Each check reads this much, or one larger blob."""

SCRUB_PERIOD_S = 24 * 3600.0
"""Shortest time between two reads of the same blob by the scrub."""

MAX_PEERS_ASKED = 4
MAX_NAMED_FILES = 16


class Repair:
    """Checks the node's blobs periodically."""

    def __init__(self, context: NodeContext, peers: PeerTable) -> None:
        self._context = context
        self._ledger = context.ledger
        self._peers = peers
        self._unscrubbed = list[bytes]()
        self._next_scrub_s = -math.inf
        self._lost: Collection[bytes] = ()
        self._report(self._ledger.lost_at_start)

    @property
    def lost_files(self) -> tuple[str, ...]:
        """The paths of the first few blobs that are still lost."""
        return name_lost_blobs(self._ledger, self._lost)

    async def run(self) -> None:
        context = self._context
        await context.has_started.wait()
        if not self._ledger.lost_at_start:
            await context.clock.sleep(PERIOD_S)
        while True:
            period_s = DAMAGED_PERIOD_S if self._ledger.is_damaged else PERIOD_S
            await self.check()
            await context.clock.sleep(period_s)

    async def check(self) -> None:
        """Scrub a few blobs, and try once to replace all that are lost."""
        context = self._context
        await context.offload(self._scrub)
        lost = await context.admission.change(self._ledger.repair)
        self._report(lost)
        sources: list[Source] = [*self._peers.sample(MAX_PEERS_ASKED, exclude=b""), *context.admission.buckets]
        if not sources:
            return
        saved = self._ledger.damaged_records
        if saved is not None:  # To adopt its own manifest, the node fetches what it lacks in the usual way.
            await context.catch_up.adopt(saved.manifest.signed, sources)
            return
        for digest, num_bytes in lost.items():
            await self._download(digest, num_bytes, sources)

    def _scrub(self) -> None:
        now_s = self._context.clock.monotonic_s()
        if not self._unscrubbed and now_s >= self._next_scrub_s:
            self._unscrubbed = list(self._ledger.store.blobs.hashes())
            self._next_scrub_s = now_s + SCRUB_PERIOD_S
        num_bytes = 0
        while self._unscrubbed and num_bytes < SCRUB_BYTES:
            blob = self._ledger.read_blob(self._unscrubbed.pop())
            num_bytes += len(blob or b"")

    async def _download(self, digest: bytes, num_bytes: int, sources: list[Source]) -> None:
        context = self._context
        blobs = self._ledger.store.blobs
        if blobs.has(digest):
            return
        with contextlib.suppress(TransportError):
            blob = await context.admission.download(digest, num_bytes, sources, ask_others=False)
            await context.admission.change(self._ledger.restore_blob, digest, blob)

    def _report(self, lost: Collection[bytes]) -> None:
        for digest in lost:
            if digest not in self._lost:
                is_rebuilt = self._ledger.store.blobs.has(digest)
                effect = "It has been rebuilt" if is_rebuilt else "It will be downloaded if a peer or a bucket has it"
                self._context.events.emit(FileDamaged(peer=_name_blob(self._ledger, digest), effect=effect))
        self._lost = {digest for digest in lost if not self._ledger.store.blobs.has(digest)}


def name_lost_blobs(ledger: Ledger, digests: Iterable[bytes]) -> tuple[str, ...]:
    """Return the paths of the first few of these blobs that are not stored."""
    lost = sorted(digest for digest in digests if not ledger.store.blobs.has(digest))
    return tuple(_name_blob(ledger, digest) for digest in lost[:MAX_NAMED_FILES])


def make_damage_error(ledger: Ledger) -> StoreCorrupt:
    """Return the error for a ledger that `is_damaged`."""
    paths = name_lost_blobs(ledger, ledger.lost_at_start)
    return StoreCorrupt(
        f"this node has no model, because these files are missing or damaged: {', '.join(paths)}. Nothing was deleted.",
        Remedy("download them from a running node", Task.JOIN, path=ledger.store.folder),
        Remedy("restore them from a backup"),
        Remedy("look for a restore point", Task.STATUS, path=ledger.store.folder),
    )


def _name_blob(ledger: Ledger, digest: bytes) -> str:
    folder = ledger.store.folder
    return digest.hex() if folder is None else str(get_blob_path(folder / "blobs", digest))
