"""Compare paged histories over a real `PageIndex` with plain lists, across the ends of pages and across forks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cache
from itertools import takewhile
from typing import NamedTuple

import msgspec
import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.swarm.codec.canonical import HASH_BYTES
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.codec.pages import MemoryKeyTable, PageIndex
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import BlobRef, History, Manifest, Record, RecordSet, Removal, iter_terms
from spikemesh.swarm.crdt.history import PAGE_RECORDS, pack_records
from spikemesh.swarm.crdt.sealing import seal
from testbed.simulator.fixtures import RUN_ID, make_entry
from tests.swarm.crdt.builders import ADA, BO, CY, FOUNDER, START, make_aggregate, make_manifest, make_record

MAX_LENGTH = 2 * PAGE_RECORDS + 20
EDGES = [0, 1, *(pages * PAGE_RECORDS + offset for pages in (1, 2) for offset in (-1, 0, 1))]
POSITIONS = st.sampled_from(EDGES) | st.integers(0, MAX_LENGTH)


@cache
def get_record(number: int) -> Record:
    """Return one of many updates. Some share their deltas, some are aggregates, and one worker has only a few."""
    worker = CY if number % 100 == 1 else (ADA, BO)[number % 2]
    delta_hash = blake3(b"%d" % (number % 200)).digest()
    if number % 7 == 0:
        # One guest has only a few updates, and another is sometimes listed without any.
        key = b"rare" if number % 140 == 7 else b"busy"
        guests = [make_entry(key.ljust(32), number + 1, 2), make_entry(ADA, number + 1, number % 3)]
        if number % 21 == 14:  # It leaves its guests to a later aggregate.
            guests = []
        return make_aggregate(FOUNDER, guests, number + 1, delta_hash=delta_hash)
    return make_record(worker, number + 1, None, delta_hash=delta_hash)


class Shelf:
    """The blobs and the index of one node, which serve all of its histories."""

    def __init__(self) -> None:
        self.blobs: dict[bytes, bytes] = {}
        self.index = PageIndex(RUN_ID, self.blobs.__getitem__, MemoryKeyTable())

    def store(self, records: Sequence[Record], removals: tuple[Removal, ...] = ()) -> Manifest:
        pages = []
        for start in range(0, len(records), PAGE_RECORDS):
            data = pack_records(records[start : start + PAGE_RECORDS])
            pages.append(BlobRef.describe(data))
            self.blobs[pages[-1].hash] = data
        body = replace(START.manifest.body, num_updates=len(records), pages=tuple(pages), removals=removals)
        return make_manifest(body, self.index.open_history(body))


class Branch(NamedTuple):
    """A history as a plain list."""

    records: list[Record]
    removals: tuple[Removal, ...]

    @property
    def sealed(self) -> dict[int, Record]:
        """The updates that count, by position."""
        removed = {position for removal in self.removals for position in range(removal.start, removal.stop)}
        return {position: record for position, record in enumerate(self.records) if position not in removed}


@st.composite
def branches(draw: st.DrawFn) -> Branch:
    """Generate a history that leaves a common one at some position, by skipping a few of its updates."""
    fork = draw(POSITIONS)
    num_skipped = draw(st.integers(0, 3))
    length = draw(POSITIONS)
    records = [get_record(position + num_skipped * (position >= fork)) for position in range(length)]
    edges = sorted({min(edge, length) for edge in draw(st.lists(POSITIONS, max_size=4))})
    reasons = st.sampled_from(["retracted", "rolled back"])
    ranges = zip(edges[::2], edges[1::2], strict=False)
    return Branch(records, tuple(Removal(start, stop, draw(reasons)) for start, stop in ranges))


@given(branches(), branches(), POSITIONS, POSITIONS)
def test_history_behaves_like_a_list(branch: Branch, other: Branch, start: int, stop: int) -> None:
    """The index also has the pages of another branch, and the history's newest records are not on pages yet."""
    shelf = Shelf()
    other_history = shelf.store(other.records).history
    records = branch.records
    history = shelf.store(records[:stop]).history.extend(records[stop:])

    assert len(history) == len(records)
    assert list(history) == records
    assert list(history.iter_range(start, stop)) == records[start:stop]
    for position in (-1, len(records)):
        with pytest.raises(IndexError):
            history[position]
    for number in {start, stop, *EDGES}:
        record = get_record(number)
        delta_hash = record.body.delta_hash
        assert history.find_id(record.id) == [at for at, listed in enumerate(records) if listed is record]
        assert history.find_delta(delta_hash) == [
            at for at, listed in enumerate(records) if listed.body.delta_hash == delta_hash
        ]
        assert number >= len(records) or history[number] == records[number]

    pairs = zip(records, other.records, strict=False)
    num_common = len(list(takewhile(lambda pair: pair[0] is pair[1], pairs)))
    assert history.count_common(other_history) == other_history.count_common(history) == num_common
    length = min(start, len(records), len(other.records))
    assert history.hash_prefix(length) == History(tuple(records[:length])).hash_prefix(length)
    assert (history.hash_prefix(length) == other_history.hash_prefix(length)) == (length <= num_common)


