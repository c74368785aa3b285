"""Tests for the file index, a cache that may be lost, corrupt or locked but must never give a wrong answer."""

from __future__ import annotations

import os
import shutil
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from spikemesh.checkpoint import Checkpoint, inspect, merge, open_checkpoint, verify
from spikemesh.checkpoint.file_index import CACHE_VARIABLE, FileIndex, get_cache_folder
from tests.checkpoint.files import f32, write_safetensors, write_shards
from tests.machine import make_read_only, small_disk

CONTENT_HASH = "c" * 64


def open_index(cache: Path) -> FileIndex:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(CACHE_VARIABLE, str(cache))
        return FileIndex()


@pytest.fixture
def file_index(folder: Path) -> FileIndex:
    return open_index(folder / "cache")


@pytest.fixture
def path(folder: Path) -> Path:
    return write_safetensors(folder / "a.safetensors", {"w": f32(1, 2)})


@pytest.fixture
def checkpoint(path: Path) -> Iterator[Checkpoint]:
    with closing(open_checkpoint(path)) as opened:
        yield opened


def test_recorded_hash_is_found(file_index: FileIndex, checkpoint: Checkpoint, path: Path) -> None:
    assert file_index.get_hash(checkpoint) is None and file_index.find(CONTENT_HASH) is None
    file_index.record(checkpoint, CONTENT_HASH)
    assert file_index.get_hash(checkpoint) == CONTENT_HASH
    assert file_index.find(CONTENT_HASH) == path.resolve()
    assert file_index.find("d" * 64) is None
    file_index.record(checkpoint, "d" * 64)
    assert file_index.find(CONTENT_HASH) is None and file_index.find("d" * 64) == path.resolve()


def test_hash_is_found_through_symlink(file_index: FileIndex, checkpoint: Checkpoint, folder: Path) -> None:
    file_index.record(checkpoint, CONTENT_HASH)
    (folder / "link.safetensors").symlink_to(checkpoint.path)
    with closing(open_checkpoint(folder / "link.safetensors")) as linked:
        assert file_index.get_hash(linked) == CONTENT_HASH


def touch(path: Path) -> None:
    path.write_bytes(path.read_bytes())


def rewrite_keeping_mtime(path: Path) -> None:
    """Rewrite the file with the same size and mtime, so that only its ctime reveals the change."""
    stat = path.stat()
    write_safetensors(path, {"w": f32(3, 4)})
    os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns))


def replace_with_copy(path: Path) -> None:
    copy = path.with_name("copy.safetensors")
    shutil.copy2(path, copy)
    copy.replace(path)


@pytest.mark.parametrize(
    "change", [touch, rewrite_keeping_mtime, replace_with_copy, Path.unlink, lambda path: os.truncate(path, 10)]
)
def test_modified_file_invalidates_entry(
    change: Callable[[Path], None], file_index: FileIndex, checkpoint: Checkpoint, path: Path
) -> None:
    file_index.record(checkpoint, CONTENT_HASH)
    change(path)
    assert file_index.find(CONTENT_HASH) is None
    file_index.record(checkpoint, "d" * 64)  # the checkpoint was opened before the change
    assert file_index.find("d" * 64) is None
    if path.exists() and path.stat().st_size > 10:
        with closing(open_checkpoint(path)) as reopened:
            assert file_index.get_hash(reopened) is None


def test_one_modified_shard_invalidates_entry(file_index: FileIndex, folder: Path) -> None:
    shards = write_shards(folder / "a", {"w": f32(1), "v": f32(2)})
    for name in ("model-00002-of-00002.safetensors", "model.safetensors.index.json"):
        with closing(open_checkpoint(shards)) as opened:
            file_index.record(opened, CONTENT_HASH)
        assert file_index.find(CONTENT_HASH) == shards.resolve()
        touch(shards / name)
        assert file_index.find(CONTENT_HASH) is None


# ---- unusable caches -------------------------------------------------------------------------------------------------


def write_corrupt_database(cache: Path) -> None:
    cache.mkdir()
    (cache / "checkpoints.sqlite").write_bytes(b"SQLite format 3\0" + b"damaged " * 1000)


def write_text_file(cache: Path) -> None:
    cache.mkdir()
    (cache / "checkpoints.sqlite").write_text("plain text that is longer than an SQLite header " * 9)


def create_folder(cache: Path) -> None:
    (cache / "checkpoints.sqlite").mkdir(parents=True)


