"""Collect the guests' updates for a sealer's next pool: check each submission, download its delta and store it.

Every guest is hostile until its updates have shown otherwise, so the keys, the downloads and the disk space of a batch
are all bounded. docs/design/limits.md lists the bounds.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import NamedTuple

from spikemesh.errors import InvalidData, StoreError, TransportError
from spikemesh.swarm.codec import MAX_OUTCOMES, Outcome, Receipt, Rejection, SubmissionState, max_delta_bytes
from spikemesh.swarm.crdt import PoolEntry, RecordSet, Update
from spikemesh.swarm.crdt.records import MAX_POOL_ENTRIES
from spikemesh.swarm.pooling.limits import MAX_BATCH_UPDATES, MAX_ESTABLISHED_UPDATES
from spikemesh.swarm.roles.guest_log import GuestLog
from spikemesh.swarm.roles.guest_places import NewKeyPlaces
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.downloader import Source
from spikemesh.swarm.sync.rpc import MIN_BYTES_PER_S, REQUEST_TIMEOUT_S
from spikemesh.utils.coordinates import count_chunks
from spikemesh.utils.files.scratch import Blob, Scratch

MAX_ESTABLISHED_DOWNLOADS = 12
MAX_NEW_DOWNLOADS = 4
"""The concurrent downloads from established and from new keys, not counting those that have missed their deadline."""

MAX_DOWNLOADS_PER_KEY = 2 * MAX_ESTABLISHED_UPDATES
"""The most downloads from one key per batch. Failed or invalid downloads would otherwise have no limit."""

MAX_SPOOL_BYTES = 1 << 42
"""A batch's temporary file may grow to this size, but only the ranges that were written take disk space."""


class QueuedUpdate(NamedTuple):
    """A guest's update whose validated delta lies at `offset` in a temporary file."""

    update: Update
    file: Scratch
    offset: int

    def read_delta(self) -> Blob:
        return self.file.view(self.offset, self.update.delta_bytes)


