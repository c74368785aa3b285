"""Tests for storing records and key-value pairs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.errors import StateDamaged, StoreError
from spikemesh.swarm.store import State, Store, read_state, state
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


def test_state_of_an_open_and_a_closed_store_can_be_read(store: Store) -> None:
    store.replace_records(RECORDS, {"manifest": b"1"})
    for _ in range(2):
        assert read_state(store.folder) == State(tuple(RECORDS), {"manifest": b"1"})
        store.close()


def test_unknown_format_is_refused(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(state, "FORMAT", 1)
        Store.open(folder).close()
    with pytest.raises(StoreError, match="has format 1") as error:
        Store.open(folder)
    assert not isinstance(error.value, StateDamaged)