def write_wrong_schema(cache: Path) -> None:
    cache.mkdir()
    with closing(sqlite3.connect(cache / "checkpoints.sqlite")) as database:
        database.execute("CREATE TABLE hashes (something INTEGER)")
        database.commit()


def write_invalid_rows(cache: Path) -> None:
    open_index(cache).find("")  # Any query creates the table.
    with closing(sqlite3.connect(cache / "checkpoints.sqlite")) as database:
        for number, files in enumerate(
            ("[", "7", "[7]", '[["a"]]', '[["a", 1, 2, 3, 4, 5]]', '{"a": 1}', "\ud800" * 0)
        ):
            row = (b"/%d" % number, "content", files, CONTENT_HASH)
            database.execute("INSERT INTO hashes VALUES (?, ?, ?, ?)", row)
        database.commit()


@pytest.mark.parametrize(
    "break_cache",
    [
        lambda cache: cache.write_text("a file"),
        write_corrupt_database,
        write_text_file,
        create_folder,
        write_wrong_schema,
        write_invalid_rows,
    ],
)
def test_merge_works_with_unusable_cache(
    break_cache: Callable[[Path], None], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inputs = [write_safetensors(folder / f"{i}.safetensors", {"w": f32(i)}) for i in (1, 3)]
    good = merge(inputs, out=folder / "good.safetensors").out.read_bytes()
    cache = folder / "spoiled"
    break_cache(cache)
    monkeypatch.setenv(CACHE_VARIABLE, str(cache))
    out = merge([*inputs, inputs[0]], out=folder / "out.safetensors").out
    assert out.read_bytes() == good
    assert verify(out, inputs).differences == ()
    assert inspect(out).unchanged
    assert merge([out, *inputs], out=folder / "again.safetensors").out.read_bytes() == good


def test_invalid_rows_are_ignored(folder: Path) -> None:
    write_invalid_rows(folder / "cache")
    assert open_index(folder / "cache").find(CONTENT_HASH) is None


def test_read_only_cache_is_still_readable(tmp_path: Path, folder: Path, checkpoint: Checkpoint, path: Path) -> None:
    cache = tmp_path / "cache"
    cache.mkdir()
    with small_disk(cache):
        open_index(cache).record(checkpoint, CONTENT_HASH)
        make_read_only(cache)
        file_index = open_index(cache)
        file_index.record(checkpoint, "d" * 64)  # does nothing
        assert file_index.find(CONTENT_HASH) == path.resolve()  # existing entries remain readable
        assert file_index.find("d" * 64) is None


def test_locked_cache_times_out(
    file_index: FileIndex, checkpoint: Checkpoint, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.checkpoint.file_index.LOCK_TIMEOUT_S", 0.05)
    file_index.record(checkpoint, CONTENT_HASH)
    with closing(sqlite3.connect(folder / "cache" / "checkpoints.sqlite")) as other:
        other.execute("BEGIN EXCLUSIVE")
        file_index.record(checkpoint, "d" * 64)
        assert file_index.get_hash(checkpoint) is None and file_index.find(CONTENT_HASH) is None
    assert file_index.get_hash(checkpoint) == CONTENT_HASH


def test_concurrent_merges_share_the_index(folder: Path) -> None:
    """Each of several concurrent merges must record all of its inputs."""
    inputs = [write_safetensors(folder / f"{i}.safetensors", {"w": f32(i)}) for i in range(6)]
    outs = [folder / f"out{i}.safetensors" for i in range(8)]
    threads = [
        threading.Thread(target=merge, args=[inputs[i % 5 : i % 5 + 2]], kwargs={"out": out})
        for i, out in enumerate(outs)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(verify(out, []).differences == () for out in outs)


def test_cache_folder_follows_environment(
    monkeypatch: pytest.MonkeyPatch, folder: Path, checkpoint: Checkpoint
) -> None:
    monkeypatch.setenv(CACHE_VARIABLE, "/x")
    assert get_cache_folder() == Path("/x")
    monkeypatch.delenv(CACHE_VARIABLE)
    monkeypatch.setenv("XDG_CACHE_HOME", "/y")
    assert get_cache_folder() == Path("/y/spikemesh")
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("HOME", "/z")
    assert get_cache_folder() == Path("/z/.cache/spikemesh")

    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", no_home)
    assert get_cache_folder() is None
    file_index = FileIndex()
    file_index.record(checkpoint, CONTENT_HASH)
    assert file_index.find(CONTENT_HASH) is None and file_index.get_hash(checkpoint) is None
