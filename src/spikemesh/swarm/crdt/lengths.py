"""Measure a series of one worker's updates in rounds, and a branch in updates, for `branches`.

Each update of a member is one round. A *pool* is the sum of the updates that a sealer's guests have submitted during an
interval, which may be a small part of a round or several rounds. If pools counted as rounds, the ordinary delay of a
bucket would look like a partition.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from spikemesh.swarm.crdt.records import Record, Update

MIN_SHORTER_ROUNDS = 2
MIN_LONGER_ROUNDS = 3
"""The lengths from which two stretches conflict. Below them, the sum of both sides is about as good as their mean."""


def count_rounds(updates: Sequence[Update], limit: int) -> int:
    """Return how many rounds some updates of one worker span, up to `limit`.

    For pools, it is the largest number of them that have work of the same guest. Several updates of a guest in one pool
    count once, because two pools that merely cross on their way would otherwise be in conflict.
    """
    return len(list(islice(_iter_round_starts(updates), limit)))


def _iter_round_starts(updates: Iterable[Update]) -> Iterator[Update]:
    """Yield those of one worker's updates with which the number of rounds grows."""
    num_listings = Counter[bytes]()
    num_rounds = 0
    for update in updates:
        keys = update.counts.keys()
        num_listings.update(keys)
        if any(num_listings[key] > num_rounds for key in keys):
            num_rounds += 1
            yield update


def find_last_rounds(updates: Iterable[Update]) -> dict[bytes, tuple[int, ...]]:
    """Return the sequence numbers from which each sealer's pools span one round, two rounds and three, by pool key.

    `updates` are the newest of a history. Each older pool is taken for a whole round.
    """
    chains = defaultdict[bytes, list[Update]](list)
    for update in updates:
        if update.pool is not None:
            chains[update.worker].append(update)
    last_rounds = {}
    for worker, chain in chains.items():
        newest_first = sorted(chain, key=lambda update: update.seq, reverse=True)
        seqs = [update.seq for update in islice(_iter_round_starts(newest_first), MIN_LONGER_ROUNDS)]
        seqs += count_down(newest_first[-1].seq - 1)
        last_rounds[worker] = tuple(seqs[:MIN_LONGER_ROUNDS])
    return last_rounds


def count_down(seq: int) -> range:
    """Return the equivalent of `find_last_rounds` for a worker whose updates up to `seq` are one round each."""
    return range(seq, seq - MIN_LONGER_ROUNDS, -1)


def count_updates(records: Iterable[Record]) -> int:
    """Return the size of a branch. A pool counts as the updates in it, and as at least one."""
    return sum(max(1, sum(record.body.counts.values())) for record in records)
