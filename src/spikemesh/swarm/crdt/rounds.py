"""Find the aggregates that together make one round of an aggregator.

An aggregator publishes one aggregate for each fragment of the model. Only the one that ends the round lists the guests
and their tokens, although their work is in all of them. The admin therefore sees and removes whole rounds.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import NamedTuple

from spikemesh.swarm.crdt.records import Record, Timeline
from spikemesh.swarm.crdt.timelines import Tip

MAX_HISTORIES = 16
"""If more histories of one aggregator overlap, their rounds may be split. The limit keeps the search linear."""


class Round(NamedTuple):
    """Consecutive aggregates of one signer, or one update of a member.

    Attributes:
        worker: The `Update.worker` of its records.
        positions: Where its records are in the list that was searched, by ascending sequence number.
        is_finished: Whether one of them ends the round. Otherwise it is not known whose work the round holds.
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
    timeline: Timeline | None


def find_rounds(records: Iterable[Record], start: int = 0) -> list[Round]:
    """Return the rounds of `records`, whose positions count from `start`. Each worker's rounds are in order."""
    chains = defaultdict[bytes, list[_Part]](list)
    timelines: dict[Timeline | None, Timeline | None] = {}  # All parts on a timeline share one copy of it.
    for position, record in enumerate(records, start):
        body = record.body
        timeline = timelines.setdefault(body.timeline, body.timeline)
        chains[body.worker].append(_Part(body.seq, record.id, position, body.round, body.ends_round, timeline))

    rounds = []
    for worker, chain in chains.items():
        chain.sort()  # An aggregate can overtake an earlier one, and be sealed first.
        for parts in _split_chain(chain):
            positions = [part.position for part in parts]
            rounds.append(Round(worker, positions, any(part.ends_round for part in parts)))
    return rounds


def _split_chain(chain: Iterable[_Part]) -> list[list[_Part]]:
    """Group one worker's parts by round.

    After a return to an old backup, two histories have the same sequence numbers, and their parts alternate in the
    chain. So each part is compared with the newest one that it continues, and not with its neighbor.
    """
    rounds: list[list[_Part]] = []
    recent = deque[tuple[_Part, list[_Part]]](maxlen=MAX_HISTORIES)  # The last parts with their rounds, newest first.
    for part in chain:
        own_round = []
        for earlier, earlier_round in recent:
            if _continues(part, earlier):
                own_round = earlier_round if _share_round(earlier, part) else []
                break
        if not own_round:
            rounds.append(own_round)
        own_round.append(part)
        recent.appendleft((part, own_round))
    return rounds


def _continues(part: _Part, earlier: _Part) -> bool:
    if part.timeline is None or earlier.timeline is None:
        return True
    return Tip(part.seq, part.timeline).descends_from(Tip(earlier.seq, earlier.timeline))


def _share_round(part: _Part, following: _Part) -> bool:
    if part.id == following.id:  # Only a dishonest sealer lists a record twice.
        return True
    # If the aggregate that ends a round has not arrived, only the numbers show where the next round begins.
    return not part.ends_round and part.round == following.round
