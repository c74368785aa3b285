"""Tests for storing records, the accumulator and key-value pairs."""

from __future__ import annotations

import sqlite3
from pathlib import Path

import pytest

from spikemesh.errors import StoreError
from spikemesh.store import RecordRow, Store
from tests.store.samples import accumulator_digest, make_accumulator, make_chunk, make_row, read_contents

CHUNKS = {number: make_chunk(number, 0) for number in range(3)}
ROWS = [make_row(number) for number in range(5)]
IDS = [r.id for r in ROWS]


def test_records_keep_arrival_order_without_duplicates(store: Store) -> None:
    store.add_records(ROWS[2:])
    store.add_records(ROWS + ROWS)
    assert list(store.records()) == ROWS[2:] + ROWS[:2]


def test_duplicate_id_keeps_the_first_record(store: Store) -> None:
    store.add_records(ROWS[:1])
    store.add_records([RecordRow(id=ROWS[0].id, author=ROWS[0].author, seq=7, wire=b"signed again")])
    assert list(store.records()) == ROWS[:1]


def test_paged_iteration_sees_concurrent_inserts(store: Store) -> None:
    many = [make_row(number) for number in range(3000)]
    store.add_records(many)
    rows_read = []
    for r in store.records():
        rows_read.append(r)
        if len(rows_read) == 100:
            store.add_records([make_row(5000)])
    assert rows_read == [*many, make_row(5000)]


def test_record_row_rejects_invalid_fields() -> None:
    for invalid_field in ({"id": b"short"}, {"author": b""}, {"seq": -1}, {"seq": 1 << 63}):
        fields = {"id": bytes(32), "author": bytes(32), "seq": 1, "wire": b""} | invalid_field
        with pytest.raises(ValueError, match="expected an id and an author"):
            RecordRow(**fields)  # type: ignore[arg-type]


def test_accumulator_round_trip(store: Store) -> None:
    assert store.load_accumulator() is None
    store.add_records(ROWS)
    store.save_accumulator(CHUNKS, IDS[:2], accumulator_digest(CHUNKS))
    assert store.load_accumulator() == make_accumulator(CHUNKS, ROWS[:2])
    later = CHUNKS | {1: make_chunk(1, 1)}
    store.save_accumulator({1: later[1]}, IDS[1:4], accumulator_digest(later))  # Record 0 was retracted.
    assert store.load_accumulator() == make_accumulator(later, ROWS[1:4])


def test_save_accumulator_adds_records_atomically(store: Store) -> None:
    store.save_accumulator(CHUNKS, IDS, accumulator_digest(CHUNKS), records=ROWS)
    assert (store.load_accumulator(), list(store.records())) == (make_accumulator(CHUNKS, ROWS), ROWS)


def test_only_records_outside_the_accumulator_can_be_removed(store: Store) -> None:
    store.save_accumulator(CHUNKS, IDS[:3], accumulator_digest(CHUNKS), records=ROWS)
    with pytest.raises(ValueError, match="records that are not stored"):
        store.save_accumulator({}, IDS[:3], accumulator_digest(CHUNKS), removed=IDS[2:])
    assert list(store.records()) == ROWS
    store.save_accumulator({}, IDS[:2], accumulator_digest(CHUNKS), removed=IDS[2:])
    assert list(store.records()) == ROWS[:2]


@pytest.mark.parametrize(
    ("dirty", "ids", "digest", "reason"),
    [
        ({1: make_chunk(1, 1)}, IDS[:2], accumulator_digest(CHUNKS), "is a changed chunk missing"),
        ({}, IDS[:2], accumulator_digest(CHUNKS | {1: make_chunk(1, 1)}), "is a changed chunk missing"),
        ({4: b""}, IDS[:2], accumulator_digest(CHUNKS), "without gaps"),
        ({-1: b""}, IDS[:2], accumulator_digest(CHUNKS), "without gaps"),
        ({}, [*IDS, bytes(32)], accumulator_digest(CHUNKS), "records that are not stored"),
    ],
)
def test_invalid_accumulator_save_changes_nothing(
    store: Store, dirty: dict[int, bytes], ids: list[bytes], digest: bytes, reason: str
) -> None:
    store.save_accumulator(CHUNKS, IDS[:1], accumulator_digest(CHUNKS), records=ROWS[:4])
    before = read_contents(store)
    with pytest.raises(ValueError, match=reason):
        store.save_accumulator(dirty, ids, digest, records=ROWS)
    assert read_contents(store) == before


def test_key_value_round_trip(store: Store) -> None:
    assert store.get_value("genesis") is None
    store.set_value("genesis", b"1")
    store.set_value("genesis", b"")
    store.set_value("Überschrift", b"\0")
    assert (store.get_value("genesis"), store.get_value("Überschrift")) == (b"", b"\0")


def test_contents_survive_a_restart(folder: Path) -> None:
    with Store.open(folder) as store:
        store.save_accumulator(CHUNKS, IDS, accumulator_digest(CHUNKS), records=ROWS)
        store.set_value("seq", b"5")
        store.blobs.put(b"blob")
        before = read_contents(store)
    with Store.open(folder) as store:
        assert read_contents(store) == before
    store.close()
    with pytest.raises(ValueError, match="is closed"):
        store.set_value("seq", b"6")


def test_unknown_format_is_refused(folder: Path) -> None:
    Store.open(folder).close()
    database = sqlite3.connect(folder / "node.sqlite")
    database.execute("PRAGMA user_version = 1")
    database.close()
    with pytest.raises(StoreError, match="has format 1, but this spikemesh reads format 4"):
        Store.open(folder)
