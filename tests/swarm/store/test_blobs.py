"""Tests for the blob store, for opening a store, and for atomic file writes."""

from __future__ import annotations

import errno
import io
import re
import subprocess
import sys
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.errors import BlobMissing, StoreBusy, StoreCorrupt, StoreError
from spikemesh.swarm.store import Store, blobs, get_blob_path
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.system.files import limit_waiting, temp_path

DATA = b"some delta"
HASH = blake3(DATA).digest()


def blob_file(store: Store) -> Path:
    return store.folder / "blobs" / HASH.hex()[:2] / HASH.hex()


def test_put_verified_rejects_a_wrong_hash(store: Store) -> None:
    with pytest.raises(ValueError, match="do not have the hash"):
        store.blobs.put_verified(HASH, b"other")
    assert not store.blobs.has(HASH)


def test_write_blob_in_pieces(store: Store) -> None:
    with store.blobs.writing(len(DATA)) as blob:
        blob.write(5, DATA[5:])
        blob.write(0, DATA[:5])
        assert not store.blobs.has(HASH)
        with pytest.raises(ValueError, match="do not fit in a 10-byte blob"):
            blob.write(8, b"beyond")
    assert blob.digest == HASH and store.blobs.get(HASH) == DATA
    assert store.blobs.total_bytes == len(DATA)
    with store.blobs.writing(3) as zeros:
        pass
    assert store.blobs.get(zeros.digest) == bytes(3)


def test_interrupted_write_leaves_no_file(store: Store) -> None:
    with pytest.raises(KeyboardInterrupt), store.blobs.writing(9) as blob:
        blob.write(0, b"half")
        raise KeyboardInterrupt
    assert not [path for path in (store.folder / "blobs").rglob("*") if path.is_file()]


def test_missing_blob_raises(store: Store) -> None:
    for read in (store.blobs.get, store.blobs.size, lambda digest: store.blobs.read_range(digest, 0, 1)):
        with pytest.raises(BlobMissing, match=HASH.hex()):
            read(HASH)
    store.blobs.delete(HASH)
    with pytest.raises(ValueError, match="32 bytes"):
        store.blobs.has(b"short")


def test_read_range(store: Store) -> None:
    store.blobs.put(DATA)
    assert store.blobs.read_range(HASH, 5, 3) == DATA[5:8]
    assert store.blobs.read_range(HASH, 5, 300) == DATA[5:]
    assert store.blobs.read_range(HASH, 500, 3) == b""
    with pytest.raises(ValueError, match="negative"):
        store.blobs.read_range(HASH, -1, 3)


@pytest.mark.parametrize("damaged", [b"some dElta", b"", DATA + b"!"])
def test_damaged_blob_is_quarantined_and_can_be_replaced(store: Store, damaged: bytes) -> None:
    store.blobs.put(DATA)
    blob_file(store).write_bytes(damaged)
    with pytest.raises(StoreCorrupt, match="Fetch it from a peer"):
        store.blobs.get(HASH)
    assert not store.blobs.has(HASH)
    assert (store.folder / "corrupt" / HASH.hex()).read_bytes() == damaged
    store.blobs.put_verified(HASH, DATA)
    assert store.blobs.get(HASH) == DATA


@pytest.mark.parametrize("fault", ["flipped bits", "bad sector"])
@pytest.mark.parametrize("num_bad_reads", [1, 2])
def test_blob_is_quarantined_only_if_a_second_read_fails_too(
    store: Store, monkeypatch: pytest.MonkeyPatch, fault: str, num_bad_reads: int
) -> None:
    """One read fails when another thread has just rewritten the blob, or when a bit flips in memory."""
    store.blobs.put(DATA)
    faults = [fault] * num_bad_reads

    class FaultyFile(io.FileIO):
        def read(self) -> bytes:
            if not faults:
                return super().read()
            if faults.pop() == "bad sector":
                raise OSError(errno.EIO, "Input/output error")
            return b"?" * len(DATA)

    monkeypatch.setattr(blobs, "open_reader", FaultyFile)
    if num_bad_reads == 1:
        assert store.blobs.get(HASH) == DATA
    else:
        with pytest.raises(StoreCorrupt, match="Fetch it from a peer"):
            store.blobs.get(HASH)
    assert not faults
    assert store.blobs.has(HASH) == (num_bad_reads == 1)


