"""A stateful property test that compares the store with plain dictionaries, across restarts and damage."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path

import hypothesis.strategies as st
import pytest
from blake3 import blake3
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.store import Store
from tests.swarm.store.samples import make_record, read_contents

blobs = st.binary(max_size=40)
records = st.lists(st.integers(0, 30).map(make_record))
keys = st.sampled_from(["manifest", "staged"])


class StoreMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        memory = Path("/dev/shm")
        self.temp_dir = tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None)
        self.folder = Path(self.temp_dir.name) / "node"
        self.store = Store.open(self.folder)
        self.blobs: dict[bytes, bytes] = {}
        self.records: list[bytes] = []
        self.values: dict[str, bytes] = {}

    @rule(data=blobs)
    def put(self, data: bytes) -> None:
        digest = self.store.blobs.put(data)
        assert digest == blake3(data).digest()
        self.blobs[digest] = data

    @rule(data=blobs)
    def put_verified(self, data: bytes) -> None:
        digest = blake3(data).digest()
        self.store.blobs.put_verified(digest, data)
        self.blobs[digest] = data

    @rule(data=blobs)
    def delete(self, data: bytes) -> None:
        self.store.blobs.delete(blake3(data).digest())
        self.blobs.pop(blake3(data).digest(), None)

    @rule(data=blobs, offset=st.integers(0, 50), length=st.integers(0, 50))
    def read(self, data: bytes, offset: int, length: int) -> None:
        digest = blake3(data).digest()
        assert self.store.blobs.has(digest) == (digest in self.blobs)
        with contextlib.nullcontext() if digest in self.blobs else pytest.raises(BlobMissing):
            assert self.store.blobs.read_range(digest, offset, length) == data[offset : offset + length]
            assert self.store.blobs.size(digest) == len(data)

    @precondition(lambda self: any(self.blobs.values()))
    @rule(data=st.data())
    def damage(self, data: st.DataObject) -> None:
        digest = data.draw(st.sampled_from(sorted(key for key, blob in self.blobs.items() if blob)))
        path = self.folder / "blobs" / digest.hex()[:2] / digest.hex()
        damaged = bytearray(path.read_bytes())
        damaged[data.draw(st.integers(0, len(damaged) - 1))] ^= data.draw(st.integers(1, 255))
        path.write_bytes(damaged)
        with pytest.raises(StoreCorrupt):
            self.store.blobs.get(digest)
        del self.blobs[digest]

    @rule(new=records)
    def add_records(self, new: list[bytes]) -> None:
        self.store.add_records(new)
        self.records = [*dict.fromkeys(self.records + new)]

    @rule(new=records, values=st.dictionaries(keys, blobs))
    def replace_records(self, new: list[bytes], values: dict[str, bytes]) -> None:
        self.store.replace_records(new, values)
        self.records = [*dict.fromkeys(new)]
        self.values = self.values | values

    @rule(key=keys, value=blobs)
    def set_value(self, key: str, value: bytes) -> None:
        self.store.set_value(key, value)
        self.values[key] = value

    @rule()
    def restart(self) -> None:
        self.store.close()
        self.store = Store.open(self.folder, create=False)

    @invariant()
    def matches_reference(self) -> None:
        assert read_contents(self.store) == {
            "records": self.records,
            "manifest": self.values.get("manifest"),
            "staged": self.values.get("staged"),
            "blobs": self.blobs,
            "blob_bytes": sum(map(len, self.blobs.values())),
            "status": None,
        }

    def teardown(self) -> None:
        self.store.close()
        self.temp_dir.cleanup()


TestStore = StoreMachine.TestCase
TestStore.settings = settings(max_examples=60, stateful_step_count=30, deadline=None, derandomize=True, database=None)
