"""Find the branches that workers have trained without contact, and give each its share of the model.

Two branches learn much the same things, so their sum would overshoot. They are averaged instead, as in federated
averaging (McMahan et al. 2017): each update's weight is multiplied by its branch's *share* of the updates. Very
long branches drift too far apart for that, so the largest of them counts alone.

Branches show in the updates' version vectors. A *silence* is a series of one worker's updates that had no news of some
other worker. Two workers' silences about each other *conflict* if both are long, and each side of the conflict then
holds the *rivals* of the other. See docs/design/partitions.md.
"""

from __future__ import annotations

import heapq
import struct
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations, groupby
from typing import NamedTuple

from spikemesh.swarm.crdt.records import FULL_SHARE, Record, Update

MAX_WORKERS = 256
"""The most workers that a version vector lists, and that are compared with each other. It bounds size and time."""

KEY_PREFIX_BYTES = 4
MAX_SEQ = 2**32 - 1
VECTOR_ENTRY = struct.Struct(f">{KEY_PREFIX_BYTES}sI")
"""An entry of an encoded version vector: the start of a worker's key, and a sequence number."""

MIN_SHORTER_ROUNDS = 2
MIN_LONGER_ROUNDS = 3
"""The lengths from which two silences conflict. Below them, the sum of both sides is about as good as their average."""

MAX_AVERAGED_ROUNDS = 16
"""Branches are not averaged if a worker has trained more rounds than this on one of them.

In `python -m benchmarks partitions`, the average becomes worse than either side at about this length, early in a run.
"""

SHARE_BITS = 4
"""Shares are rounded to this many significant bits, because a node must add a delta again if its share changes."""

MAX_COMPARED_SILENCES = 4
"""A silence is compared with this many of the other worker's, so that the time stays linear in the number of updates.

One is not enough, because the first may consist of the updates that were in flight when contact was lost.
"""


class VersionVector:
    """A decoded `Update.version_vector`: the newest update of each other worker that a worker had merged."""

    def __init__(self, encoded: bytes) -> None:
        self._seqs: dict[bytes, int] = dict(VECTOR_ENTRY.iter_unpack(encoded))
        # A full vector may have had no room for a worker. Assuming that it is merged leaves all shares as they are.
        self._unlisted_seq = MAX_SEQ if len(self._seqs) == MAX_WORKERS else 0

    def get_seq(self, key: bytes) -> int:
        """Return the sequence number of the newest merged update of the worker `key`, or 0 if there is none."""
        return self._seqs.get(key[:KEY_PREFIX_BYTES], self._unlisted_seq)


def encode_version_vector(latest: Iterable[Update]) -> bytes:
    """Return the version vector of a worker that has merged these updates, which are the latest of each other one."""
    seqs = {update.signer[:KEY_PREFIX_BYTES]: min(update.seq, MAX_SEQ) for update in _select_recent(latest)}
    return b"".join(VECTOR_ENTRY.pack(prefix, seqs[prefix]) for prefix in sorted(seqs))


def has_merged(update: Update, others: Iterable[Update]) -> bool:
    """Return whether the worker of `update` had received any of `others` from another worker."""
    if update.version_vector is None:
        return False
    vector = VersionVector(update.version_vector)
    return any(other.signer != update.signer and other.seq <= vector.get_seq(other.signer) for other in others)


def _select_recent(updates: Iterable[Update]) -> list[Update]:
    versioned = (update for update in updates if update.version_vector is not None)
    return heapq.nlargest(MAX_WORKERS, versioned, key=lambda update: (update.clock, update.signer))


class _Round(NamedTuple):
    """An update with its decoded version vector."""

    id: bytes
    seq: int
    vector: VersionVector


class _Silence(NamedTuple):
    """Consecutive rounds of one worker, all of which had merged some other worker's updates up to `merged_seq`."""

    merged_seq: int
    rounds: list[_Round]

    def count_after(self, seq: int) -> int:
        """Return how many of the rounds have a higher sequence number than `seq`. They are the last ones."""
        return len(self.rounds) - bisect_right(self.rounds, seq, key=lambda round: round.seq)


class _Side(NamedTuple):
    """One worker's rounds in a conflict: their number, and the id of the first."""

    num_rounds: int
    first_id: bytes


class _Branch(NamedTuple):
    """The size of a branch, and the most rounds of one worker on it. The id of an update breaks ties."""

    num_updates: int
    longest_rounds: int
    tie_breaker: bytes


