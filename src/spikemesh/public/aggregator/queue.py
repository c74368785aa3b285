"""Collect the next cohorts: give out slots, and check, download and store each fragment of the guests' updates.

A fragment usually arrives just before its cohort closes, and is kept in memory. One that comes much earlier, or that
has missed its cohort and waits for the next round, is kept in a temporary file.

Every guest is hostile until its updates have shown otherwise, so the keys, the downloads and the disk space of a cohort
are all bounded. docs/design/limits.md lists the bounds.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import replace

from spikemesh.errors import InvalidData, StoreError, TransportError
from spikemesh.public.aggregator.doorkeeper import Doorkeeper
from spikemesh.public.aggregator.guest_log import GuestLog
from spikemesh.public.aggregator.schedule import TRANSFER_SHARE, Schedule
from spikemesh.public.aggregator.slots import Slots
from spikemesh.public.aggregator.traffic import AggregatorTraffic
from spikemesh.public.limits import count_aggregates, find_rejection, get_max_update_tokens, get_round_s
from spikemesh.public.protocol import (
    FAULTS,
    MAX_OTHER_AGGREGATORS,
    MAX_OUTCOMES,
    Outcome,
    Receipt,
    Rejection,
    Submission,
    SubmissionState,
)
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.signs import Selection, read_signs
from spikemesh.run.config.link import Link
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import decode_record
from spikemesh.swarm.crdt import AggregateEntry, Update, derive_aggregate_key
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.downloader import Source
from spikemesh.swarm.sync.multipart import SLOW_PART_S
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.swarm.sync.rpc import REQUEST_TIMEOUT_S
from spikemesh.swarm.transport import PeerAddress
from spikemesh.swarm.transport.base import FLOOR_BYTES_PER_S
from spikemesh.utils.files.scratch import Blob, Scratch

MAX_ESTABLISHED_DOWNLOADS = 12
MAX_NEW_DOWNLOADS = 4
"""The concurrent downloads from established and from new keys, not counting the slow ones."""

SLOW_PART_SHARE = 1 / 16
"""A download is slow once a request has been open for this share of an interval, or for `SLOW_PART_S`."""

MAX_LATE_NEW_KEYS = 32
"""The most new keys whose downloads continue into the next round. Slow keys could otherwise keep all its slots."""

MAX_ESTABLISHED_ATTEMPTS = 3
"""The most downloads from an established key per cohort, of which one can succeed. A new key has one attempt."""

MEMBER_TRAFFIC_RATE = 1 / 4
"""The weight of the last round in the moving average of the members' traffic."""


