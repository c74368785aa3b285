"""Tests for storing records and key-value pairs."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.errors import StoreError
from spikemesh.swarm.store import Store, open_store_view
from tests.swarm.store.samples import make_record

RECORDS = [make_record(number) for number in range(5)]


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


def test_unknown_format_is_refused(folder: Path) -> None:
    Store.open(folder).close()
    database = sqlite3.connect(folder / "node.sqlite")
    database.execute("DROP TABLE value")
    database.execute("PRAGMA user_version = 1")
    database.close()
    with pytest.raises(StoreError, match="has format 1, but this spikemesh reads format 7"):
        Store.open(folder)
