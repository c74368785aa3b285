"""Any damage to the state file is noticed, and never looks like an empty or another state."""

from __future__ import annotations

from pathlib import Path

import pytest

from spikemesh.errors import StateDamaged
from spikemesh.swarm.store import Store, read_state
from tests.swarm.store.samples import make_record


def test_any_flipped_byte_or_truncation_is_detected(store: Store) -> None:
    store.replace_records([make_record(0)], {"manifest": b"5"})
    path = store.folder / "state"
    original = path.read_bytes()
    for offset in range(len(original)):
        flipped = bytearray(original)
        flipped[offset] ^= 1
        for damaged in (flipped, original[:offset]):
            path.write_bytes(damaged)
            with pytest.raises(StateDamaged):
                read_state(store.folder)


def test_deleted_state_is_not_created_again(folder: Path) -> None:
    Store.open(folder).close()
    (folder / "state").unlink()
    with pytest.raises(StateDamaged):
        Store.open(folder)
    (folder / "blobs").rmdir()
    with pytest.raises(StateDamaged):
        Store.open(folder, create=False)
