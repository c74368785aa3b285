"""A reference implementation of the CRDT in plain Python, which shares no logic with `spikemesh.crdt`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from spikemesh.crdt import Contribution, Record, Retraction
from tests.crdt.strategies import Universe


def retain_records(records: Iterable[Record]) -> dict[tuple[bytes, int], list[Record]]:
    """Keep two records per author and sequence number: retractions first, and then the smallest ids."""
    slots: dict[tuple[bytes, int], dict[bytes, Record]] = defaultdict(dict)
    for record in records:
        slots[record.body.author, record.body.seq][record.id] = record
    return {
        key: sorted(group.values(), key=lambda r: (not isinstance(r.body, Retraction), r.id))[:2]
        for key, group in slots.items()
    }


def get_retained_ids(records: Iterable[Record]) -> set[bytes]:
    return {record.id for group in retain_records(records).values() for record in group}


def get_visible(records: Iterable[Record], retractors: frozenset[bytes]) -> dict[bytes, Contribution]:
    """Return the visible contributions by id.

    These are not equivocated, not retracted by their author or a retractor, and not from an author who signed two
    retractions with one sequence number.
    """
    groups = list(retain_records(records).values())
    retractions = [[r.body for r in group if isinstance(r.body, Retraction)] for group in groups]
    banned = {bodies[0].author for bodies in retractions if len(bodies) == 2}
    return {
        record.id: record.body
        for group in groups
        for record in group
        if len(group) == 1
        and isinstance(record.body, Contribution)
        and record.author not in banned
        and not any(
            record.id in r.targets and (r.author == record.author or r.author in retractors)
            for bodies in retractions
            for r in bodies
        )
    }


def compute_sum(universe: Universe, records: Iterable[Record]) -> list[int]:
    """Return the weighted sum of the visible contributions, with one integer per coordinate."""
    vector = [0] * universe.num_coordinates
    for body in get_visible(records, universe.retractors).values():
        for index, value in universe.values[body.delta_hash].items():
            vector[index] += body.weight * value
    return vector