def test_blob_of_wrong_size_is_rewritten(store: Store) -> None:
    store.blobs.put(DATA)
    blob_file(store).write_bytes(DATA[:3])
    store.blobs.put(DATA)
    assert store.blobs.get(HASH) == DATA


def test_open_removes_leftovers_and_leaves_other_files(folder: Path) -> None:
    with Store.open(folder) as store:
        store.blobs.put(DATA)
    shard = folder / "blobs" / HASH.hex()[:2]
    leftovers = [folder / "identity.key.00ff00ff.unfinished", shard / f"{HASH.hex()}.00ff00ff.unfinished"]
    leftovers.append(folder / "blobs" / "blob.12345678.unfinished")
    others = [folder / "identity.key", shard / "README"]
    for path in leftovers + others:
        path.write_bytes(b"x")
    with Store.open(folder) as store:
        assert list(store.blobs.hashes()) == [HASH]
        assert store.blobs.total_bytes == len(DATA)
    assert not any(path.exists() for path in leftovers)
    assert all(path.exists() for path in others)


@pytest.mark.long
def test_second_process_gets_store_busy(store: Store) -> None:
    code = (
        "import sys; from pathlib import Path; from spikemesh.swarm.store import Store; Store.open(Path(sys.argv[1]))"
    )
    result = subprocess.run([sys.executable, "-c", code, store.folder], capture_output=True, text=True)
    assert result.returncode == 1
    assert f"StoreBusy: Another spikemesh process is using {store.folder}" in result.stderr


def test_lock_is_released_on_close_and_on_failed_open(folder: Path) -> None:
    with Store.open(folder), pytest.raises(StoreBusy):
        Store.open(folder)
    (folder / "state").write_bytes(b"not a database" * 100)
    for _ in range(2):
        with pytest.raises(StoreCorrupt, match="state is missing or damaged"):
            Store.open(folder)


def test_open_without_create_requires_a_store(folder: Path) -> None:
    with pytest.raises(StoreError, match="holds no spikemesh node"):
        Store.open(folder, create=False)
    assert not folder.exists()
    Store.open(folder).close()
    Store.open(folder, create=False).close()


def test_open_rejects_a_folder_whose_files_would_exceed_the_path_limit(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The folder is refused if, and only if, the longest path in it would not fit, with a small margin."""
    longest = temp_path(temp_path(get_blob_path(folder / "pieces", bytes(32))))
    monkeypatch.setattr("spikemesh.swarm.store.store.get_max_path_chars", lambda: len(str(longest)) - 1)
    with pytest.raises(StoreError, match="too long for Windows"):
        Store.open(folder)
    assert not folder.exists()
    monkeypatch.setattr("spikemesh.swarm.store.store.get_max_path_chars", lambda: len(str(longest)) + 10)
    Store.open(folder).close()


def test_open_rejects_a_regular_file(folder: Path) -> None:
    folder.write_bytes(b"a file")
    with pytest.raises(StoreError, match=re.escape(str(folder))):
        Store.open(folder)


def test_failed_atomic_write_leaves_no_temp_file(folder: Path) -> None:
    with pytest.raises(StoreError, match=r"writing .*status\.json"):
        write_file_atomic(folder / "status.json", b"new")
    folder.mkdir()
    (folder / "status.json").mkdir()
    with pytest.raises(StoreError), limit_waiting(0):
        write_file_atomic(folder / "status.json", b"new")
    assert [path.name for path in folder.iterdir()] == ["status.json"]


def test_large_store_is_counted_and_cleaned_after_it_has_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "FILES_PER_SCAN", 2)
    with Store.open(tmp_path) as store:
        digests = sorted(store.blobs.put(b"blob %02d" % number) for number in range(20))
    leftover = get_blob_path(tmp_path / "blobs", digests[-2]).with_suffix(".unfinished")
    leftover.touch()
    with Store.open(tmp_path) as store:
        assert leftover.exists()
        store.blobs.delete(digests[-1])
        store.blobs.put(DATA)
        totals = [store.blobs.total_bytes for _ in digests]
    assert totals[0] < totals[-1] == 19 * len(b"blob 00") + len(DATA)
    assert not leftover.exists()
