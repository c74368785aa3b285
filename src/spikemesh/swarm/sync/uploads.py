"""Decide which non-members a node of a public run uploads to, and which it tells that it is busy.

A node uploads to one peer at a time, which holds its *upload permit*. That peer soon passes the blob on, so the number
of sources doubles again and again, and a fast link gives out more permits than a slow one. A permit comes with the
*grant* of one blob, or of a piece of a large one, after which the peer competes with the others again.

Two *allowances* limit the bytes and the time that a node spends on this. Hostile peers try to use them up, so each
request has a `Priority`, and must leave a reserve for the higher ones. `relaying` is the side that downloads. See
docs/design/aggregation.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TypeVar

from spikemesh.swarm.codec import PART_BYTES, GetBlob
from spikemesh.swarm.crdt import Record, Roster
from spikemesh.swarm.crdt.aggregates import (
    FRACTION_PER_ROUND,
    RELAYED_COPIES,
    compute_affordable_round_s,
    compute_round_s,
    estimate_delta_bytes,
    estimate_guest_traffic,
)
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.multipart import REQUESTS_PER_PEER
from spikemesh.swarm.sync.peers import PeerTable
from spikemesh.swarm.sync.rpc import MIN_BYTES_PER_S
from spikemesh.swarm.transport import Transport
from spikemesh.swarm.transport.base import SMALL_MESSAGE_BYTES

Value = TypeVar("Value")

WINDOW_BYTES = REQUESTS_PER_PEER * PART_BYTES
"""The most that an honest peer asks for at a time."""

TICK_S = 0.25
LINGER_S = 1.0
"""A peer keeps its permit for this long while it asks for the next part."""

FIRST_UPLINK_BYTES_PER_S = 125_000
"""A permit expires after twice the time that the node's link needs, which it assumes to be this fast at first."""

BUSY_SHARE = 0.5
MAX_BUSY_S = 60.0
"""A node uploads to non-members for at most this share of its time, and can save up this much of it."""

FIRST_GRANTS = 6
"""A guest starts with an allowance of this many grants of the largest size."""

MAX_RELAYED_COPIES = 3.0
"""A guest uploads at most this many times what it downloads. Fast links can then do most of the relaying."""

INITIAL_WEIGHTS_COPIES = 2
"""How often a newcomer passes on the initial weights. With fewer than two, a crowd would get them one by one."""

MEMBER_COPIES = 3.5
MEMBER_BYTES_PER_S = 4e9 / 86_400
"""A member's allowance grows by this many copies of each delta, and also steadily, for newcomers."""

MIN_MODEL_BYTES = 200_000_000
"""A member's allowance holds five models of at least this size."""

FIRST_COPIES = 3
MAX_SPREAD_SHARE = 1 / 4
"""A member uploads this many copies of a new delta, and leaves the rest to the guests until the next aggregate is due.

That is at most this share of a round. It then serves any guest without it, as the copies may have been withheld.
"""

NEWCOMER_QUIET_S = 60.0
"""A newcomer that has not asked for this long is passed over."""

MAX_REMEMBERED = 1024
"""The most keys, and the most deltas, whose past uploads a node remembers."""

MAX_COUNTED_GRANTS = 256
"""A node halves its counts of past grants whenever they exceed this in total."""


def compute_relayed_copies(roster: Roster) -> float:
    """Return how many bytes a guest may relay for each that it downloads, which is what its monthly limit leaves."""
    num_coordinates = roster.genesis.num_coordinates
    num_aggregators = max(1, len(roster.sealers))
    spare_share = compute_round_s(roster) / compute_affordable_round_s(num_coordinates, num_aggregators) - 1
    if spare_share < 0:  # The organizer has set shorter rounds, in which the limit would leave too little.
        return MAX_RELAYED_COPIES
    traffic = estimate_guest_traffic(num_coordinates, num_aggregators)
    spare_copies = spare_share * sum(traffic) / traffic.download_bytes
    return min(RELAYED_COPIES + spare_copies, MAX_RELAYED_COPIES)


class Priority(IntEnum):
    """The priority of a request, highest first. The *model* is the initial weights and the chunks."""

    ESTABLISHED = 0
    """An established guest asks for a delta, or for another blob that is not part of the model."""
    SLOT = 1
    """Another guest with a slot at this node does."""
    SENIOR = 2
    """Of the newcomers that ask this node for the model, the one with the oldest slot does."""
    NEW = 3
    """Any other key asks for a delta, or another newcomer with a slot for the model.

    At a node without slots, the newcomer that has got the most of the model so far asks for more.
    """
    LAST = 4
    """Any other key asks for the model, or a key has taken far more than its share of the deltas."""