class GuestQueue:
    """The fragments that an aggregator has taken and not judged yet. Use it only in the event loop.

    The deltas stay out of the node's store, so peers cannot fetch them and they do not count against its disk budget.

    Args:
        get_guests: Returns the reputation and the status of each known key.
        get_inherited: Returns the last aggregate of this node's earlier processes.
        secret: 32 bytes that guests cannot guess.

    Attributes:
        downloading: The fragment that is being downloaded from each key. On arrival, it joins its next cohort.
        cohorts: For each fragment, the downloaded ones by key, oldest first. They stay while their cohort closes.
    """

    def __init__(
        self,
        node: Node,
        schedule: Schedule,
        get_guests: Callable[[], Mapping[bytes, AggregateEntry]],
        get_inherited: Callable[[], Update | None],
        secret: bytes,
        link: Link,
    ) -> None:
        self._context = node.context
        self._peers = node.peers
        self._schedule = schedule
        self._get_guests = get_guests
        self._get_inherited = get_inherited
        self._member_bytes = 0.0
        self.door = Doorkeeper(node)
        self.slots = Slots(link, self._read_traffic(), secret, self)
        self._num_attempts = [Counter[bytes]() for _ in schedule.fragments]
        self._requests: asyncio.Queue[tuple[Update, Source]] = asyncio.Queue()
        self._tasks: dict[bytes, asyncio.Task[None]] = {}  # The downloads by key, oldest first.
        self._spools: dict[int, _Spool] = {}
        self._closing = set[tuple[bytes, int]]()  # The keys and the fragment of the cohort that is closing.
        self.downloading: dict[bytes, Update] = {}
        self.cohorts: list[dict[bytes, Submitted]] = [{} for _ in schedule.fragments]
        self.log = GuestLog(self.is_established, len(schedule.fragments))

    def is_established(self, key: bytes) -> bool:
        entry = self._get_guests().get(key)
        return entry is not None and entry.is_established

    def get_known_speed(self, key: bytes) -> int:
        entry = self._get_guests().get(key)
        return entry.num_counted_tokens if entry is not None and entry.is_established else 0

    def is_approved(self, key: bytes) -> bool:
        return self.door.is_approved(key)

    def is_admitted(self, key: bytes) -> bool:
        return self.door.is_admitted(key)

    def _read_traffic(self) -> AggregatorTraffic:
        ledger = self._context.ledger
        return AggregatorTraffic(
            num_coordinates=ledger.num_coordinates,
            num_aggregators=max(1, len(ledger.roster.sealers)),
            round_s=get_round_s(ledger.records),
            member_bytes=self._member_bytes,
        )

    @property
    def waiting(self) -> list[Update]:
        """All fragments that have been downloaded."""
        return [queued.update for cohort in self.cohorts for queued in cohort.values()]

    @property
    def num_updates(self) -> int:
        return len(self.downloading) + sum(map(len, self.cohorts))

    def _get_held(self, key: bytes) -> dict[int, Update]:
        """Return the fragments of `key` that are downloading or waiting, by index."""
        held = {index: cohort[key].update for index, cohort in enumerate(self.cohorts) if key in cohort}
        if update := self.downloading.get(key):
            held[update.fragment] = update
        return held

    def _is_closing(self, key: bytes, index: int) -> bool:
        return (key, index) in self._closing

    def _count_max_bytes(self, index: int) -> int:
        return Selection().count_bytes(self._schedule.fragments[index].num_coordinates)

    # --- Answering guests

    def answer(self, key: bytes, submission: Submission) -> Receipt:
        """Take the update that the guest `key` offers, or note that it has checked in.

        Raises:
            InvalidData: The record is malformed, or `key` has not signed it. This has no effect on any guest.
        """
        ledger = self._context.ledger
        self.door.receive(key, submission)
        if submission.record is None:
            receipt = self._check_in(key)
        else:
            record = decode_record(submission.record, run_id=ledger.run_id)
            if record.body.signer != key:
                raise InvalidData("only the signer of an update may submit it")
            last_seq = ledger.records.find_max_seq(derive_aggregate_key(self._context.identity.id))
            # This node may come from an old copy of its folder. It then gets its own aggregates back by gossip, and
            # must not sign others in their place. A guest that lies about them delays only its own update.
            if submission.aggregate_seq > last_seq:
                receipt = self._make_receipt(key, "later")
            else:
                receipt = self._submit(record.body, submission.was_downloaded)
            receipt = replace(receipt, awaited_seq=last_seq + self._count_aggregates_until(record.body))
        if receipt.is_refusal:
            others = self._peers.list_own_addresses(ledger.records.sealers_in_turn[:MAX_OTHER_AGGREGATORS])
            receipt = replace(receipt, other_aggregators=tuple(map(to_peer_info, others)))
        elif submission.tokens is not None and key in self.slots.holders:
            self.log.add_report(key, submission.tokens)
        previous_s = self.log.swap_start_time(key, submission.start_time_s)
        return replace(receipt, follows_older_process=previous_s < submission.start_time_s)

    def _check_in(self, key: bytes) -> Receipt:
        """Renew the slot of `key`, or give it one if one is free."""
        if not self.is_admitted(key) and key not in self._context.ledger.roster.banned:
            return self._make_receipt(key, "unapproved")
        has_slot = self.is_admitted(key) and self.slots.take(key)
        if self._get_held(key):
            return self._make_receipt(key, "downloading" if key in self.downloading else "queued")
        return self._make_receipt(key, "ready" if has_slot else "full")

    def _submit(self, update: Update, was_downloaded: bool) -> Receipt:
        """Start to download a fragment whose signature is valid, if it may count and its guest has a slot."""
        key = update.signer
        index = update.fragment
        held = self._get_held(key).get(index)
        if held is not None and held.seq == update.seq:
            return self._make_receipt(key, "queued" if key in self.cohorts[index] else "downloading")
        if any(outcome.seq == update.seq and outcome.fragment == index for outcome in self.log.get_outcomes(key)):
            return self._make_receipt(key, "judged")

        rejection = self._check(update)
        if rejection is not None:
            # This outcome is not stored, because such submissions cost nothing and would displace the others.
            self.log.count_rejection(update, rejection)
            return self._make_receipt(key, "judged", Outcome(update.seq, rejection, index))

        if not self.is_admitted(key):
            return self._make_receipt(key, "unapproved")
        max_attempts = MAX_ESTABLISHED_ATTEMPTS if self.is_established(key) else 1
        if held is not None or key in self.downloading or self._num_attempts[index][key] >= max_attempts:
            return self._make_receipt(key, "later")
        if not self.slots.take(key) or self._count_next_cohort(index) >= MAX_AGGREGATE_ENTRIES:
            return self._make_receipt(key, "full")
        if self._may_be_merged(update, was_downloaded):
            self.log.add(update, Rejection.LOST)
            return self._make_receipt(key, "judged")
        self._num_attempts[index][key] += 1
        self.downloading[key] = update
        # A flood may have pushed the guest out of the table of peers, but its connection is still open.
        peer = self._peers.get(key)
        source = PeerAddress(id=key) if peer is None else peer.address
        self._requests.put_nowait((update, source))
        return self._make_receipt(key, "downloading")

    def _may_be_merged(self, update: Update, was_downloaded: bool) -> bool:
        """Return whether this node may have used a fragment before it restarted, without the guest learning of that.

        Only a round's list says whose work it holds, and not in which fragments. A guest's outbox holds at most one
        round, and an old copy of it may offer all of that again. So that many are in doubt after the restart.
        """
        last = self._get_inherited()
        if last is None or len(self.cohorts) == 1:
            return False
        # The clock alone does not show that a fragment is newer, because its guest may have had more records.
        if update.clock > last.clock and not was_downloaded:
            return False
        return len(self.log.get_outcomes(update.signer)) < len(self.cohorts) and not self._get_held(update.signer)

    def _count_next_cohort(self, index: int) -> int:
        num_waiting = sum(not self._is_closing(key, index) for key in self.cohorts[index])
        return num_waiting + sum(update.fragment == index for update in self.downloading.values())

    def _count_aggregates_until(self, update: Update) -> int:
        """Return how many more aggregates there can be, up to that of the cohort which has this fragment."""
        if update.fragment not in self._get_held(update.signer):
            return 0
        if self._is_closing(update.signer, update.fragment):
            return 1
        num_closing = 1 if self._closing else 0
        return num_closing + self._schedule.count_cohorts_before(update.fragment) + 1

    def _make_receipt(self, key: bytes, state: SubmissionState, *new_outcomes: Outcome) -> Receipt:
        delivered = [index for index in self._get_held(key) if not self._is_closing(key, index)]
        appointment = self._schedule.make_appointment(key, is_established=self.is_established(key), delivered=delivered)
        outcomes = (*self.log.get_outcomes(key), *new_outcomes)[-MAX_OUTCOMES:]
        return Receipt(
            state=state,
            due_s=appointment.due_s,
            max_bytes=appointment.max_bytes,
            round_s=self._schedule.round_s,
            outcomes=outcomes,
            num_aggregates=count_aggregates(self._context.ledger.records, self._context.identity.id),
        )

    def _check(self, update: Update) -> Rejection | None:
        """Return why an update must not be downloaded, or None."""
        records = self._context.ledger.records
        key = update.signer
        rejection = find_rejection(update, records)
        if rejection is not None:
            return rejection
        # A member publishes its updates itself, so this one would count twice.
        is_member = records.roster.is_member(key, update.proof) or records.is_member(key)
        if is_member or update.aggregate is not None or update.fragment >= len(self.cohorts):
            return Rejection.INVALID
        if update.delta_bytes > self._count_max_bytes(update.fragment):
            return Rejection.INVALID
        # A guest sends its fragments in order.
        earlier = [(outcome.seq, outcome.fragment) for outcome in self.log.get_outcomes(key)]
        earlier += [(held.seq, held.fragment) for held in self._get_held(key).values()]
        return Rejection.COPY if (update.seq, update.fragment) <= max(earlier, default=(0, 0)) else None

    # --- Downloading

    async def run(self, on_disk_error: Callable[[StoreError], None]) -> None:
        """Download deltas until canceled."""
        now_s = self._context.clock.monotonic_s
        permits = {True: asyncio.Semaphore(MAX_ESTABLISHED_DOWNLOADS), False: asyncio.Semaphore(MAX_NEW_DOWNLOADS)}

        async def receive(update: Update, source: Source) -> None:
            try:
                await self._download(update, source)
            except (TransportError, TimeoutError):
                # This is no rejection. The guest may have lost its connection, and can offer the update again.
                self._schedule.record_failure(update.signer)
            except StoreError as error:  # Guests must not be able to end a node by filling its disk.
                on_disk_error(error)

        async def receive_in_turn(update: Update, source: Source) -> None:
            is_established = self.is_established(update.signer)
            start_s = now_s()
            # A slow download gives up its permit, and continues until the end of the task group.
            async with asyncio.TaskGroup() as own_group, permits[is_established]:
                self._schedule.record_wait(now_s() - start_s, is_established=is_established)
                download = own_group.create_task(receive(update, source))
                await self._wait_while_fast(update.signer, download)

        def forget(key: bytes, _task: asyncio.Task[None]) -> None:
            del self.downloading[key]
            del self._tasks[key]

        async with asyncio.TaskGroup() as group:
            while True:
                update, source = await self._requests.get()
                task = group.create_task(receive_in_turn(update, source))
                task.add_done_callback(partial(forget, update.signer))
                self._tasks[update.signer] = task

    async def _wait_while_fast(self, key: bytes, download: asyncio.Task[None]) -> None:
        """Wait until the download from `key` has ended, is slow, or has lasted as long as a fragment should take."""
        interval_s = self._schedule.interval_s
        slow_s = min(SLOW_PART_S, SLOW_PART_SHARE * interval_s)
        transfers = self._context.downloader.downlink.transfers
        async with give_up_after(TRANSFER_SHARE * interval_s):
            while not download.done() and transfers.measure_wait_s(key) < slow_s:
                await asyncio.wait([download], timeout=slow_s / 4)

    async def _download(self, update: Update, source: Source) -> None:
        context = self._context
        start_s = context.clock.monotonic_s()
        async with asyncio.timeout(REQUEST_TIMEOUT_S + update.delta_bytes / FLOOR_BYTES_PER_S):
            blob = await context.downloader.download(
                update.delta_hash, update.delta_bytes, [source], ask_others=False, in_memory=True
            )
        self._schedule.record_transfer(update.signer, update.delta_bytes, context.clock.monotonic_s() - start_s)

        index = update.fragment
        stored = bytes(blob) if index == self._schedule.open_index else await self._spool(index, blob)
        try:
            delta = read_signs(stored, num_coordinates=self._schedule.fragments[index].num_coordinates)
        except InvalidData:
            self.log.add(update, Rejection.INVALID)
        else:
            num_tokens = min(update.num_tokens, get_max_update_tokens(context.ledger.records))
            self.cohorts[index][update.signer] = Submitted(update, delta, num_tokens)

    async def _spool(self, index: int, blob: Blob) -> Blob:
        if index not in self._spools or self._spools[index].is_full:
            self._spools[index] = _Spool(self._count_max_bytes(index), self._context)
        return await self._spools[index].append(blob)

    # --- Closing a cohort

    def start_closing(self) -> list[Submitted]:
        """Return the open cohort. Call `judge` for each of its fragments, and then `end_closing`."""
        index = self._schedule.open_index
        self._schedule.start_closing()
        self._closing = {(key, index) for key in self.cohorts[index]}
        self._spools.pop(index, None)  # The file is deleted together with the last delta in it.
        return list(self.cohorts[index].values())

    def judge(self, update: Update, rejection: Rejection | None) -> None:
        """Remove a fragment from the queue, and note that it was used or why it was not."""
        del self.cohorts[update.fragment][update.signer]
        self._closing.discard((update.signer, update.fragment))
        self.log.add(update, rejection)
        entry = self._get_guests().get(update.signer)
        has_failed = rejection in FAULTS
        # Each fragment claims the tokens of a whole round.
        num_tokens = 0.0 if entry is None or has_failed else entry.num_counted_tokens / len(self.cohorts)
        self.slots.record_tokens(update.signer, num_tokens, has_failed=has_failed)

    def end_closing(self, index: int) -> None:
        """Let each key try again to deliver the fragment `index`, whose cohort has closed."""
        self._closing = set()
        downloading = [key for key, update in self.downloading.items() if update.fragment == index]
        self._num_attempts[index] = Counter({*downloading, *self.cohorts[index]})

    def end_round(self, member_bytes: int) -> None:
        """Give out the free slots. `member_bytes` is the size of the members' updates since the last call."""
        late_keys = [key for key in self._tasks if not self.is_established(key) and not self._has_arrived(key)]
        too_late = set(late_keys[MAX_LATE_NEW_KEYS:])
        self._member_bytes += MEMBER_TRAFFIC_RATE * (member_bytes - self._member_bytes)
        # A fragment that waits does not protect a slot, because any key can always have one that does.
        self.slots.end_round(self._read_traffic(), self.downloading.keys() - too_late)
        for key in late_keys:
            if key in too_late or key not in self.slots.holders:
                self._tasks[key].cancel()
                del self._num_attempts[self.downloading[key].fragment][key]
        self.log.end_round()

    def _has_arrived(self, key: bytes) -> bool:
        """Return whether the download from `key` is complete, and only its task has yet to end."""
        return key in self.cohorts[self.downloading[key].fragment]


class _Spool:
    """A temporary file for the deltas of one cohort. Only the ranges that were written take disk space."""

    def __init__(self, max_delta_bytes: int, context: NodeContext) -> None:
        self._max_delta_bytes = max_delta_bytes
        self._offload = context.offload
        self._file = Scratch(MAX_AGGREGATE_ENTRIES * max_delta_bytes, context.ledger.store.folder)
        self._mapped = self._file.map(MAX_AGGREGATE_ENTRIES * max_delta_bytes)
        self._num_bytes = 0

    @property
    def is_full(self) -> bool:
        return self._num_bytes + self._max_delta_bytes > len(self._mapped)

    async def append(self, blob: Blob) -> memoryview:
        """Store `blob`, and return a view of it, which the operating system can page out."""
        start = self._num_bytes
        self._num_bytes += len(blob)
        await self._offload(self._file.write, start, blob)
        return self._mapped[start : start + len(blob)]
