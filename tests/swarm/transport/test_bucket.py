"""Tests that `Bucket` behaves the same on a local folder and on an S3 server."""

from __future__ import annotations

import os
import random
import stat
import subprocess
import sys
from bisect import bisect_right
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from spikemesh.errors import InvalidData, TransportError, advise_extras
from spikemesh.run.config.parsing import normalize_bucket_url
from spikemesh.swarm.transport.bucket import UPLOAD_PART_BYTES, Bucket, _FsspecStore
from spikemesh.swarm.transport.folder import TEMP_SUFFIX
from spikemesh.utils.system.shared_folder import lift_length_limit
from testbed.hang import HANG_S
from testbed.machine import IS_WINDOWS, needs_posix
from tests.s3_server import make_bucket, s3_server, use_s3

NUMBERS = count()


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with s3_server() as url:
        yield url


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.long)])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "folder":
        return str(tmp_path / "bucket")
    use_s3(monkeypatch, request.getfixturevalue("endpoint"))
    return make_bucket(f"bucket-{next(NUMBERS)}")


@pytest.mark.parametrize("seed", range(5))
def test_page_is_short_only_at_the_end_however_few_names_a_store_sends(seed: int) -> None:
    rng = random.Random(seed)
    names = [f"{number:03}" for number in range(100)]
    keys = sorted(f"f/{name}" for name in [*names, *(name + TEMP_SUFFIX for name in rng.sample(names, 20))])

    def list_objects(_: str, MaxKeys: int, StartAfter: str = "", ContinuationToken: str = "", **__: str) -> object:
        start = int(ContinuationToken) if ContinuationToken else bisect_right(keys, StartAfter)
        stop = start + rng.randint(0, MaxKeys)
        contents = [{"Key": key, "Size": 1} for key in keys[start:stop]]
        return {"Contents": contents, "IsTruncated": stop < len(keys), "NextContinuationToken": str(stop)}

    store = _FsspecStore(SimpleNamespace(call_s3=list_objects), "bucket")
    for start in range(len(names)):
        assert [name for name, _ in store.list_page("f", names[start], 7)] == names[start + 1 : start + 8]


def test_put_get_list_and_delete(url: str) -> None:
    bucket = Bucket(url)
    assert bucket.list_page("records") == [] and bucket.get("records/a", max_bytes=9) is None
    bucket.put("records/a/1", b"one")
    bucket.put("records/a/1", b"one")
    bucket.put("records/b/2", b"")
    assert bucket.get("records/a/1", max_bytes=3) == b"one"
    assert bucket.get("records/b/2", max_bytes=3) == b""
    assert bucket.list_page("records") == [("a", 0), ("b", 0)]
    assert bucket.list_page("records/a") == [("1", 3)]
    bucket.delete("records/a/1")
    bucket.delete("records/a/1")
    assert bucket.get("records/a/1", max_bytes=3) is None
    assert Bucket(url).list_page("records/b") == [("2", 0)]  # A second client sees the same objects.


def test_large_object_is_written_in_parts_and_read_in_ranges(url: str) -> None:
    bucket = Bucket(url)
    data = random.Random(0).randbytes(UPLOAD_PART_BYTES + 1000)
    bucket.put("blobs/a", memoryview(data))
    assert bucket.read_range("blobs/a", 0, UPLOAD_PART_BYTES) == data[:UPLOAD_PART_BYTES]
    assert bucket.read_range("blobs/a", UPLOAD_PART_BYTES, 2000) == data[UPLOAD_PART_BYTES:]
    assert bucket.read_range("blobs/missing", 0, 10) == b""


def test_listing_is_paginated(url: str) -> None:
    bucket = Bucket(url)
    names = [f"{n:03d}" for n in range(25)]
    for name in names:
        bucket.put(f"x/{name}", name.encode())
    listed_names: list[str] = []
    while page := bucket.list_page("x", after=listed_names[-1] if listed_names else "", limit=10):
        assert len(page) <= 10
        listed_names += [name for name, _ in page]
    assert listed_names == names
    assert bucket.list_page("x", limit=10**9)[-1] == ("024", 3)


def test_get_rejects_oversized_object(url: str) -> None:
    bucket = Bucket(url)
    bucket.put("x", bytes(1000))
    assert bucket.get("x", max_bytes=1000) == bytes(1000)
    with pytest.raises(InvalidData, match="exceeds the limit of 999 bytes"):
        bucket.get("x", max_bytes=999)


@pytest.mark.parametrize("make", ["mkdir", pytest.param("mkfifo", marks=needs_posix("named pipes"))])
def test_get_rejects_pipes_and_folders(tmp_path: Path, make: str) -> None:
    getattr(os, make)(tmp_path / "x")
    with pytest.raises(InvalidData, match="not a regular file"):
        Bucket(str(tmp_path)).get("x", max_bytes=10)


def assert_refused(bucket: Bucket, name: str) -> None:
    for work in (
        lambda: bucket.get(name, max_bytes=99),
        lambda: bucket.read_range(name, 0, 99),
        lambda: bucket.put(name, b"x"),
        lambda: bucket.delete(name),
    ):
        with pytest.raises(TransportError):
            work()


