"""Download a blob as a guest of a public run, from whichever peers have it and are not busy.

A node uploads to only one non-member at a time, and tells all others that it is busy (see `uploads`). A guest
therefore asks one peer after another, until one delivers. The parts of a large blob are checked against a member's list
of their hashes, so a guest that lies is found out with its first part. See docs/design/aggregation.md.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence, Set
from typing import Any

from spikemesh.errors import InvalidData, PeerRefused, PeerUnreachable
from spikemesh.swarm.codec import PART_BYTES
from spikemesh.swarm.sync.multipart import GRACE_S, REQUESTS_PER_PEER, SLOW_PART_S, MultipartDownload
from spikemesh.swarm.transport import MemberCheck, PeerAddress
from spikemesh.utils.files.scratch import Blob

NUM_CANDIDATES = 8
"""The number of random peers that a search takes from the peer table at a time."""

MAX_HOLDERS = 16
"""The number of busy peers that a search remembers."""

HOLDER_PROBABILITY = 1 / 3
"""The chance that a search asks a busy peer again, instead of a random one that may have got the blob meanwhile."""

SUPPLIER_PROBABILITY = 1 / 2
"""The chance that it returns to the peer that has delivered the last part, which keeps a newcomer's turn there."""

PAUSE_BYTES_PER_S = 5_000_000
WAITED_SHARE = 1 / 16
MIN_PAUSE_S = 0.02
MAX_PAUSE_S = 4.0
"""A search pauses between two requests for as long as a fast link takes to upload a few parts, so a free link is
soon found. A long search pauses for that share of its age instead. The pause stays within these bounds."""

PATIENCE_BYTES_PER_S = 300_000
MAX_PATIENCE_S = 300.0
MIN_SEARCH_S = 10.0

CHECK_S = 1.0
MIN_GOOD_BYTES_PER_S = 400_000
MAX_LANES = 4
"""A peer that is slower than `MIN_GOOD_BYTES_PER_S` is *late*. If all are, a download adds one, up to this many."""


def compute_patience_s(num_bytes: int) -> float:
    """Return how long a guest looks for a blob before it also asks the peers that have been slow.

    That is about as long as an aggregate of this size normally takes to reach a guest.
    """
    return min(num_bytes / PATIENCE_BYTES_PER_S, MAX_PATIENCE_S)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class SourceSearch:
    """Proposes peers to ask for one blob, for as long as some peer is known to have it (a *holder*).

    Args:
        list_candidates: Returns some random peers that may have the blob.
        is_trusted: Returns whether a peer's claim to have the blob can be believed.
        slow_peers: The ids of the peers that have been slow.
    """

    def __init__(
        self,
        num_bytes: int,
        list_candidates: Callable[[], list[PeerAddress]],
        is_trusted: MemberCheck,
        slow_peers: Set[bytes],
        rng: random.Random,
    ) -> None:
        self._patience_s = compute_patience_s(num_bytes)
        self._list_candidates = list_candidates
        self._is_trusted = is_trusted
        self._slow_peers = slow_peers
        self._rng = rng
        self._candidates: list[PeerAddress] = []
        self._holders: dict[bytes, PeerAddress] = {}
        self._supplier: PeerAddress | None = None  # The peer that has delivered the last part.
        self._failed = set[bytes]()
        self._pause_s = max(min(num_bytes, REQUESTS_PER_PEER * PART_BYTES) / PAUSE_BYTES_PER_S, MIN_PAUSE_S)
        self._last_progress_s = _now_s()

    @property
    def has_trusted_holder(self) -> bool:
        return any(map(self._is_trusted, self._holders))

    def note_holder(self, peer: PeerAddress) -> None:
        self._holders[peer.id] = peer
        if len(self._holders) > MAX_HOLDERS:  # Forget the oldest, but keep the trusted ones, whose claims are true.
            del self._holders[min(self._holders, key=self._is_trusted)]

    def note_progress(self, peer: PeerAddress) -> None:
        self._supplier = peer
        self._last_progress_s = _now_s()

    def sort_sources(self, peers: Sequence[PeerAddress]) -> list[PeerAddress]:
        """Return which of the known sources to ask first. Members come last, so that they do not serve everybody."""
        for peer in filter(self._is_avoided, peers):
            self.note_holder(peer)
        wanted = [peer for peer in peers if not self._is_avoided(peer)]
        return sorted(wanted, key=lambda peer: self._is_trusted(peer.id))

    def _is_avoided(self, peer: PeerAddress) -> bool:
        is_patient = _now_s() - self._last_progress_s < self._patience_s
        return is_patient and peer.id in self._slow_peers and not self._is_trusted(peer.id)

    def note_failure(self, peer: PeerAddress, error: PeerUnreachable | InvalidData) -> None:
        """Remember a peer that is busy. Never propose one again that has lied or has not answered."""
        if isinstance(error, PeerRefused) and error.reason == "busy":
            self.note_holder(peer)
            return
        self._holders.pop(peer.id, None)
        if not isinstance(error, PeerRefused):
            self._failed.add(peer.id)

    async def wait_for_candidate(self) -> PeerAddress | None:
        """Pause, and return the next peer to ask. Return None if no holder is left, or after too long without data."""
        while self._holders:
            waited_s = _now_s() - self._last_progress_s
            if waited_s > MIN_SEARCH_S + 2 * self._patience_s:
                break
            await asyncio.sleep(min(max(self._pause_s, WAITED_SHARE * waited_s), MAX_PAUSE_S))
            peer = self._choose_peer()
            if peer is not None and peer.id not in self._failed and not self._is_avoided(peer):
                return peer
        return None

    def _choose_peer(self) -> PeerAddress | None:
        if self._supplier is not None and self._rng.random() < SUPPLIER_PROBABILITY:
            return self._supplier
        if not self._candidates:
            self._candidates = self._list_candidates()
        if self._holders and (not self._candidates or self._rng.random() < HOLDER_PROBABILITY):
            return self._rng.choice(list(self._holders.values()))
        return self._candidates.pop(0) if self._candidates else None