class GuestQueue:
    """The updates that a sealer has taken and not judged yet. Use it only in the node's event loop.

    The deltas stay out of the node's store, so peers cannot fetch them and they do not count against its disk budget.

    Args:
        topk_fraction: The fraction of the parameters that an update may change.
        get_guests: Returns the reputation and the status of each known key.
        secret: 32 bytes that guests cannot guess.

    Attributes:
        waiting: The downloaded updates of each key, oldest first. They stay here while their batch is closing.
        downloading: The update that is being downloaded from each key. A key has one download at a time.
    """

    def __init__(
        self,
        context: NodeContext,
        topk_fraction: float,
        get_guests: Callable[[], Mapping[bytes, PoolEntry]],
        secret: bytes,
    ) -> None:
        self._context = context
        self._max_sent = math.ceil(topk_fraction * context.ledger.num_coordinates)
        self._get_guests = get_guests
        self._places = NewKeyPlaces(secret, self._get_reputation)
        self._requests: asyncio.Queue[tuple[Update, Source]] = asyncio.Queue()
        self._spool: _Spool | None = None
        self._closing = set[tuple[bytes, int]]()  # The keys and sequence numbers of the batch that is closing.
        self._num_downloads = Counter[bytes]()  # How many each key has started since the last batch closed.
        self.waiting: dict[bytes, list[QueuedUpdate]] = {}
        self.downloading: dict[bytes, Update] = {}
        self.log = GuestLog(self.is_established)

    def is_established(self, key: bytes) -> bool:
        entry = self._get_guests().get(key)
        return entry is not None and entry.is_established

    def _get_reputation(self, key: bytes) -> float:
        entry = self._get_guests().get(key)
        return 0.0 if entry is None else entry.reputation

    @property
    def num_updates(self) -> int:
        return len(self.downloading) + sum(map(len, self.waiting.values()))

    def submit(self, update: Update, source: Source, retry_s: float) -> Receipt:
        """Start to download an update whose signature is valid, if it may count and the batch has room for it."""
        outcomes = self.log.get_outcomes(update.signer)
        state = self._find_state(update)
        if state is None:
            rejection = self._check(update)
            if rejection is None:
                state = self._enqueue(update, source)
            else:
                # This outcome is not stored, because such submissions cost nothing and would displace the others.
                state = "judged"
                outcomes = (*outcomes, Outcome(update.seq, rejection))[-MAX_OUTCOMES:]
                self.log.count_rejection(update, rejection)
        return Receipt(seq=update.seq, state=state, retry_s=retry_s, outcomes=outcomes)

    def _find_state(self, update: Update) -> SubmissionState | None:
        """Return the state of an update that has been taken before, or else None."""
        key = update.signer
        if any(outcome.seq == update.seq for outcome in self.log.get_outcomes(key)):
            return "judged"
        if any(queued.update.seq == update.seq for queued in self.waiting.get(key, ())):
            return "queued"
        if key in self.downloading and self.downloading[key].seq == update.seq:
            return "downloading"
        return None

    def _check(self, update: Update) -> Rejection | None:
        """Return why an update must not be downloaded, or None."""
        ledger = self._context.ledger
        records = ledger.records
        key = update.signer
        rejection = find_rejection(update, records)
        if rejection is not None:
            return rejection
        # A member publishes its updates itself, so this one would count twice.
        if update.pool is not None or records.roster.is_member(key, update.proof) or records.is_member(key):
            return Rejection.INVALID
        if update.delta_bytes > self._compute_max_bytes() or ledger.genesis.find_excess_claim(update):
            return Rejection.INVALID
        earlier = [outcome.seq for outcome in self.log.get_outcomes(key)]
        earlier += [queued.update.seq for queued in self.waiting.get(key, ())]
        return Rejection.COPY if update.seq <= max(earlier, default=0) else None

    def _compute_max_bytes(self) -> int:
        """Return a size that no delta of the run's density exceeds. A value and its position take under 4 bytes."""
        num_coordinates = self._context.ledger.num_coordinates
        overhead_bytes = 1024 + 16 * count_chunks(num_coordinates)
        return min(max_delta_bytes(num_coordinates), 4 * self._max_sent + overhead_bytes)

    def _enqueue(self, update: Update, source: Source) -> SubmissionState:
        key = update.signer
        is_established = self.is_established(key)
        num_own = sum((key, queued.update.seq) not in self._closing for queued in self.waiting.get(key, ()))
        if key in self.downloading or (not is_established and key in self._places.taken):
            return "later"
        if self._num_downloads[key] >= MAX_DOWNLOADS_PER_KEY:
            return "later"
        if num_own:
            max_own = MAX_ESTABLISHED_UPDATES if is_established else 1
            if num_own >= max_own or self.num_updates - len(self._closing) >= MAX_BATCH_UPDATES:
                return "later"
        elif len(self._list_open_keys()) >= MAX_POOL_ENTRIES or not (is_established or self._places.take(key)):
            return "full"
        self._num_downloads[key] += 1
        self.downloading[key] = update
        self._requests.put_nowait((update, source))
        return "downloading"

    def _list_open_keys(self) -> set[bytes]:
        """Return the keys that have an update in the open batch."""
        keys = {key for key, queued in self.waiting.items() if (key, queued[-1].update.seq) not in self._closing}
        return keys | self.downloading.keys()

    async def run(self, on_disk_error: Callable[[StoreError], None]) -> None:
        """Download deltas until canceled."""
        permits = {True: asyncio.Semaphore(MAX_ESTABLISHED_DOWNLOADS), False: asyncio.Semaphore(MAX_NEW_DOWNLOADS)}

        async def receive(update: Update, source: Source) -> None:
            try:
                await self._download(update, source)
            except (TransportError, TimeoutError):
                # This is no rejection. The guest may have lost its connection, and can offer the update again.
                pass
            except StoreError as error:  # Guests must not be able to end a node by filling its disk.
                on_disk_error(error)
            finally:
                del self.downloading[update.signer]

        async def receive_in_turn(update: Update, source: Source) -> None:
            # A download that misses its deadline goes on without a permit, so a withheld delta blocks nobody for long.
            async with permits[self.is_established(update.signer)]:
                download = group.create_task(receive(update, source))
                await asyncio.wait([download], timeout=self._context.downloader.downlink.deadline_s(update.delta_bytes))

        async with asyncio.TaskGroup() as group:
            while True:
                update, source = await self._requests.get()
                group.create_task(receive_in_turn(update, source))

    async def _download(self, update: Update, source: Source) -> None:
        context = self._context
        async with asyncio.timeout(compute_download_timeout_s(update)):
            blob = await context.downloader.download(update.delta_hash, update.delta_bytes, [source], ask_others=False)
        if not await context.offload(self._is_valid_delta, update, blob):
            self.log.add(update, Rejection.INVALID)
            return
        if self._spool is None:
            self._spool = _Spool(Scratch(MAX_SPOOL_BYTES, context.ledger.store.folder))
        queued = self._spool.allocate(update)
        await context.offload(queued.file.write, queued.offset, blob)
        self.waiting.setdefault(update.signer, []).append(queued)

    def _is_valid_delta(self, update: Update, blob: Blob) -> bool:
        try:
            delta = self._context.ledger.sums.check_delta(update, blob)
        except InvalidData:
            return False
        # Screening looks only at the trainable parameters, and would not show what buffers do.
        return not delta.buffers and int(delta.num_sent.sum()) <= self._max_sent

    def start_closing(self) -> list[QueuedUpdate]:
        """Return the downloaded updates as a batch. Call `judge` for each of them, and then `end_closing`."""
        batch = [queued for updates in self.waiting.values() for queued in updates]
        self._closing = {(queued.update.signer, queued.update.seq) for queued in batch}
        self._spool = None  # The file is deleted together with the last update in it.
        return batch

    def judge(self, queued: QueuedUpdate, rejection: Rejection | None) -> None:
        """Remove an update from the queue, and note that it was used or why it was not."""
        key = queued.update.signer
        self.waiting[key].remove(queued)
        if not self.waiting[key]:
            del self.waiting[key]
        self._closing.discard((key, queued.update.seq))
        self.log.add(queued.update, rejection)

    def end_closing(self) -> None:
        """Open the next batch, which keeps the updates that were not judged."""
        self._closing = set()
        self._num_downloads.clear()
        new_keys = {key for key in self._list_open_keys() if not self.is_established(key)}
        self._places.renew(new_keys, self.is_established)


class _Spool:
    """A temporary file to which deltas are appended. One file per batch keeps the number of open files small."""

    def __init__(self, file: Scratch) -> None:
        self._file = file
        self._num_bytes = 0

    def allocate(self, update: Update) -> QueuedUpdate:
        offset = self._num_bytes
        self._num_bytes += update.delta_bytes
        return QueuedUpdate(update, self._file, offset)


def find_rejection(update: Update, records: RecordSet) -> Rejection | None:
    """Return why the state of the run rules a guest's update out, or None. This can change while the update waits."""
    if update.signer in records.roster.banned:
        return Rejection.BANNED
    if update.rollback_id != records.manifest.body.rollback_id:
        return Rejection.ROLLED_BACK
    if records.is_budget_spent:
        return Rejection.FINISHED
    if update.seq <= records.find_max_seq(update.signer):
        return Rejection.COPY
    return None


def compute_download_timeout_s(update: Update) -> float:
    """Return how long a sealer waits for the delta of a guest's update."""
    return REQUEST_TIMEOUT_S + update.delta_bytes / MIN_BYTES_PER_S