def test_names_cannot_leave_their_folder(url: str) -> None:
    """A sealer deletes names that it has found in a listing, so they are chosen by strangers."""
    bucket = Bucket(url)
    bucket.put("mine", b"precious")
    bucket.put("x/console.v2", b"harmless")
    for name in ("..", "../mine", "..\\mine", ".. /mine", "", "/mine", "C:", "C:mine", "a:b", "CON", "nul.txt"):
        assert_refused(bucket, f"x/{name}")
        with pytest.raises(TransportError, match="the name is not allowed"):
            bucket.list_page(f"x/{name}")
    assert bucket.list_page("") == [("mine", 8), ("x", 0)]
    assert bucket.list_page("x") == [("console.v2", 8)]


def test_linked_folder_is_not_entered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = Bucket(str(tmp_path))
    bucket.put("own/deep/mine", b"precious")
    if IS_WINDOWS:
        # Wine has no junctions, so an ordinary folder is reported as one.
        bucket.put("link/deep/mine", b"precious")
        junction = SimpleNamespace(st_reparse_tag=stat.IO_REPARSE_TAG_MOUNT_POINT)
        monkeypatch.setattr(Path, "lstat", lambda path: junction if path.name == "link" else os.lstat(path))
    else:
        (tmp_path / "link").symlink_to(tmp_path / "own")
    assert_refused(bucket, "link/deep/mine")
    assert bucket.list_page("link") == bucket.list_page("link/deep") == []
    assert (tmp_path / "link/deep/mine").read_bytes() == b"precious"


def test_folder_takes_any_absolute_path_and_long_names(tmp_path: Path) -> None:
    """On Windows, the path starts with a drive, which looks like a URL's scheme. The whole exceeds 260 characters."""
    root = tmp_path / "Zoë Ω"
    name = "/".join(letter * 100 for letter in "abc")
    Bucket(normalize_bucket_url(root)).put(name, b"\r\n\x1a\n")
    for url in (str(root), root.as_posix(), f"file://{root.as_posix()}"):
        assert Bucket(normalize_bucket_url(url)).get(name, max_bytes=9) == b"\r\n\x1a\n"
    assert lift_length_limit(r"\\server\share\x") == r"\\?\UNC\server\share\x"


@needs_posix("symbolic links")
def test_linked_object_is_not_followed(tmp_path: Path) -> None:
    """Another user of the shared folder has replaced an object with a symbolic link."""
    own = tmp_path / "mine"
    own.write_bytes(b"precious")
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / "object").symlink_to(own)
    bucket = Bucket(str(shared))
    with pytest.raises((TransportError, InvalidData)):
        bucket.get("object", max_bytes=99)
    bucket.put("object", b"x")
    bucket.delete("object")
    assert own.read_bytes() == b"precious"


def test_folder_errors_become_transport_errors(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"a file where a folder should be")
    bucket = Bucket(str(tmp_path))
    with pytest.raises(TransportError, match=r"could not write x/y to bucket.*Check the URL"):
        bucket.put("x/y", b"z")


@pytest.mark.long
def test_s3_errors_become_transport_errors(monkeypatch: pytest.MonkeyPatch, endpoint: str) -> None:
    use_s3(monkeypatch, endpoint)
    with pytest.raises(TransportError, match="could not write a to"):
        Bucket("s3://no-such-bucket/x").put("a", b"b")
    assert Bucket("s3://no-such-bucket/x").list_page("a") == []
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    with pytest.raises(TransportError, match="could not read a from"):
        Bucket("s3://name/x").get("a", max_bytes=3)


def test_temporary_files_are_not_listed(tmp_path: Path) -> None:
    bucket = Bucket(str(tmp_path))
    bucket.put("x/whole", b"1")
    (tmp_path / "x" / "other.0011aabb.unfinished").write_bytes(b"half")
    assert bucket.list_page("x") == [("whole", 1)]


@pytest.mark.parametrize("url", ["s3://key:secret@name/x", "zip::s3://a/b.zip", "s3://name/x?key=secret", "x" * 600])
def test_url_with_credentials_or_chaining_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="Do not put credentials in the URL"):
        Bucket(url)


@pytest.mark.parametrize("url", ["memory://x", "file://relative", "local://relative"])
def test_bucket_that_the_next_start_would_not_find_is_rejected(url: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=url):
        Bucket(url)
    Bucket(tmp_path.as_uri()).put("x", b"1")


def test_unknown_scheme_is_reported() -> None:
    with pytest.raises((TransportError, ValueError), match="nosuch"):
        Bucket("nosuch://a/b")


@pytest.mark.long
def test_missing_package_error_gives_install_command() -> None:
    """This runs in a subprocess because fsspec caches the file systems that it has imported."""
    code = "import sys; sys.modules['s3fs'] = None; from spikemesh.swarm.transport.bucket import Bucket; Bucket('s3://a/b')"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S)
    expected = f"TransportError: bucket s3://a/b: this needs s3fs, which is not installed. {advise_extras('s3')}\n"
    assert result.stderr.endswith(expected)
