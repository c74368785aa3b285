"""Hypothesis strategies for small runs and for the states of each CRDT type.

A *universe* holds every record of a run, including equivocations, gaps in sequence numbers, and retractions of unknown
ids. A node's state is built from any subset of these records, in any order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from blake3 import blake3
from hypothesis import strategies as st

from spikemesh.coordinates import CHUNK_COORDINATES
from spikemesh.crdt import (
    FIXED_POINT_BITS,
    WEIGHT_ONE,
    CausalContext,
    ContextEntry,
    Contribution,
    Delta,
    Record,
    RecordSet,
    Replica,
    Retraction,
)

RUN_ID = blake3(b"a run").digest()
MAX_VALUE = (1 << FIXED_POINT_BITS) - 1
MAX_TEST_SEQ = 7


def make_author_id(number: int) -> bytes:
    return blake3(b"author %d" % number).digest()


AUTHORS = tuple(make_author_id(number) for number in range(4))
UNKNOWN_ID = blake3(b"a record that nobody ever signed").digest()


def sign(body: Contribution | Retraction, signature: bytes = b"") -> Record:
    """Wrap `body` in a record with unique placeholder bytes instead of a real encoding and signature."""
    record_id = blake3(msgspec.msgpack.encode(body)).digest()
    return Record(id=record_id, body=body, wire=record_id + signature)


def make_contribution(
    author: bytes,
    seq: int,
    weight: int,
    delta_hash: bytes,
    *,
    past: tuple[ContextEntry, ...] = (),
    signature: bytes = b"",
) -> Record:
    body = Contribution(
        run_id=RUN_ID,
        author=author,
        seq=seq,
        past=past,
        round=1,
        weight=weight,
        delta_hash=delta_hash,
        delta_bytes=1,
        num_tokens=1,
    )
    return sign(body, signature)


def make_retraction(author: bytes, seq: int, targets: tuple[bytes, ...], *, signature: bytes = b"") -> Record:
    return sign(Retraction(run_id=RUN_ID, author=author, seq=seq, past=(), targets=targets), signature)


def make_delta(num_coordinates: int, values: Mapping[int, int]) -> Delta:
    indices = sorted(values)
    return Delta(
        num_coordinates,
        np.array(indices, np.int64),
        np.array([values[index] for index in indices], np.int32),
    )


def delta_hash(values: Mapping[int, int]) -> bytes:
    return blake3(repr(sorted(values.items())).encode()).digest()


@dataclass(frozen=True)
class Universe:
    """All records of a run in signing order, and the values of each delta by its hash."""

    num_coordinates: int
    retractors: frozenset[bytes]
    records: tuple[Record, ...]
    values: Mapping[bytes, Mapping[int, int]]

    def delta(self, body: Contribution) -> Delta:
        return make_delta(self.num_coordinates, self.values[body.delta_hash])

    def record_set(self, records: Iterable[Record]) -> RecordSet:
        return RecordSet(self.retractors).insert(records)

    def replica(self, records: Iterable[Record]) -> Replica:
        return Replica.empty(self.num_coordinates, self.retractors).insert(records, self.delta)


@dataclass(frozen=True)
class Case:
    """Three states from one universe, the identity element, and the join under test."""

    universe: Universe
    states: tuple[Any, Any, Any]
    identity: Any
    join: Callable[[Universe, Any, Any], Any]


VECTOR_LENGTHS = st.sampled_from([97, 300, 300, CHUNK_COORDINATES + 64])
FIXED_POINT_VALUES = st.one_of(st.integers(-MAX_VALUE, MAX_VALUE), st.sampled_from([-MAX_VALUE, -1, 0, 1, MAX_VALUE]))
WEIGHTS = st.one_of(st.integers(1, WEIGHT_ONE), st.just(WEIGHT_ONE))
SEQS = st.integers(1, MAX_TEST_SEQ)


def delta_values(num_coordinates: int) -> st.SearchStrategy[dict[int, int]]:
    """Generate sparse deltas that often overlap, mostly at the ends of the vector and of its chunks."""
    last = num_coordinates - 1
    edges = {0, last, min(last, CHUNK_COORDINATES - 1), min(last, CHUNK_COORDINATES)}
    indices = st.one_of(st.sampled_from(sorted(edges)), st.sampled_from(sorted(edges)), st.integers(0, last))
    return st.dictionaries(indices, FIXED_POINT_VALUES, min_size=0, max_size=4)


@st.composite
def universes(draw: st.DrawFn, max_records: int = 12, lengths: st.SearchStrategy[int] = VECTOR_LENGTHS) -> Universe:
    """Generate universes in which sequence numbers repeat or skip, and any author may retract any record."""
    num_coordinates = draw(lengths)
    retractors = frozenset(draw(st.sampled_from([(), AUTHORS[:1], AUTHORS[:2]])))
    vectors, records = delta_values(num_coordinates), dict[bytes, Record]()
    values: dict[bytes, Mapping[int, int]] = {}
    for _ in range(draw(st.integers(0, max_records))):
        author, seq, signature = draw(st.sampled_from(AUTHORS)), draw(SEQS), draw(st.binary(max_size=2))
        action = draw(st.sampled_from(["add", "add", "add", "retract own", "retract any"])) if records else "add"
        if action == "add":
            vector = draw(vectors)
            name = delta_hash(vector)
            values[name] = vector
            record = make_contribution(author, seq, draw(WEIGHTS), name, signature=signature)
        elif action == "retract own":
            target = draw(st.sampled_from(list(records.values())))
            record = make_retraction(target.author, seq, (target.id,), signature=signature)
        else:
            targets = st.sampled_from([*records, UNKNOWN_ID])
            record = make_retraction(
                author, seq, tuple(draw(st.lists(targets, min_size=1, max_size=3))), signature=signature
            )
        records.setdefault(record.id, record)
    return Universe(num_coordinates, retractors, tuple(records.values()), values)


@st.composite
def record_subsets(draw: st.DrawFn, universe: Universe, num_nodes: int) -> list[list[Record]]:
    """Give each node a random subset of the records, in forward or reverse order."""
    nodes: list[list[Record]] = [[] for _ in range(num_nodes)]
    for record in universe.records:
        node_bits = draw(st.integers(0, 2**num_nodes - 1))
        for number, node in enumerate(nodes):
            if node_bits >> number & 1:
                node.append(record)
    return [node[:: draw(st.sampled_from([1, -1]))] for node in nodes]


@st.composite
def context_cases(draw: st.DrawFn) -> Case:
    dots = st.lists(st.tuples(st.sampled_from(AUTHORS), SEQS), max_size=10)
    states = []
    for _ in range(3):
        context = CausalContext()
        for author, seq in draw(dots):
            context = context.add(author, seq)
        states.append(context)
    return Case(EMPTY, tuple(states), CausalContext(), lambda _, a, b: a.join(b))


@st.composite
def record_set_cases(draw: st.DrawFn) -> Case:
    universe = draw(universes())
    states = tuple(universe.record_set(records) for records in draw(record_subsets(universe, 3)))
    return Case(universe, states, universe.record_set(()), lambda _, a, b: a.join(b))


@st.composite
def replica_cases(draw: st.DrawFn) -> Case:
    universe = draw(universes())
    states = tuple(universe.replica(records) for records in draw(record_subsets(universe, 3)))
    return Case(universe, states, universe.replica(()), lambda u, a, b: a.join(b, u.delta))


EMPTY = Universe(1, frozenset(), (), {})

CASES: Mapping[type, st.SearchStrategy[Case]] = {
    CausalContext: context_cases(),
    RecordSet: record_set_cases(),
    Replica: replica_cases(),
}
"""The strategy that the law suite uses for each state type."""
