"""Find the branches that workers have trained without contact, and give each its share of the model.

Two branches learn much the same things, so their sum would overshoot. They are averaged instead, as in federated
averaging (McMahan et al. 2017): each update's weight is multiplied by its branch's *share* of the updates. Very long
branches drift too far apart for that, so the largest of them counts alone.

Branches show in the updates' version vectors. A *stretch* is a series of one worker's rounds during which it received
nothing new from some other worker. If that other worker had such a stretch at the same time, the two *conflict*, and
the updates on each side of the conflict are *rivals* of those on the other. See docs/design/membership.md.

The aggregates of one aggregator count as the updates of one worker. It takes `num_fragments` of them to make a round.
"""

from __future__ import annotations

import heapq
import struct
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import combinations, groupby
from typing import NamedTuple

from spikemesh.swarm.crdt.records import FULL_SHARE, Record, Update

MAX_WORKERS = 256
"""The most workers that a version vector lists, and that are compared with each other. It bounds size and time."""

KEY_PREFIX_BYTES = 4
MAX_SEQ = 2**32 - 1
VECTOR_ENTRY = struct.Struct(f">{KEY_PREFIX_BYTES}sIH")
"""An entry of an encoded version vector: the start of a worker's key, a sequence number, and its timeline's id or 0."""

MIN_SHORTER_ROUNDS = 2
MIN_LONGER_ROUNDS = 3
"""The lengths from which two stretches conflict. Below them, the sum of both sides is about as good as their mean."""

MAX_AVERAGED_ROUNDS = 16
"""The two sides of a conflict are not averaged if one of them has more rounds than this.

Early in a run, the average becomes worse than either side at about this length.
"""

MAX_ORDINARY_DELAY_S = 20
"""A conflict that has lasted no longer than this is always averaged.

With very short rounds, the wait for the next poll of a bucket would otherwise discard updates all the time.
"""

SHARE_BITS = 4
"""Shares are rounded to this many significant bits, because a node must add a delta again if its share changes."""

MAX_COMPARED_STRETCHES = 4
"""A stretch is compared with this many of the other worker's, so that the time stays linear in the number of updates.

One is not enough, because the first may consist of the updates that were in flight when contact was lost.
"""


class VersionVector:
    """A decoded `Update.version_vector`: the newest update of each other worker that the signer had received."""

    def __init__(self, update: Update) -> None:
        self._seqs = {prefix: seq for prefix, seq, _ in VECTOR_ENTRY.iter_unpack(update.version_vector or b"")}
        # A full vector may omit a worker. Its updates then count as received, so that they cause no false conflict.
        self._unlisted_seq = MAX_SEQ if len(self._seqs) == MAX_WORKERS else 0

    def get_seq(self, key: bytes) -> int:
        """Return the sequence number of the newest received update of the worker `key`, or 0 if there is none."""
        return int(self._seqs.get(key[:KEY_PREFIX_BYTES], self._unlisted_seq))


def encode_version_vector(latest: Iterable[Update]) -> bytes:
    """Return the version vector of a worker that has received these updates, which are the latest of each other one."""
    entries = {}
    for update in _select_recent(latest):
        prefix = update.worker[:KEY_PREFIX_BYTES]
        timeline_id = 0 if update.timeline is None else update.timeline.id
        entries[prefix] = VECTOR_ENTRY.pack(prefix, min(update.seq, MAX_SEQ), timeline_id)
    return b"".join(entries[prefix] for prefix in sorted(entries))


def _select_recent(updates: Iterable[Update]) -> list[Update]:
    versioned = (update for update in updates if update.version_vector is not None)
    return heapq.nlargest(MAX_WORKERS, versioned, key=lambda update: (update.clock, update.worker))


# --- Shares


def count_updates(records: Iterable[Record]) -> int:
    """Return the size of a branch. A round of aggregates counts as the guests' rounds in it, and as at least one."""
    return sum(max(1, sum(record.body.counts.values())) for record in records if record.body.ends_round)


class Side(NamedTuple):
    """One worker's updates in a conflict.

    Attributes:
        sizes: The `count_updates` of each record, by id and oldest first.
        num_updates: The total of `sizes`. It is at least 1, even if no aggregate of the side lists its guests.
        is_long: Whether the side has drifted too far to be averaged.
    """

    worker: bytes
    sizes: Mapping[bytes, int]
    num_updates: int
    is_long: bool

    @property
    def ids(self) -> Iterable[bytes]:
        return self.sizes.keys()

    @property
    def first_id(self) -> bytes:
        return next(iter(self.sizes))

    def without(self, record_ids: set[bytes]) -> Side:
        sizes = {record_id: size for record_id, size in self.sizes.items() if record_id not in record_ids}
        return self._replace(sizes=sizes, num_updates=max(1, sum(sizes.values())))


Conflict = tuple[Side, Side]


class _Branch(NamedTuple):
    """The number of updates on an update's own branch and among its rivals. The id of an update breaks ties."""

    num_updates: int
    tie_breaker: bytes
    num_rivals: int


