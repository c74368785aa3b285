"""Files behave as on Linux on every system, also while they are open, mapped or locked."""

from __future__ import annotations

import contextlib
import os
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from spikemesh.errors import StoreBusy, StoreError
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.lock import folder_lock, is_locked, is_unused, mark_in_use
from spikemesh.utils.files.os_errors import skip_if_in_use
from spikemesh.utils.files.scratch import MAX_HEAP_BYTES, Scratch, map_file
from spikemesh.utils.system import files
from testbed.hang import HANG_S
from testbed.machine import IS_WINDOWS
from tests.support.child import paused_child
from tests.support.permissions import is_private

TEXT_MODE_BYTES = b"\r\n\x1a\n"
"""Bytes that Windows changes or stops at, unless a file is opened as binary."""
LARGE = TEXT_MODE_BYTES * (MAX_HEAP_BYTES // 4 + 1)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "Zoë Ω"


@contextlib.contextmanager
def opened(path: Path, flags: int = os.O_RDWR | os.O_CREAT) -> Iterator[int]:
    fd = files.open_file(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


@contextlib.contextmanager
def still_readable(path: Path, how: str) -> Iterator[None]:
    """Keep a file open or mapped during the block, and check that its contents are still there afterwards."""
    with files.open_reader(path) as file:
        if how == "open":
            yield
            assert file.read() == LARGE
            return
        view = map_file(file.fileno())
    with view:
        yield
        assert view.tobytes() == LARGE


@pytest.mark.parametrize("how", ["open", "mapped"])
@pytest.mark.parametrize("is_renamed", [False, True])
def test_file_in_use_frees_its_name_at_once_and_leaves_nothing(path: Path, how: str, is_renamed: bool) -> None:
    write_file_atomic(path, LARGE)
    with still_readable(path, how), files.limit_waiting(0):
        old_path = path.with_name("moved") if is_renamed else path
        if is_renamed:
            files.rename(path, old_path)
        files.remove_file(old_path)
        assert not old_path.exists()
        write_file_atomic(path, b"new")
    assert {entry: entry.read_bytes() for entry in path.parent.iterdir()} == {path: b"new"}


def test_remove_file_refuses_a_folder_and_reports_a_missing_file(path: Path) -> None:
    files.remove_file(path, missing_ok=True)
    with pytest.raises(FileNotFoundError):
        files.remove_file(path)
    path.mkdir()
    with pytest.raises(OSError):
        files.remove_file(path)
    assert path.is_dir()


def test_scratch_file_lasts_as_long_as_its_last_view(tmp_path: Path) -> None:
    scratch = Scratch(2 * len(LARGE), tmp_path)
    scratch.write(0, LARGE)
    view = scratch.view(0, len(LARGE))
    scratch.write(len(LARGE), LARGE)  # The file grows while it is mapped.
    assert scratch.read(len(LARGE), len(LARGE)) == LARGE
    del scratch
    assert bytes(view) == LARGE
    del view
    assert list(tmp_path.iterdir()) == []


def test_threads_share_a_descriptor(path: Path) -> None:
    pieces = [TEXT_MODE_BYTES + random.Random(number).randbytes(996) for number in range(200)]

    def write_and_read(number: int) -> None:
        offset = 1000 * number
        files.write_at(fd, offset, pieces[number])
        out = memoryview(bytearray(1000))
        assert files.read_into(fd, offset, out) == 1000
        assert files.read_at(fd, offset, 1000) == out == pieces[number]

    with opened(path) as fd, ThreadPoolExecutor(8) as pool:
        list(pool.map(write_and_read, reversed(range(len(pieces)))))
        files.set_size(fd, 200_005)
        assert files.read_at(fd, 200_005, 1) == b""
    assert path.read_bytes() == b"".join(pieces) + bytes(5)


READER = """
import time
from concurrent.futures import ThreadPoolExecutor
from spikemesh.utils.system.files import read_file
def read_until_empty():
    while data := read_file(path):
        assert data == data[:1] * 50_000
        time.sleep(0.005)  # Windows replaces a file only between two reads.
reading = ThreadPoolExecutor().submit(read_until_empty)
pause()
reading.result()
"""


@pytest.mark.long
def test_reader_in_another_process_sees_only_whole_files(path: Path) -> None:
    write_file_atomic(path, bytes(50_000))
    with paused_child(READER, path), files.limit_waiting(HANG_S):
        try:
            for number in range(50):
                write_file_atomic(path, bytes([number]) * 50_000, fsync=False)
        finally:
            write_file_atomic(path, b"")
    assert list(path.parent.iterdir()) == [path]


def test_write_waits_for_a_program_that_holds_the_file(path: Path) -> None:
    path.write_bytes(b"old")
    with path.open("rb") as foreign, files.limit_waiting(HANG_S):
        timer = threading.Timer(0.05, foreign.close)
        timer.start()
        write_file_atomic(path, b"new")
        timer.join()
    assert path.read_bytes() == b"new"


def test_optional_write_is_skipped_only_if_the_file_is_held(path: Path) -> None:
    path.write_bytes(b"old")
    with path.open("rb"), skip_if_in_use():
        write_file_atomic(path, b"new")
    assert path.read_bytes() == (b"old" if IS_WINDOWS else b"new")
    assert list(path.parent.iterdir()) == [path]
    with pytest.raises(StoreError), skip_if_in_use():
        write_file_atomic(path / "missing" / "file", b"new")


def test_only_private_files_are_private(path: Path) -> None:
    write_file_atomic(path, b"public")
    assert not is_private(path)
    write_file_atomic(path, b"secret", private=True)
    assert is_private(path)
    assert files.read_file(path) == b"secret"


def test_only_shared_locks_coexist(path: Path) -> None:
    path.write_bytes(b"data")
    with opened(path) as writer, opened(path, os.O_RDONLY) as first, opened(path, os.O_RDONLY) as second:
        assert files.try_lock(first, shared=True)
        assert files.try_lock(second, shared=True)
        files.unlock(first)
        assert not files.try_lock(writer)
        files.unlock(second)
        assert files.try_lock(writer)
        assert not files.try_lock(first, shared=True)
        assert files.read_file(path) == b"data"


HOLDER = """
from spikemesh.utils.files.lock import folder_lock
with folder_lock(path):
    pause()
"""


@pytest.mark.long
def test_lock_of_another_process_is_seen_and_ends_with_it(tmp_path: Path) -> None:
    with paused_child(HOLDER, tmp_path) as child:
        assert is_locked(tmp_path)
        with pytest.raises(StoreBusy), folder_lock(tmp_path):
            pass
        child.kill()
        child.wait()
    with folder_lock(tmp_path):
        assert is_locked(tmp_path)
    assert not is_locked(tmp_path)


@pytest.mark.parametrize("is_folder", [False, True])
def test_mark_lasts_for_its_block_and_leaves_nothing(path: Path, is_folder: bool) -> None:
    if is_folder:
        path.mkdir()
    with mark_in_use(path):
        assert not is_unused(path)
    assert is_unused(path)
    assert list(path.parent.rglob("*")) == [path]


def test_scratch_in_memory_needs_no_folder(tmp_path: Path) -> None:
    scratch = Scratch(len(LARGE), tmp_path / "missing", in_memory=True)
    scratch.write(0, LARGE)
    assert scratch.view(0, len(LARGE)) == LARGE