@dataclass(kw_only=True)
class _Allowance:
    """A token bucket. A request must leave one `reserve` for each higher priority."""

    level: float
    maximum: float
    reserve: float

    def add(self, amount: float) -> None:
        self.level = min(self.level + amount, self.maximum)

    def covers(self, amount: float, priority: Priority) -> bool:
        return self.level - amount >= priority * self.reserve


class _Usage:
    """How many grants each of the keys that ask has got lately."""

    def __init__(self) -> None:
        self._counts: dict[bytes, float] = {}
        self._num_fair = 0.0
        """The grants to keys that were not greedy. One greedy key could otherwise raise the mean for its friends."""

    def is_greedy(self, key: bytes) -> bool:
        """Return whether `key` has got more than twice the mean. A key that is always refused lowers that mean."""
        count = self._counts.get(key, 0.0)
        _remember(self._counts, key, count)
        mean = self._num_fair / len(self._counts)
        return count > 2 * mean + 0.5

    def count_grant(self, key: bytes) -> None:
        if not self.is_greedy(key):
            self._num_fair += 1
        self._counts[key] += 1
        if self._num_fair > MAX_COUNTED_GRANTS:
            self._num_fair /= 2
            self._counts = {other: count / 2 for other, count in self._counts.items()}


@dataclass(kw_only=True)
class _Delta:
    first_granted_s: float
    sent_bytes: int = 0


@dataclass(kw_only=True)
class _Newcomer:
    asked_s: float
    """When it last asked for a part of the model."""
    sent_bytes: int = 0


@dataclass(kw_only=True)
class _Permit:
    priority: Priority
    taken_s: float
    asked_s: float = 0.0
    active_s: float = 0.0
    """When the peer last asked, or was last seen to be receiving."""
    sent_bytes: int = 0
    digest: bytes = b""
    remaining_bytes: int = 0
    """How much of the blob with this hash the peer has been granted, and has not asked for yet."""


class _Link:
    """Shares a node's uplink between the holders of permits, the node's own update and the rest of the household."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._bytes_per_s: float = FIRST_UPLINK_BYTES_PER_S
        self.permits: dict[bytes, _Permit] = {}
        self.time = _Allowance(level=MAX_BUSY_S, maximum=MAX_BUSY_S, reserve=MAX_BUSY_S / 6)
        self.own_requests_s: dict[bytes, float] = {}
        """When each aggregator last asked for a part of this guest's own update."""

    def is_sending_own_update(self, now_s: float) -> bool:
        requests = self.own_requests_s.items()
        return any(now_s < asked_s + TICK_S or self._transport.is_sending(key) for key, asked_s in requests)

    def has_time(self, num_bytes: int, priority: Priority) -> bool:
        """Return whether there is time for `num_bytes`, or at least as much as the lowest priority can ever have."""
        max_s = self.time.maximum - Priority.LAST * self.time.reserve
        return self.time.covers(min(num_bytes / self._bytes_per_s, max_s), priority)

    def is_free(self, peer_id: bytes, priority: Priority) -> bool:
        """Return whether a peer may have a permit. It does not wait for a holder with a lower priority."""
        return all(permit.priority > priority for holder, permit in self.permits.items() if holder != peer_id)

    def release_permits(self, now_s: float) -> None:
        """Release the permits of the peers that have finished or left, and of those that take too long."""
        for holder, permit in list(self.permits.items()):
            if self._transport.is_sending(holder):
                permit.active_s = now_s
            linger_s = LINGER_S if permit.remaining_bytes else TICK_S / 2
            if now_s > permit.active_s + linger_s:
                duration_s = permit.active_s + TICK_S - permit.taken_s
                self._release(holder, permit.sent_bytes / duration_s)
            elif now_s > self._compute_expiry_s(permit):
                self._release(holder, 0.0)

    def _compute_expiry_s(self, permit: _Permit) -> float:
        """A peer gains no time by asking for single bytes, or for everything at once."""
        all_parts_s = permit.taken_s + 2 * permit.sent_bytes / self._bytes_per_s
        last_parts_s = permit.asked_s + 2 * WINDOW_BYTES / self._bytes_per_s
        return min(all_parts_s, last_parts_s) + LINGER_S

    def _release(self, holder: bytes, bytes_per_s: float) -> None:
        """The peer may have been the slow side, so the link's estimate falls only slowly, and not for a stranger."""
        permit = self.permits.pop(holder)
        lowest_share = 0.75 if permit.priority <= Priority.SLOT else 1.0
        lowest = max(lowest_share * self._bytes_per_s, MIN_BYTES_PER_S)
        self._bytes_per_s = min(max(bytes_per_s, lowest), 4 * self._bytes_per_s)


