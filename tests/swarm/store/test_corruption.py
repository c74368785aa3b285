"""Tests that a damaged database gives either an error or the original data, and never wrong data."""

from __future__ import annotations

import random
import shutil
import sqlite3
from pathlib import Path

import pytest

from spikemesh.errors import StoreCorrupt, StoreError
from spikemesh.swarm.store import Store
from tests.swarm.store.samples import make_bytes, make_record, read_contents


@pytest.fixture
def closed(folder: Path) -> Path:
    """A closed store with records and values."""
    with Store.open(folder) as store:
        store.replace_records(map(make_record, range(6)), {"manifest": make_bytes(0, 3000), "staged": b"5"})
    return folder


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE record SET wire = zeroblob(164) WHERE position = 3",
        "UPDATE record SET wire = 7 WHERE position = 3",
        "UPDATE record SET wire = CAST(x'ff' AS TEXT) WHERE position = 3",
        "UPDATE record SET checksum = zeroblob(32) WHERE position = 3",
        "UPDATE value SET value = x'36'",
        "UPDATE value SET value = 5",
    ],
)
def test_damaged_row_is_detected(closed: Path, damage: str) -> None:
    database = sqlite3.connect(closed / "node.sqlite")
    database.execute(damage)
    database.commit()
    database.close()
    with (
        Store.open(closed) as store,
        pytest.raises(StoreCorrupt, match=r"is damaged .* Rebuild it"),
    ):
        read_contents(store)


def read_sorted(store: Store) -> dict[str, object]:
    """Read the store with its records sorted. Their order is irrelevant and has no checksum."""
    return read_contents(store) | {"records": sorted(store.records())}


def try_reading(folder: Path, expected: dict[str, object]) -> str:
    try:
        with Store.open(folder) as store:
            assert read_sorted(store) == expected
            return "intact"
    except StoreError as error:
        return type(error).__name__


@pytest.mark.parametrize(
    ("table", "column", "letter"),
    [(b"record", b"MARY KEY", 0), (b"value", b"staged", 0), (b"value", b"staged", 2)],
)
def test_damage_that_would_hide_rows_is_detected(closed: Path, table: bytes, column: bytes, letter: int) -> None:
    """Flipping each byte in turn found these cases: a column stops being the row ID, or a key no longer matches."""
    original = (closed / "node.sqlite").read_bytes()
    offset = (
        original.rindex(column)
        if table == b"value"
        else original.index(column, original.index(b"CREATE TABLE " + table))
    )
    damaged = bytearray(original)
    damaged[offset + letter] ^= 0x80
    (closed / "node.sqlite").write_bytes(damaged)
    with pytest.raises(StoreCorrupt):
        Store.open(closed)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_any_changed_byte_is_detected_or_harmless(closed: Path, seed: int) -> None:
    with Store.open(closed) as store:
        expected = read_sorted(store)
    original = (closed / "node.sqlite").read_bytes()
    rng = random.Random(seed)
    outcomes = set()
    for _ in range(150):
        damaged = bytearray(original)
        damaged[rng.randrange(len(original))] ^= rng.randrange(1, 256)
        (closed / "node.sqlite").write_bytes(damaged)
        outcomes.add(try_reading(closed, expected))
    assert outcomes <= {"intact", "StoreCorrupt", "StoreError"}
    assert {"intact", "StoreCorrupt"} <= outcomes


@pytest.mark.parametrize("seed", range(4))
def test_truncated_or_zeroed_database_is_detected(closed: Path, seed: int) -> None:
    with Store.open(closed) as store:
        expected = read_sorted(store)
    original = (closed / "node.sqlite").read_bytes()
    rng = random.Random(seed)
    for _ in range(20):
        offset = rng.randrange(1, len(original))
        (closed / "node.sqlite").write_bytes(original[:offset])
        assert try_reading(closed, expected) == "StoreCorrupt"
        page = offset // 4096 * 4096
        (closed / "node.sqlite").write_bytes(original[:page] + bytes(4096) + original[page + 4096 :])
        assert try_reading(closed, expected) == "StoreCorrupt"


def test_damaged_wal_loses_no_transaction(folder: Path) -> None:
    """SQLite ignores its write-ahead log from the first bad checksum on, as it does after a torn write."""
    with Store.open(folder) as store:
        for number in range(5):
            store.add_records([make_record(number)])
        shutil.copytree(folder, folder.with_name("copy"))
    log = folder.with_name("copy") / "node.sqlite-wal"
    original = log.read_bytes()
    for offset in range(0, len(original), 997):
        copy = folder.with_name("damaged")
        shutil.copytree(folder.with_name("copy"), copy)
        (copy / "node.sqlite-wal").write_bytes(
            original[:offset] + bytes([original[offset] ^ 1]) + original[offset + 1 :]
        )
        with Store.open(copy) as store:
            records = store.records()
        assert records == [make_record(number) for number in range(5)]
        shutil.rmtree(copy)