@pytest.mark.parametrize(
    ("old", "new"), [(0, 0), (0, 255), (0, 256), (0, 257), (255, 256), (255, 513), (256, 256), (256, 257), (257, 512)]
)
def test_pages_do_not_depend_on_when_updates_were_sealed(old: int, new: int) -> None:
    shelf = Shelf()
    updates = [make_record(FOUNDER, seq, None) for seq in range(1, new + 1)]
    records = RecordSet(START.roster, shelf.store(updates[:old])).insert(updates)
    assert seal(records, FOUNDER).body.pages == shelf.store(updates).body.pages


@given(branches(), branches())
def test_terms_turn_one_sum_into_the_other(before: Branch, after: Branch) -> None:
    shelf = Shelf()
    old = shelf.store(*before)
    new = shelf.store(*after)
    old_ids = {record.id for record in before.sealed.values()}
    assert list(new.iter_gained(old)) == [record for record in after.sealed.values() if record.id not in old_ids]

    weights = Counter(record.body for record in before.sealed.values())
    for body, weight in iter_terms(old, new):
        weights[body] += weight
    assert weights == Counter(record.body for record in after.sealed.values())


def test_update_that_is_listed_many_times_is_added_and_subtracted_once() -> None:
    shelf = Shelf()
    record = get_record(1)
    padded = shelf.store([record] * 3)
    retracted = shelf.store([record] * 3, (Removal(0, 3, "retracted"),))
    assert list(iter_terms(START.manifest, padded)) == [(record.body, 1)]
    assert list(iter_terms(padded, retracted)) == [(record.body, -1)]


@pytest.mark.long
@given(st.lists(branches(), min_size=2, max_size=3))
def test_tallies_that_follow_each_change_equal_those_of_the_whole_history(steps: list[Branch]) -> None:
    shelf = Shelf()
    manifest = START.manifest
    for branch in steps:
        stored = shelf.store(*branch)
        manifest = stored.with_tallies_from(manifest)
        for counted in (manifest, stored):
            tallies = counted.tallies
            assert tallies.workers.keys() == {record.body.worker for record in branch.records}
            check_guest_tallies(counted, branch)
            assert tallies.page_delta_bytes == count_deltas_per_page(branch.records)
            for key in tallies.workers:
                check_tally(counted, key, branch)


@pytest.mark.parametrize("removed", [Removal(2, 3, "retracted"), Removal(0, 3, "rolled back")])
def test_latest_update_is_the_same_for_a_newcomer_and_for_a_node_that_saw_the_removal(removed: Removal) -> None:
    records = [make_record(ADA, seq, None) for seq in (2, 1, 3)]  # The first two were sealed out of order.
    shelf = Shelf()
    after = shelf.store(records, (removed,))
    followed = after.with_tallies_from(shelf.store(records))
    assert followed.tallies.workers[ADA] == after.tallies.workers[ADA]


def count_deltas_per_page(records: list[Record]) -> tuple[int, ...]:
    pages = (records[start : start + PAGE_RECORDS] for start in range(0, len(records), PAGE_RECORDS))
    return tuple(len({record.body.delta_hash for record in page}) for page in pages)


def check_tally(manifest: Manifest, key: bytes, branch: Branch) -> None:
    tally = manifest.tallies.workers[key]
    listed = [record for record in branch.records if record.body.worker == key]
    sealed = {position: record for position, record in branch.sealed.items() if record.body.worker == key}
    assert tally.num_updates == len(sealed)
    assert tally.num_tokens == sum(record.body.num_tokens for record in sealed.values())
    assert tally.num_removed == len(listed) - len(sealed)
    assert tally.max_seq >= listed[-1].body.seq  # It also remembers the branches that have lost.
    for record_id in tally.retracted:
        assert manifest.get_removal(*manifest.history.find_id(record_id)) == "retracted"
    if sealed:
        last = sealed[max(sealed)]
        assert (tally.last_position, tally.last_id, tally.latest) == (max(sealed), last.id, last.body)


def check_guest_tallies(manifest: Manifest, branch: Branch) -> None:
    for key in {entry.key for record in branch.records for entry in record.body.aggregate or ()}:
        listed = {at: entry for at, record in enumerate(branch.records) if (entry := record.body.find_entry(key))}
        sealed = {position: listed[position] for position in branch.sealed if position in listed}
        num_listed = sum(entry.num_updates for entry in listed.values())
        if not sealed and not num_listed:
            assert key not in manifest.tallies.guests
            continue
        tally = manifest.tallies.guests[key]
        assert tally.num_updates == tally.num_tokens == sum(entry.num_updates for entry in sealed.values())
        assert tally.num_removed == num_listed - tally.num_updates
        if sealed:
            assert (tally.last_position, tally.latest.aggregate) == (max(sealed), (sealed[max(sealed)],))


def test_false_token_counts_cannot_overflow_a_tally() -> None:
    """Every node saves the tallies with each manifest, so a total that cannot be encoded would stop them all."""
    max_updates = MAX_MANIFEST_BYTES // HASH_BYTES * PAGE_RECORDS
    total = max_updates * MAX_TOKENS
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(total)) == total