def compute_shares(records: Iterable[Record]) -> dict[bytes, int]:
    """Return the share of each of `records` that has rivals among them, by id. The order of `records` has no effect."""
    chains = _group_by_worker(records, min_rounds=MIN_SHORTER_ROUNDS)

    # For each update, collect its rivals by their worker.
    rivals = defaultdict[bytes, dict[bytes, _Side]](dict)
    for one, other in combinations(chains, 2):
        silences = _find_silences(chains[one], other, MIN_SHORTER_ROUNDS)
        other_silences = _find_silences(chains[other], one, MIN_SHORTER_ROUNDS)
        for rounds, other_rounds in _find_conflicts(silences, other_silences):
            side = _Side(len(rounds), rounds[0].id)
            other_side = _Side(len(other_rounds), other_rounds[0].id)
            for round in rounds:
                rivals[round.id][other] = other_side
            for round in other_rounds:
                rivals[round.id][one] = side

    branches = {record_id: _describe_branch(sides, rivals) for record_id, sides in rivals.items()}
    shares = {}
    for record_id, sides in rivals.items():
        own = branches[record_id]
        others = [branches[side.first_id] for side in sides.values()]
        if any(branch.longest_rounds > MAX_AVERAGED_ROUNDS for branch in (own, *others)):
            shares[record_id] = FULL_SHARE if own > max(others) else 0
        else:
            num_rivals = sum(side.num_rounds for side in sides.values())
            shares[record_id] = _round_share(FULL_SHARE * own.num_updates // (own.num_updates + num_rivals))
    return shares


def _describe_branch(sides: Mapping[bytes, _Side], rivals: Mapping[bytes, Mapping[bytes, _Side]]) -> _Branch:
    """Describe the branch of an update whose rivals are `sides`. It is what the largest of them conflicts with."""
    largest = max(sides.values())
    # With three branches, that includes the third one, whose workers must be left out.
    own = [side for worker, side in rivals[largest.first_id].items() if worker not in sides]
    longest = max(own)
    return _Branch(sum(side.num_rounds for side in own), longest.num_rounds, longest.first_id)


def _round_share(share: int) -> int:
    step = 1 << max(0, share.bit_length() - SHARE_BITS)
    return (share + step // 2) // step * step


def find_waiting(tail: Iterable[Record], sealed_latest: Iterable[Update]) -> frozenset[bytes]:
    """Return the ids of the updates in `tail` that conflict with sealed ones, whose shares only a sealer can lower.

    A false alarm does no lasting harm, because the sealer then reads the history and computes the true shares.

    Args:
        sealed_latest: Each worker's latest sealed update. This stands in for the history, which is not read.
    """
    chains = _group_by_worker(tail, min_rounds=1)
    if not chains:
        return frozenset()
    sealed = {update.signer: update for update in _select_recent(sealed_latest)}

    waiting = set[bytes]()
    for worker, chain in chains.items():
        own = sealed.get(worker)
        own_vector = VersionVector(b"" if own is None else own.version_vector or b"")
        for other in sealed.keys() - {worker}:
            for silence in _find_silences(chain, other, min_rounds=1):
                # A branch arrives in any order, so a seal may already have taken earlier or later rounds of it.
                continues_sealed = own is not None and own_vector.get_seq(other) == silence.merged_seq
                precedes_sealed = own is not None and own.seq > silence.rounds[-1].seq
                num_rounds = len(silence.rounds) + (1 if continues_sealed or precedes_sealed else 0)
                if _are_long(num_rounds, sealed[other].seq - silence.merged_seq):
                    waiting.update(round.id for round in silence.rounds)
    return frozenset(waiting)


def _group_by_worker(records: Iterable[Record], min_rounds: int) -> dict[bytes, list[_Round]]:
    """Return the rounds of each worker that has at least `min_rounds`, in order. The busiest workers come first."""
    by_worker = defaultdict[bytes, list[Record]](list)
    for record in records:
        if record.body.version_vector is not None:
            by_worker[record.body.signer].append(record)
    busiest = heapq.nlargest(MAX_WORKERS, by_worker, key=lambda key: (len(by_worker[key]), key))

    chains = {}
    for key in busiest:
        if len(by_worker[key]) >= min_rounds:
            ordered = sorted(by_worker[key], key=lambda record: (record.body.seq, record.id))
            chains[key] = [_decode_round(record) for record in ordered]
    return chains


def _decode_round(record: Record) -> _Round:
    return _Round(record.id, record.body.seq, VersionVector(record.body.version_vector or b""))


def _find_silences(chain: Sequence[_Round], other: bytes, min_rounds: int) -> list[_Silence]:
    """Return the silences of at least `min_rounds` about the worker `other` in one worker's `chain` of rounds."""
    groups = groupby(chain, key=lambda round: round.vector.get_seq(other))
    silences = (_Silence(merged_seq, list(rounds)) for merged_seq, rounds in groups)
    return [silence for silence in silences if len(silence.rounds) >= min_rounds]


def _find_conflicts(ones: list[_Silence], others: list[_Silence]) -> Iterator[tuple[list[_Round], list[_Round]]]:
    """Yield both sides of each conflict between two workers' silences about each other. This uses the silences up.

    A round is in at most one conflict, and larger conflicts come first. Otherwise, a worker that only sends would be
    the rival of every short silence of a faster worker, although that one builds on all its updates.
    """
    pairs = list(_pair_silences(ones, others))
    pairs += [(one, other) for other, one in _pair_silences(others, ones)]

    def measure(pair: tuple[_Silence, _Silence]) -> int:
        one, other = pair
        return one.count_after(other.merged_seq) * other.count_after(one.merged_seq)

    for one, other in sorted(pairs, key=measure, reverse=True):
        num_rounds = one.count_after(other.merged_seq)
        num_other_rounds = other.count_after(one.merged_seq)
        if _are_long(num_rounds, num_other_rounds):
            yield one.rounds[-num_rounds:], other.rounds[-num_other_rounds:]
            del one.rounds[-num_rounds:]
            del other.rounds[-num_other_rounds:]


def _pair_silences(ones: list[_Silence], others: list[_Silence]) -> Iterator[tuple[_Silence, _Silence]]:
    """Pair each of `ones` with the first few of `others` that it had not merged."""
    for one in ones:
        first = bisect_right(others, one.merged_seq, key=lambda other: other.rounds[-1].seq)
        for other in others[first : first + MAX_COMPARED_SILENCES]:
            yield one, other


def _are_long(num_rounds: int, num_other_rounds: int) -> bool:
    shorter, longer = sorted((num_rounds, num_other_rounds))
    return shorter >= MIN_SHORTER_ROUNDS and longer >= MIN_LONGER_ROUNDS
