"""Download a blob as a guest of a public run, from whichever peers have it and are not busy.

A node uploads to only a few non-members at a time, and tells all others that it is busy (see `uploads`). A guest
therefore asks one peer after another, until one delivers. The parts of a large blob are checked against a member's list
of their hashes, so a guest that lies is found out with its first part. See docs/design/aggregation.md.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from spikemesh.errors import InvalidData, PeerRefused, PeerUnreachable
from spikemesh.swarm.sync.multipart import REQUESTS_PER_PEER, SLOW_PART_S, MultipartDownload
from spikemesh.swarm.transport import MemberCheck, PeerAddress

NUM_CANDIDATES = 8
"""The number of random peers that a search takes from the peer table at a time."""

MAX_HOLDERS = 16
"""The number of busy peers that a search remembers."""

HOLDER_PROBABILITY = 1 / 3
"""The chance that a search asks a busy peer again, instead of a random one that may have got the blob meanwhile."""

FIRST_PAUSE_SHARE = 1 / 256
MIN_PAUSE_S = 0.02
MAX_PAUSE_S = 4.0
"""The pause between two requests of a search starts at this share of its patience, and doubles within these bounds."""

PATIENCE_BYTES_PER_S = 300_000
MAX_PATIENCE_S = 300.0
MIN_SEARCH_S = 10.0

CHECK_S = 5.0
MIN_GOOD_BYTES_PER_S = 1_000_000
MAX_LANES = 4
"""A download that has been slower than `MIN_GOOD_BYTES_PER_S` for `CHECK_S` adds a source, up to this many."""


def compute_patience_s(num_bytes: int) -> float:
    """Return how long a guest looks for a blob before its requests become urgent.

    It is about the time between two aggregates of this size. That is far longer than an aggregate normally takes to
    reach all guests, and short enough that a guest which always waits this long does not fall behind.
    """
    return min(num_bytes / PATIENCE_BYTES_PER_S, MAX_PATIENCE_S)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class SourceSearch:
    """Proposes peers to ask for one blob, for as long as some peer is known to have it (a *holder*).

    Args:
        list_candidates: Returns some random peers that may have the blob.
        is_trusted: Returns whether a peer's claim to have the blob can be believed.
    """

    def __init__(
        self,
        num_bytes: int,
        list_candidates: Callable[[], Awaitable[list[PeerAddress]]],
        is_trusted: MemberCheck,
        rng: random.Random,
    ) -> None:
        self._patience_s = compute_patience_s(num_bytes)
        self._list_candidates = list_candidates
        self._is_trusted = is_trusted
        self._rng = rng
        self._candidates: list[PeerAddress] = []
        self._holders: dict[bytes, PeerAddress] = {}
        self._failed = set[bytes]()
        self._pause_s = 0.0
        self._last_progress_s = _now_s()
        self.is_urgent = False

    @property
    def has_trusted_holder(self) -> bool:
        return any(map(self._is_trusted, self._holders))

    def note_holder(self, peer: PeerAddress) -> None:
        self._holders[peer.id] = peer
        if len(self._holders) > MAX_HOLDERS:  # Forget the oldest, but keep the trusted ones, whose claims are true.
            del self._holders[min(self._holders, key=self._is_trusted)]

    def note_progress(self) -> None:
        self._pause_s = 0.0
        self._last_progress_s = _now_s()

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
            await asyncio.sleep(self._pause_s)
            first_pause_s = max(FIRST_PAUSE_SHARE * self._patience_s, MIN_PAUSE_S)
            self._pause_s = min(max(2 * self._pause_s, first_pause_s), MAX_PAUSE_S)
            waited_s = _now_s() - self._last_progress_s
            if waited_s > self._patience_s:
                self.is_urgent = True
            if waited_s > MIN_SEARCH_S + 2 * self._patience_s:
                break
            if not self._candidates:
                self._candidates = await self._list_candidates()
            if self._holders and (not self._candidates or self._rng.random() < HOLDER_PROBABILITY):
                return self._rng.choice(list(self._holders.values()))
            if self._candidates and (peer := self._candidates.pop(0)).id not in self._failed:
                return peer
        return None


class RelayedDownload(MultipartDownload):
    """A guest's download of a blob that has several parts.

    A *lane* finds a peer, downloads from it until it fails, is busy or is slow, and then finds the next. That may be
    the same one again. There is only one lane while the download is fast, because each takes one of the swarm's upload
    permits. Further lanes get past peers that are slow, or that stall on purpose.
    """

    def __init__(self, search: SourceSearch, *args: Any) -> None:
        super().__init__(*args)
        self._search = search
        self._num_requests = Counter[int]()
        """The number of open requests for each missing part."""
        self._in_use = set[bytes]()
        self._is_slow = False

    async def _download_parts(
        self, active: dict[bytes, PeerAddress], hashes: tuple[bytes, ...], missing: list[int]
    ) -> bool:
        for peer in active.values():
            self._search.note_holder(peer)
        self._num_requests = Counter(dict.fromkeys(missing, 0))
        first_choices = list(active.values())
        lanes = {asyncio.ensure_future(self._run_lane(first_choices, hashes))}
        try:
            while lanes and self._num_requests:
                num_missing = len(self._num_requests)
                had_sources = set(self._in_use)
                done, lanes = await asyncio.wait(lanes, timeout=CHECK_S, return_when=asyncio.FIRST_COMPLETED)
                for lane in done:
                    lane.result()
                arrived_bytes = (num_missing - len(self._num_requests)) * self._get_part_bytes(0)
                # A lane that is still searching is no reason for another one.
                is_stuck = len(had_sources & self._in_use) >= len(lanes)
                self._is_slow = not done and arrived_bytes < MIN_GOOD_BYTES_PER_S * CHECK_S
                if self._is_slow and is_stuck and len(lanes) < MAX_LANES:
                    lanes.add(asyncio.ensure_future(self._run_lane(first_choices, hashes)))
        finally:
            for lane in lanes:
                lane.cancel()
            await asyncio.gather(*lanes, return_exceptions=True)
        return not self._num_requests

    async def _run_lane(self, first_choices: list[PeerAddress], hashes: tuple[bytes, ...]) -> None:
        """Download from one peer after another, until no part is missing or the search is over."""
        while self._num_requests:
            peer = first_choices.pop(0) if first_choices else await self._search.wait_for_candidate()
            if peer is None:
                return
            if peer.id in self._in_use:
                continue
            self._in_use.add(peer.id)
            try:
                # Most peers refuse, so only one request is sent at first.
                if await self._fetch_next_part(peer, hashes):
                    await asyncio.gather(*(self._fetch_parts(peer, hashes) for _ in range(REQUESTS_PER_PEER)))
            finally:
                self._in_use.discard(peer.id)

    async def _fetch_parts(self, peer: PeerAddress, hashes: tuple[bytes, ...]) -> None:
        while await self._fetch_next_part(peer, hashes):
            pass

    async def _fetch_next_part(self, peer: PeerAddress, hashes: tuple[bytes, ...]) -> bool:
        """Download one part from `peer`. Return False if that fails or is slow, or if there is none to ask for."""
        requests = self._num_requests
        if not requests:
            return False
        index = min(requests, key=requests.__getitem__)
        # A second request for a part wastes traffic, so it is sent only to get past a slow peer.
        if requests[index] and not (self._is_slow and requests[index] < len(self._in_use)):
            return False
        requests[index] += 1
        start_s = _now_s()
        try:
            data = await self._fetch_checked_part(peer, hashes, index, is_urgent=self._search.is_urgent)
        except (PeerUnreachable, InvalidData) as error:
            self._errors.clear()  # Only the last is reported, and a search can collect any number.
            self._note_failure(peer, error)
            self._search.note_failure(peer, error)
            if index in requests:
                requests[index] -= 1
            return False
        self._search.note_holder(peer)
        self._search.note_progress()
        if requests.pop(index, None) is not None:
            await self._store_part(peer, hashes, index, data)
        return _now_s() - start_s < SLOW_PART_S