class Uploads:
    """The upload permits and the allowances of a node.

    Attributes:
        favored_keys: The non-members that come before other new keys, the most favored one first. An aggregator
            puts its slots' holders here.
    """

    def __init__(self, context: NodeContext, peers: PeerTable, transport: Transport) -> None:
        self._context = context
        self._is_established = peers.is_established
        self._link = _Link(transport)
        self._has_permits = asyncio.Event()
        # New keys are free, so they must not make the node forget what the established ones have taken.
        self._usage = {True: _Usage(), False: _Usage()}
        self._deltas: dict[bytes, _Delta] = {}
        self._newcomers: dict[bytes, _Newcomer] = {}
        self.favored_keys: Collection[bytes] = ()

        genesis = context.ledger.genesis
        fragment_coordinates = genesis.num_coordinates // genesis.num_fragments
        aggregate_bytes = estimate_delta_bytes(fragment_coordinates, FRACTION_PER_ROUND)
        self._grant_bytes = int(max(2 * aggregate_bytes, WINDOW_BYTES))  # Fragments differ in size.
        self._model_bytes = max(2.5 * genesis.init_bytes, MIN_MODEL_BYTES)  # The chunks are larger than the weights.

        first_bytes = FIRST_GRANTS * self._grant_bytes
        max_bytes = first_bytes + INITIAL_WEIGHTS_COPIES * genesis.init_bytes
        self._guest_bytes = _Allowance(level=first_bytes, maximum=max_bytes, reserve=self._grant_bytes)
        full_bytes = len(Priority) * self._model_bytes
        self._member_bytes = _Allowance(level=full_bytes, maximum=full_bytes, reserve=self._model_bytes)
        self._credited_bytes = 0
        self._credited_s = context.clock.monotonic_s()

    async def run(self) -> None:
        """Watch the permits until canceled."""
        clock = self._context.clock
        self._credit_downloads(INITIAL_WEIGHTS_COPIES)  # A node downloads nothing else before it runs.
        while True:
            await self._has_permits.wait()
            while self._link.permits:
                await clock.sleep(TICK_S)
                self._credit_time()
                self._link.time.add(-TICK_S)
                self._link.release_permits(clock.monotonic_s())
            self._has_permits.clear()

    def count_records(self, records: Sequence[Record]) -> None:
        """Let a member upload the deltas of records that have joined its tail."""
        self._member_bytes.add(MEMBER_COPIES * sum(record.body.delta_bytes for record in records))

    def make_way(self, aggregator: bytes) -> None:
        """Relay nothing while an aggregator downloads this guest's own update, which needs no permit or allowance."""
        self._link.own_requests_s[aggregator] = self._context.clock.monotonic_s()

    def admit(self, peer_id: bytes, request: GetBlob, total_bytes: int) -> bool:
        """Return whether to send a non-member a part of a blob of `total_bytes` now. If so, it is counted as sent."""
        now_s = self._context.clock.monotonic_s()
        self._credit_time()
        self._credit_downloads(compute_relayed_copies(self._context.ledger.roster))
        rest_bytes = max(0, total_bytes - request.offset)
        num_bytes = min(request.length, rest_bytes)

        if total_bytes <= SMALL_MESSAGE_BYTES:  # It does not occupy the link, and so needs no permit.
            if not self._bytes.covers(num_bytes, self._choose_priority(peer_id, request.hash, now_s)):
                return False
            self._bytes.add(-num_bytes)
            return True
        if self._link.is_sending_own_update(now_s):
            return False

        # Only a whole delta can be passed on. If many peers each got pieces of many deltas, nothing would spread.
        permit = self._link.permits.get(peer_id)
        if permit is not None and permit.remaining_bytes and permit.digest != request.hash:
            return False
        if permit is None or permit.remaining_bytes < max(num_bytes, 1):
            grant_bytes = max(num_bytes, min(rest_bytes, self._grant_bytes))
            priority = self._choose_priority(peer_id, request.hash, now_s)
            has_room = self._bytes.covers(grant_bytes, priority) and self._link.has_time(grant_bytes, priority)
            if not has_room or not self._link.is_free(peer_id, priority):
                return False
            if self._has_seeded(request.hash, total_bytes, priority):
                return False
            permit = self._grant(peer_id, request.hash, grant_bytes, priority)
        elif not (self._bytes.covers(num_bytes, permit.priority) and self._link.time.covers(0, permit.priority)):
            return False

        permit.remaining_bytes -= num_bytes
        if request.hash in self._deltas:
            self._deltas[request.hash].sent_bytes += num_bytes
        elif peer_id in self._newcomers:  # It must not stay first for long by asking for single bytes.
            self._newcomers[peer_id].sent_bytes += max(num_bytes, WINDOW_BYTES // 16)
        permit.sent_bytes += num_bytes
        permit.asked_s = now_s
        permit.active_s = now_s
        self._bytes.add(-num_bytes)
        return True

    @property
    def _bytes(self) -> _Allowance:
        return self._member_bytes if self._context.is_member else self._guest_bytes

    def _credit_time(self) -> None:
        elapsed_s = self._context.clock.monotonic_s() - self._credited_s
        self._credited_s += elapsed_s
        self._link.time.add(BUSY_SHARE * elapsed_s)
        self._member_bytes.add(MEMBER_BYTES_PER_S * elapsed_s)

    def _credit_downloads(self, num_copies: float) -> None:
        new_bytes = self._context.downloader.num_downloaded_bytes - self._credited_bytes
        self._credited_bytes += new_bytes
        self._guest_bytes.add(num_copies * new_bytes)

    def _is_model(self, digest: bytes) -> bool:
        """Return whether only a newcomer needs this blob. Every node needs the deltas and the pages."""
        ledger = self._context.ledger
        if digest not in ledger.manifest.signed.blobs:
            return digest == ledger.genesis.init_hash
        return all(blob.hash != digest for blob in ledger.manifest.body.pages_and_buffers)

    def _choose_priority(self, peer_id: bytes, digest: bytes, now_s: float) -> Priority:
        if self._is_model(digest):
            return self._choose_newcomer_priority(peer_id, now_s)
        is_established = self._is_established(peer_id)
        if self._usage[is_established].is_greedy(peer_id):
            return Priority.LAST
        if is_established:
            return Priority.ESTABLISHED
        return Priority.SLOT if peer_id in self.favored_keys else Priority.NEW

    def _choose_newcomer_priority(self, peer_id: bytes, now_s: float) -> Priority:
        """If all newcomers took turns, none would have the whole model, and could pass it on, until all have it."""
        if self.favored_keys and peer_id not in self.favored_keys:
            return Priority.LAST
        newcomer = self._newcomers.get(peer_id, _Newcomer(asked_s=now_s))
        newcomer.asked_s = now_s
        _remember(self._newcomers, peer_id, newcomer)
        if newcomer.sent_bytes > self._model_bytes:
            return Priority.LAST

        waiting = {
            key: other.sent_bytes
            for key, other in self._newcomers.items()
            if other.sent_bytes <= self._model_bytes and now_s < other.asked_s + NEWCOMER_QUIET_S
        }
        if not self.favored_keys:
            return Priority.NEW if newcomer.sent_bytes == max(waiting.values()) else Priority.LAST
        senior = next(key for key in self.favored_keys if key in waiting)
        return Priority.SENIOR if peer_id == senior else Priority.NEW

    def _has_seeded(self, digest: bytes, total_bytes: int, priority: Priority) -> bool:
        """Return whether this member leaves a delta to the guests for now. Most of the first copies are for its own."""
        delta = self._deltas.get(digest)
        if delta is None or not self._context.is_member:
            return False
        roster = self._context.ledger.roster
        spread_s = compute_round_s(roster) * min(1 / roster.genesis.num_fragments, MAX_SPREAD_SHARE)
        is_new = self._context.clock.monotonic_s() < delta.first_granted_s + spread_s
        num_copies = FIRST_COPIES if priority <= Priority.SLOT else 1
        return is_new and delta.sent_bytes >= num_copies * total_bytes

    def _grant(self, peer_id: bytes, digest: bytes, grant_bytes: int, priority: Priority) -> _Permit:
        """Give a peer a permit, or extend the one that it has."""
        now_s = self._context.clock.monotonic_s()
        if not self._is_model(digest):
            self._usage[self._is_established(peer_id)].count_grant(peer_id)
            _remember(self._deltas, digest, self._deltas.get(digest, _Delta(first_granted_s=now_s)))

        permit = self._link.permits.setdefault(peer_id, _Permit(priority=priority, taken_s=now_s))
        permit.priority = priority
        permit.digest = digest
        permit.remaining_bytes = grant_bytes
        self._has_permits.set()
        return permit


def _remember(table: dict[bytes, Value], key: bytes, value: Value) -> None:
    """Store a value. In a full table, it replaces the one that was stored longest ago."""
    table.pop(key, None)
    table[key] = value
    if len(table) > MAX_REMEMBERED:
        del table[next(iter(table))]
