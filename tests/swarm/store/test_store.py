"""Tests for storing records and key-value pairs."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.errors import StoreError
from spikemesh.swarm.store import Store, open_store_view
from tests.swarm.store.samples import make_record, read_contents

RECORDS = [make_record(number) for number in range(5)]


def test_records_keep_arrival_order_without_duplicates(store: Store) -> None:
    store.add_records(RECORDS[2:])
    store.add_records(RECORDS + RECORDS)
    assert store.records() == RECORDS[2:] + RECORDS[:2]


def test_interrupted_replacement_changes_nothing(store: Store) -> None:
    def interrupt() -> Iterator[bytes]:
        yield make_record(9)
        raise KeyboardInterrupt

    store.replace_records(RECORDS, {"manifest": b"old"})
    with pytest.raises(KeyboardInterrupt):
        store.replace_records(interrupt(), {"manifest": b"new"})
    assert (store.records(), store.get_value("manifest")) == (RECORDS, b"old")


def test_view_reads_an_open_and_a_closed_store(store: Store) -> None:
    store.replace_records(RECORDS, {"manifest": b"1"})
    for _ in range(2):
        with open_store_view(store.folder) as view:
            assert (view.records(), view.get_value("manifest"), view.get_value("staged")) == (RECORDS, b"1", None)
        store.close()


def test_key_value_round_trip(store: Store) -> None:
    assert store.get_value("genesis") is None
    store.set_value("genesis", b"1")
    store.set_value("genesis", b"")
    store.set_value("Überschrift", b"\0")
    assert (store.get_value("genesis"), store.get_value("Überschrift")) == (b"", b"\0")


def test_contents_survive_a_restart(folder: Path) -> None:
    with Store.open(folder) as store:
        store.replace_records(RECORDS, {"manifest": b"1"})
        store.set_value("staged", b"5")
        store.blobs.put(b"blob")
        before = read_contents(store)
    with Store.open(folder) as store:
        assert read_contents(store) == before
    store.close()
    with pytest.raises(ValueError, match="is closed"):
        store.set_value("staged", b"6")


def test_unknown_format_is_refused(folder: Path) -> None:
    Store.open(folder).close()
    database = sqlite3.connect(folder / "node.sqlite")
    database.execute("DROP TABLE value")
    database.execute("PRAGMA user_version = 1")
    database.close()
    with pytest.raises(StoreError, match="has format 1, but this spikemesh reads format 7"):
        Store.open(folder)
