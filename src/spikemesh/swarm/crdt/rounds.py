"""Find the aggregates that together make one round of an aggregator.

An aggregator publishes one aggregate for each fragment of the model. Only the one that ends the round lists the guests
and their tokens, although their work is in all of them. The admin therefore sees and removes whole rounds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from spikemesh.swarm.crdt.records import Record


class Round(NamedTuple):
    """Consecutive aggregates of one signer, or one update of a member.

    Attributes:
        worker: The `Update.worker` of its records.
        positions: Where its records are in the list that was searched, by ascending sequence number.
        is_finished: Whether the last of them ends the round. Otherwise it is not known whose work the round holds.
    """

    worker: bytes
    positions: list[int]
    is_finished: bool


class _Part(NamedTuple):
    """What is kept of each record, because the records of a whole history would not fit in memory."""

    seq: int
    id: bytes
    position: int
    round: int
    ends_round: bool


def find_rounds(records: Iterable[Record], start: int = 0) -> list[Round]:
    """Return the rounds of `records`, whose positions count from `start`. Each worker's rounds are in order."""
    chains = defaultdict[bytes, list[_Part]](list)
    for position, record in enumerate(records, start):
        body = record.body
        chains[body.worker].append(_Part(body.seq, record.id, position, body.round, body.ends_round))

    rounds = []
    for worker, chain in chains.items():
        chain.sort()  # An aggregate can overtake an earlier one, and be sealed first.
        positions = []
        for part, following in zip(chain, [*chain[1:], None], strict=True):
            positions.append(part.position)
            if following is None or not _share_round(part, following):
                rounds.append(Round(worker, positions, part.ends_round))
                positions = []
    return rounds


def _share_round(part: _Part, following: _Part) -> bool:
    if part.id == following.id:  # Only a dishonest sealer lists a record twice.
        return True
    # If the aggregate that ends a round has not arrived, only the numbers show where the next round begins.
    return not part.ends_round and part.round == following.round