class RelayedDownload(MultipartDownload):
    """A guest's download of a blob.

    A *lane* finds a peer, downloads from it until it fails, is busy or is slow, and then finds the next. That may be
    the same one again. There is only one lane while the download is fast, because each takes one of the swarm's upload
    permits. Further lanes get past peers that are slow, or that stall on purpose.
    """

    def __init__(self, search: SourceSearch, *args: Any) -> None:
        super().__init__(*args)
        self._search = search
        self._asked: dict[int, set[bytes]] = {}
        """The peers that have an open request for each missing part."""
        self._deadlines_s: dict[bytes, float] = {}
        """When each peer that a lane is using will be late."""

    async def fetch(self, sources: Sequence[PeerAddress], is_trusted: MemberCheck) -> Blob | None:
        if self._num_bytes > PART_BYTES:
            return await super().fetch(sources, is_trusted)
        if await self._fetch_from_group((self._digest,), list(sources)):  # The blob is its only part.
            return self._buffer.view(0, self._num_bytes)
        return None

    def _is_late(self, peer_id: bytes) -> bool:
        return _now_s() > self._deadlines_s[peer_id]

    async def _download_parts(
        self, active: dict[bytes, PeerAddress], hashes: tuple[bytes, ...], missing: list[int]
    ) -> bool:
        self._asked = {index: set() for index in missing}
        first_choices = self._search.sort_sources(list(active.values()))
        lanes = {asyncio.ensure_future(self._run_lane(first_choices, hashes))}
        try:
            while lanes and self._asked:
                done, lanes = await asyncio.wait(lanes, timeout=CHECK_S, return_when=asyncio.FIRST_COMPLETED)
                for lane in done:
                    lane.result()
                # A lane that is still searching is no reason for another one.
                num_late = sum(map(self._is_late, self._deadlines_s))
                if not done and num_late == len(lanes) < MAX_LANES:
                    lanes.add(asyncio.ensure_future(self._run_lane(first_choices, hashes)))
            # A peer that was late, and has been overtaken, will not cost that time again.
            overtaken = set(filter(self._is_late, self._deadlines_s))
            self._slow_peers |= overtaken
            self._senders -= overtaken
        finally:
            for lane in lanes:
                lane.cancel()
            await asyncio.gather(*lanes, return_exceptions=True)
        return not self._asked

    async def _run_lane(self, first_choices: list[PeerAddress], hashes: tuple[bytes, ...]) -> None:
        """Download from one peer after another, until no part is missing or the search is over."""
        while self._asked:
            peer = first_choices.pop(0) if first_choices else await self._search.wait_for_candidate()
            if peer is None:
                return
            if peer.id in self._deadlines_s:
                continue
            self._deadlines_s[peer.id] = _now_s()
            self._search.note_holder(peer)  # The search must continue while this peer stalls.
            try:
                # Most peers refuse, so only one request is sent at first.
                if await self._fetch_next_part(peer, hashes):
                    await asyncio.gather(*(self._fetch_parts(peer, hashes) for _ in range(REQUESTS_PER_PEER)))
            finally:
                del self._deadlines_s[peer.id]

    async def _fetch_parts(self, peer: PeerAddress, hashes: tuple[bytes, ...]) -> None:
        while await self._fetch_next_part(peer, hashes):
            pass

    def _choose_part(self, peer_id: bytes) -> int | None:
        """A second request for a part wastes traffic, so it is sent only to get past a peer that is late."""
        candidates = [
            index for index, asked in self._asked.items() if peer_id not in asked and all(map(self._is_late, asked))
        ]
        return min(candidates, key=lambda index: len(self._asked[index]), default=None)

    async def _fetch_next_part(self, peer: PeerAddress, hashes: tuple[bytes, ...]) -> bool:
        """Download one part from `peer`. Return False if that fails or is slow, or if there is none to ask for."""
        index = self._choose_part(peer.id)
        if index is None:
            return False
        asked = self._asked[index]
        asked.add(peer.id)
        start_s = _now_s()
        # The open requests share the link, and may all end together.
        open_bytes = sum(self._get_part_bytes(other) for other, peers in self._asked.items() if peer.id in peers)
        self._deadlines_s[peer.id] = start_s + GRACE_S + open_bytes / MIN_GOOD_BYTES_PER_S
        try:
            data = await self._fetch_checked_part(peer, hashes, index)
        except (PeerUnreachable, InvalidData) as error:
            self._errors.clear()  # Only the last is reported, and a search can collect any number.
            self._note_failure(peer, error)
            self._search.note_failure(peer, error)
            return False
        finally:
            asked.discard(peer.id)
        self._search.note_holder(peer)
        self._search.note_progress(peer)
        if not self._is_late(peer.id):
            self._slow_peers.discard(peer.id)
        if self._asked.pop(index, None) is not None:
            await self._store_part(peer, hashes, index, data)
        return _now_s() - start_s < SLOW_PART_S