def compute_shares(conflicts: Sequence[Conflict]) -> dict[bytes, int]:
    """Return the share of each update in `conflicts`, by id."""
    # In a long conflict, the side that belongs to the smaller branch loses.
    branches = _measure_branches(conflicts)
    losers = set[bytes]()
    for conflict in conflicts:
        if any(side.is_long for side in conflict):
            loser = min(conflict, key=lambda side: max(branches[record_id] for record_id in side.ids))
            losers.update(loser.ids)
    shares = {record_id: 0 if record_id in losers else FULL_SHARE for record_id in branches}

    # The other conflicts are averaged, as far as their updates still count.
    remaining = []
    for one, other in conflicts:
        rest = one.without(losers)
        other_rest = other.without(losers)
        if rest.sizes and other_rest.sizes:
            remaining.append((rest, other_rest))
    for record_id, branch in _measure_branches(remaining).items():
        share = FULL_SHARE * branch.num_updates // (branch.num_updates + branch.num_rivals)
        step = 1 << max(0, share.bit_length() - SHARE_BITS)
        shares[record_id] = (share + step // 2) // step * step
    return shares


def _measure_branches(conflicts: Iterable[Conflict]) -> dict[bytes, _Branch]:
    """Return the branch of each update in `conflicts`, by id.

    No update names its branch, so it is found as the rivals of the update's rivals. If Ada and Bo both conflict with
    Di, then Di's rivals are Ada's branch.
    """
    rivals = defaultdict[bytes, list[Side]](list)
    for one, other in conflicts:
        for record_id in one.ids:
            rivals[record_id].append(other)
        for record_id in other.ids:
            rivals[record_id].append(one)

    def measure(side: Side) -> tuple[int, bytes]:
        return side.num_updates, side.first_id

    branches = {}
    for record_id, sides in rivals.items():
        largest_rival = max(sides, key=measure)
        # If there is a third branch, it is among the rivals of both, and must be left out.
        rival_workers = {side.worker for side in sides}
        own = [side for side in rivals[largest_rival.first_id] if side.worker not in rival_workers]
        branches[record_id] = _Branch(
            num_updates=sum(side.num_updates for side in own),
            tie_breaker=max(own, key=measure).first_id,
            num_rivals=sum(side.num_updates for side in sides),
        )
    return branches


def select_connected(conflicts: Sequence[Conflict], record_ids: Iterable[bytes]) -> list[Conflict]:
    """Return the conflicts that involve these updates, or their rivals, or the rivals of those, and so on."""
    by_update = defaultdict[bytes, list[int]](list)
    for index, (one, other) in enumerate(conflicts):
        for record_id in (*one.ids, *other.ids):
            by_update[record_id].append(index)
    selected = set[int]()
    pending = list(record_ids)
    while pending:
        for index in by_update.pop(pending.pop(), ()):
            if index not in selected:
                selected.add(index)
                one, other = conflicts[index]
                pending += (*one.ids, *other.ids)
    return [conflicts[index] for index in sorted(selected)]


# --- Conflicts


class _Link(NamedTuple):
    """One update in a worker's chain of updates, with its `count_updates` and its decoded version vector."""

    record: Record
    seq: int
    size: int
    vector: VersionVector


class _Stretch(NamedTuple):
    """Consecutive updates of one worker, all of which had received some other worker's updates up to `received_seq`."""

    received_seq: int
    links: list[_Link]
    links_per_round: int

    @property
    def num_rounds(self) -> int:
        return len(self.links) // self.links_per_round

    def count_unseen_by(self, other: _Stretch) -> int:
        """Return how many of the updates the other worker had not received during `other`. They are the last ones."""
        return len(self.links) - bisect_right(self.links, other.received_seq, key=lambda link: link.seq)

    def pop_side(self, worker: bytes, count: int) -> Side:
        """Remove the last `count` updates, and return them as one side of a conflict."""
        links = self.links[-count:]
        del self.links[-count:]
        duration_s = links[-1].record.body.time_s - links[0].record.body.time_s
        sizes = {link.record.id: link.size for link in links}
        is_long = count // self.links_per_round > MAX_AVERAGED_ROUNDS and duration_s > MAX_ORDINARY_DELAY_S
        return Side(worker, sizes, max(1, sum(sizes.values())), is_long)


def find_conflicts(records: Iterable[Record], num_fragments: int) -> list[Conflict]:
    """Return the conflicts among `records`, whose order has no effect.

    An update is in at most one conflict with each other worker, and larger conflicts come first. Otherwise, a worker
    that only sends would conflict with every short stretch of a faster worker, although that one builds on its updates.
    """
    chains = _group_by_worker(records, min_length=MIN_SHORTER_ROUNDS)
    conflicts = []
    for worker, other_worker in combinations(chains, 2):
        stretches = _find_stretches(chains[worker], other_worker, num_fragments, MIN_SHORTER_ROUNDS)
        if not stretches:
            continue
        other_stretches = _find_stretches(chains[other_worker], worker, num_fragments, MIN_SHORTER_ROUNDS)
        pairs = list(_pair_stretches(stretches, other_stretches))
        pairs += [(one, other) for other, one in _pair_stretches(other_stretches, stretches)]
        for one, other in sorted(pairs, key=_measure_pair, reverse=True):
            count = one.count_unseen_by(other)
            other_count = other.count_unseen_by(one)
            if _are_long_enough(count // one.links_per_round, other_count // other.links_per_round):
                side = one.pop_side(worker, count)
                other_side = other.pop_side(other_worker, other_count)
                conflicts.append((side, other_side))
    return conflicts


def find_waiting(
    tail: Iterable[Record], sealed_latest: Iterable[Update], lowered: Container[bytes], num_fragments: int
) -> frozenset[bytes]:
    """Return the ids of the updates in `tail` that may conflict with sealed ones, whose shares only a sealer can lower.

    A false alarm lasts until the next seal, because the sealer reads the history and finds the true conflicts.

    Args:
        sealed_latest: Each worker's last sealed update. This stands in for the history, which is not read.
        lowered: The workers whose last sealed update has less than the full share.
        num_fragments: The number of aggregates in a round.
    """
    chains = _group_by_worker(tail, min_length=1)
    if not chains:
        return frozenset()
    sealed = {update.worker: update for update in _select_recent(sealed_latest)}

    waiting = set[bytes]()
    for worker, chain in chains.items():
        own = sealed.get(worker)
        own_vector = None if own is None else VersionVector(own)
        # A member's sealed update is one more round of its stretch. Aggregates may take over a round to arrive, so
        # sealed ones count only if they are known to be on a branch. Even one more fragment must then join them.
        num_sealed_rounds = 1
        if own is not None and own.aggregate is not None:
            num_sealed_rounds = MIN_LONGER_ROUNDS if worker in lowered else 0
        for other in sealed.keys() - {worker}:
            for stretch in _find_stretches(chain, other, num_fragments, min_rounds=0):
                num_unseen = sealed[other].seq - stretch.received_seq
                num_other_rounds = num_unseen // _count_per_round(sealed[other], num_fragments)
                num_rounds = stretch.num_rounds
                # A branch arrives in any order, so a seal may already have taken earlier or later rounds of it.
                continues_sealed = own_vector is not None and own_vector.get_seq(other) == stretch.received_seq
                precedes_sealed = own is not None and own.seq > stretch.links[-1].seq
                if continues_sealed or precedes_sealed:
                    num_rounds += num_sealed_rounds
                if _are_long_enough(num_rounds, num_other_rounds):
                    waiting.update(link.record.id for link in stretch.links)
    return frozenset(waiting)


def _group_by_worker(records: Iterable[Record], min_length: int) -> dict[bytes, list[_Link]]:
    """Return the updates of each worker that has at least `min_length`, in order. The busiest workers come first."""
    by_worker = defaultdict[bytes, list[Record]](list)
    for record in records:
        if record.body.version_vector is not None:
            by_worker[record.body.worker].append(record)
    busiest = heapq.nlargest(MAX_WORKERS, by_worker, key=lambda key: (len(by_worker[key]), key))

    chains = {}
    for key in busiest:
        if len(by_worker[key]) >= min_length:
            ordered = sorted(by_worker[key], key=lambda record: (record.body.seq, record.id))
            chains[key] = [_make_link(record) for record in ordered]
    return chains


def _make_link(record: Record) -> _Link:
    return _Link(record, record.body.seq, count_updates([record]), VersionVector(record.body))


def _count_per_round(update: Update, num_fragments: int) -> int:
    """Return how many records the worker of `update` publishes in one round."""
    return 1 if update.aggregate is None else num_fragments


def _find_stretches(chain: Sequence[_Link], other: bytes, num_fragments: int, min_rounds: int) -> list[_Stretch]:
    """Return the stretches of at least `min_rounds` without news of `other` in one worker's `chain`."""
    links_per_round = _count_per_round(chain[0].record.body, num_fragments)
    groups = groupby(chain, key=lambda link: link.vector.get_seq(other))
    stretches = (_Stretch(received_seq, list(links), links_per_round) for received_seq, links in groups)
    return [stretch for stretch in stretches if stretch.num_rounds >= min_rounds]


def _pair_stretches(ones: list[_Stretch], others: list[_Stretch]) -> Iterator[tuple[_Stretch, _Stretch]]:
    """Pair each of `ones` with the first few of `others` that it had not received."""
    for one in ones:
        first = bisect_right(others, one.received_seq, key=lambda other: other.links[-1].seq)
        for other in others[first : first + MAX_COMPARED_STRETCHES]:
            yield one, other


def _measure_pair(pair: tuple[_Stretch, _Stretch]) -> int:
    one, other = pair
    return one.count_unseen_by(other) * other.count_unseen_by(one)


def _are_long_enough(num_rounds: int, num_other_rounds: int) -> bool:
    shorter, longer = sorted((num_rounds, num_other_rounds))
    return shorter >= MIN_SHORTER_ROUNDS and longer >= MIN_LONGER_ROUNDS
