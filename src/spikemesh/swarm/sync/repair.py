"""Notice damaged blobs on this node's disk, and replace them. Every node runs `Repair` as a background task.

A *blob* is a file that is named by its hash, such as a delta, a piece of the sum, or a *page* (256 records of the
history). The *ledger* is the node's copy of the run, and knows which blobs it needs.

Every read of a blob checks its hash, and moves a damaged file out of the store. A damaged blob is therefore noticed in
the same way as a deleted one: the ledger needs it, and the store does not list it. It is then rebuilt from what this
node has, or else downloaded by its hash.

Many blobs are rarely read, so their damage could go unnoticed until no peer has a copy. As in ZFS, a *scrub* therefore
reads all blobs, slowly and in the background. See docs/design/store.md.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Iterable
from pathlib import Path

from spikemesh.errors import BlobMissing, StoreCorrupt, TransportError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import get_blob_path
from spikemesh.swarm.store.index import FILE_NAME as INDEX_NAME
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.downloader import Source
from spikemesh.swarm.sync.peers import PeerTable
from spikemesh.utils.units import quote_path

PERIOD_S = 60.0
"""The time between two checks."""

DAMAGED_PERIOD_S = 5.0
"""The time between two checks while the node has no model, and so can do nothing until it is repaired."""

SCRUB_BYTES = 64 << 20
"""Each check scrubs blobs until it has read this much, so that it does not keep the disk busy."""

SCRUB_PERIOD_S = 24 * 3600.0
"""Shortest time between two reads of the same blob by the scrub."""

NUM_CHECKED_PAGES = 4
"""Each check tests the *index*, the file that maps records to their pages, with the records of this many pages."""

NUM_COUNTED_DELTAS = 16_384
"""Each check tests for this many more sealed deltas whether they are still stored.

The node tells the admin how far back it could undo updates, which depends on the deltas that it has. Looking for a
million of them at startup would take too long, so it starts with the newest, and each check goes further back.
"""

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
        self._next_page = 0
        self._num_reported_rebuilds = 0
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
        ledger = self._ledger

        # Once a day, delete the blobs that crashes have left behind, and start a scrub of all others.
        now_s = context.clock.monotonic_s()
        if not self._unscrubbed and now_s >= self._next_scrub_s:
            self._next_scrub_s = now_s + SCRUB_PERIOD_S
            if not ledger.is_damaged:
                strays = await context.offload(ledger.find_strays)
                await context.admission.change(ledger.collect_garbage, strays)
            self._unscrubbed = await context.offload(list, ledger.store.blobs.hashes())

        # Look for damage in the next few blobs and in the index.
        await context.offload(self._scrub)
        await context.offload(self._check_index)
        num_rebuilds = ledger.index.num_rebuilds
        if num_rebuilds > self._num_reported_rebuilds:
            index_path = (ledger.store.folder or Path()) / INDEX_NAME
            context.events.emit(describe_damaged_file(index_path, "It has been rebuilt"))
        self._num_reported_rebuilds = num_rebuilds
        await context.admission.change(ledger.archive.count_further_back, NUM_COUNTED_DELTAS)

        # Find out what is lost, and rebuild what needs no download.
        lost = await context.admission.change(ledger.repair)
        self._report(lost)

        # Download the rest.
        sources: list[Source] = [*self._peers.sample(MAX_PEERS_ASKED, exclude=b""), *context.downloader.buckets]
        if not sources:
            return
        if ledger.is_damaged:
            # A node without a model adopts its own manifest again, as a newcomer would, which fetches all that it
            # lacks.
            if not await context.catch_up.adopt(ledger.stored_records.manifest.signed, sources):
                self._report_outdated_peers()
            return
        for digest, num_bytes in lost.items():
            if ledger.store.blobs.has(digest):  # It has been rebuilt.
                continue
            with contextlib.suppress(TransportError):
                blob = await context.downloader.download(digest, num_bytes, sources, ask_others=False)
                await context.admission.change(ledger.restore_blob, digest, blob)

    def _report_outdated_peers(self) -> None:
        rank = self._ledger.stored_records.rank
        for peer in self._peers.reachable():
            if peer.rank is not None and peer.rank < rank:
                key = peer.address.id.hex()
                text = f"peer {key[:10]} cannot repair this node, because it has an older manifest"
                hint = "Start a node that is up to date."
                event = Notice.warning(Code.PEER_TOO_OLD_TO_REPAIR, text, hint=hint, peer=key)
                self._context.events.emit(event)

    def _check_index(self) -> None:
        """Look up the records of the next few pages in the index, which rebuilds itself if it lacks one."""
        pages = self._ledger.manifest.history.pages
        for _ in pages[:NUM_CHECKED_PAGES]:
            self._next_page = (self._next_page + 1) % len(pages)
            with contextlib.suppress(BlobMissing, StoreCorrupt):  # A lost page is reported like any other blob.
                self._ledger.index.verify_page(pages[self._next_page])

    def _scrub(self) -> None:
        """Read the next few blobs. That is all it takes, because reading moves a damaged blob out of the store."""
        num_bytes = 0
        while self._unscrubbed and num_bytes < SCRUB_BYTES:
            blob = self._ledger.sums.read_blob(self._unscrubbed.pop())
            num_bytes += len(blob or b"")

    def _report(self, lost: Collection[bytes]) -> None:
        """Report the blobs that were not lost yet at the last check, and remember which ones still are."""
        for digest in lost:
            if digest not in self._lost:
                is_rebuilt = self._ledger.store.blobs.has(digest)
                effect = "It has been rebuilt" if is_rebuilt else "It will be downloaded if a peer or a bucket has it"
                self._context.events.emit(describe_damaged_file(name_blob(self._ledger, digest), effect))
        self._lost = {digest for digest in lost if not self._ledger.store.blobs.has(digest)}


def name_lost_blobs(ledger: Ledger, digests: Iterable[bytes]) -> tuple[str, ...]:
    """Return the paths of the first few of these blobs that are not stored."""
    lost = sorted(digest for digest in digests if not ledger.store.blobs.has(digest))
    return tuple(name_blob(ledger, digest) for digest in lost[:MAX_NAMED_FILES])


def make_damage_error(ledger: Ledger) -> StoreCorrupt:
    """Return the error for a ledger that `is_damaged`, which means that it could not load its model at startup."""
    paths = name_lost_blobs(ledger, ledger.lost_at_start)
    return StoreCorrupt(
        f"this node has no model, because these files are missing or damaged: {', '.join(paths)}. Nothing was deleted.",
        hint="Download them from a running node that is up to date with "
        f"`spikemesh join TICKET --folder {quote_path(ledger.store.folder)}`, restore them from a backup, or if "
        "no other node has them, start a new run from a restore point with "
        "`spikemesh init NEW_FOLDER --from POINT`.",
    )


def name_blob(ledger: Ledger, digest: bytes) -> str:
    """Return a blob's path, for messages."""
    folder = ledger.store.folder
    return digest.hex() if folder is None else str(get_blob_path(folder / "blobs", digest))
