"""Tests against real system limits: a full file system, a file size limit and a read-only file system."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from spikemesh.errors import StoreFull
from spikemesh.swarm.store import Store
from spikemesh.utils.files import write_file_atomic
from testbed.machine import needs_posix, small_disk
from tests.swarm.store.samples import make_bytes, make_record, read_contents

CHUNK_BYTES = 100_000


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A 3 MB file system, with a 1 MB ballast file that tests delete to free space."""
    with small_disk(tmp_path):
        (tmp_path / "ballast").write_bytes(bytes(1 << 20))
        yield tmp_path


def put_blob(store: Store, number: int) -> None:
    store.blobs.put(make_bytes(number, CHUNK_BYTES))


def replace_records(store: Store, number: int) -> None:
    values = {"manifest": make_bytes(number), f"filler {number}": make_bytes(number, CHUNK_BYTES)}
    store.replace_records([make_record(number)], values)


def add_records(store: Store, number: int) -> None:
    store.add_records(map(make_record, range(number * 100, number * 100 + 100)))


def set_value(store: Store, number: int) -> None:
    store.set_value("staged", make_bytes(number, 30_000 * (number + 1)))


def write_file(store: Store, number: int) -> None:
    write_file_atomic(store.folder / f"{number}.state", make_bytes(number, CHUNK_BYTES))


CALLS = [put_blob, replace_records, add_records, set_value, write_file]


def fill(store: Store, call: Callable[[Store, int], None]) -> int:
    """Repeat `call` until the disk is full. Check that the failed call changed nothing, and return its number."""
    for number in range(2000):
        before = read_contents(store)
        try:
            call(store, number)
        except StoreFull as error:
            assert str(store.folder) in str(error) and "run the same command again" in str(error)
            assert read_contents(store) == before
            assert not list(store.folder.rglob("*.unfinished"))
            return number
    raise AssertionError("the disk never filled up")


@pytest.mark.long
@pytest.mark.parametrize("call", CALLS)
def test_full_disk_loses_nothing_and_retry_succeeds(disk: Path, call: Callable[[Store, int], None]) -> None:
    with Store.open(disk / "node") as store:
        number = fill(store, call)
        before = read_contents(store)
    with Store.open(disk / "node") as store:  # Opening needs no free space.
        assert read_contents(store) == before
        fill(store, call if call is not replace_records else put_blob)
        (disk / "ballast").unlink()
        call(store, number)
        after = read_contents(store)
    with Store.open(disk / "node") as store:
        assert read_contents(store) == after


@needs_posix("resource limits")
@pytest.mark.parametrize("call", CALLS)
def test_file_size_limit_loses_nothing(folder: Path, call: Callable[[Store, int], None]) -> None:
    import resource

    _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    with Store.open(folder) as store:
        limit = 500_000 if call in (replace_records, add_records, set_value) else 50_000
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
        try:
            number = fill(store, call)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
        call(store, number)
        after = read_contents(store)
    with Store.open(folder) as store:
        assert read_contents(store) == after


@pytest.mark.long
def test_creating_a_store_on_a_full_disk_raises(disk: Path) -> None:
    (disk / "more").write_bytes(bytes(2_000_000))
    with pytest.raises(StoreFull, match=str(disk)):
        for number in range(200):
            Store.open(disk / f"node{number}").close()
    (disk / "more").unlink()
    with Store.open(disk / f"node{number}") as store:
        store.blobs.put(b"blob")
