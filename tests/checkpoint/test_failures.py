"""Test that a failed merge leaves the output unchanged, deletes its temporary files and raises a helpful error."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Lock
from typing import Any

import numpy as np
import pytest

from spikemesh.checkpoint import inspect, merge
from spikemesh.checkpoint.io import safetensors_file, writer
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.errors import CheckpointError, InvalidData, StoreError, StoreFull
from spikemesh.utils.files import atomic
from testbed.machine import IS_WINDOWS, count_open_files, needs_posix, small_disk
from tests.checkpoint.files import Raw, Tensors, f32, i64, list_leftovers, read_safetensors, write, write_safetensors

NAN = float("nan")
INF = float("inf")
TWO_TILES_BYTES = CHUNK_BYTES + 8  # A tensor of this many bytes spans two tiles.


def two_tiles(**nonzero: float) -> Raw:
    """Return a zero tensor that spans two tiles. The keyword `_5=1.0` sets element 5 to 1."""
    data = np.zeros(TWO_TILES_BYTES // 4, "<f4")
    for index, value in nonzero.items():
        data[int(index.removeprefix("_"))] = value
    return Raw("F32", data.shape, data.tobytes())


LAST = TWO_TILES_BYTES // 4 - 1
ONE = {"a": {"w": f32(1)}}
TWO = {"a": {"w": f32(1)}, "b": {"w": f32(2)}}

REJECTED: dict[str, tuple[dict[str, Tensors], dict[str, Any], type[Exception], str]] = {
    "shapes": (
        {"a": {"w": f32(1, 2)}, "b": {"w": f32(1, 2, shape=(2, 1))}},
        {},
        CheckpointError,
        r"incompatible tensors: 'w' is F32 \[2\] in .*a\.safe.*, F32 \[2, 1\] in .*b\.safe.*"
        "Merge checkpoints of the same",
    ),
    "a float and integers": (
        {"a": {"w": f32(1)}, "b": {"w": Raw("I32", (1,), bytes(4))}},
        {},
        CheckpointError,
        r"F32 \[1\] in .*, I32 \[1\] in ",
    ),
    "the base": (ONE | {"base": {"w": f32(1, 2)}}, {"base": "base"}, CheckpointError, r"F32 \[2\] in .*base"),
    "the mask": (
        {"a": {"w": f32(1)}, "mask": {"w_mask": f32(1, 2)}},
        {"mask_from": "mask"},
        CheckpointError,
        r"the mask for 'w' in .*mask\.safetensors is F32 \[2\], but the tensor is F32 \[1\]",
    ),
    "many mismatches": (
        {"a": {f"w{i}": f32(1) for i in range(9)}, "b": {f"w{i}": f32(1, 2) for i in range(9)}},
        {},
        CheckpointError,
        r"'w4' .* And 4 more",
    ),
    "not a number": (
        {"a": {"w": two_tiles(_0=1)}, "b": {"v": f32(1), "w": two_tiles(**{f"_{LAST}": NAN})}},
        {},
        InvalidData,
        rf"b\.safetensors has NaN or infinity in tensor 'w' at element {LAST}.*inspect",
    ),
    "infinity": (
        {"a": {"w": f32(1, -INF)}, "b": {"w": f32(1, 2)}},
        {},
        InvalidData,
        r"a\.safetensors has NaN .* 'w' at element 1,",
    ),
    "trimmed infinity": (ONE | {"b": {"w": f32(INF)}}, {"method": "trimmed-mean"}, InvalidData, "b.safetensors has"),
    "infinity in the base": (
        {"a": {"w": f32(1, 2)}, "base": {"w": f32(1, INF)}},
        {"base": "base"},
        InvalidData,
        r"base\.safetensors has NaN .* 'w' at element 1",
    ),
    "overflow of the output dtype": (
        {"a": {"w": two_tiles(_3=2.0, **{f"_{LAST}": 65520.0})}},
        {"dtype": "f16"},
        CheckpointError,
        rf"overflows F16 in tensor 'w' at element {LAST}\. Choose a wider dtype \(--dtype f32\)",
    ),
    "overflow of the sum": (
        {"a": {"w": f32(3e38)}, "b": {"w": f32(2e38)}},
        {"method": "sum"},
        CheckpointError,
        "overflows F32 in tensor 'w' at element 0",
    ),
    "integers": (
        {"a": {"n": i64(1, 2, 3)}, "b": {"n": i64(1, 2, 3)}, "c": {"n": i64(1, 2, 4), "m": i64(1)}},
        {},
        CheckpointError,
        r"I64 tensor 'n' differs between .*a\.saf.* and .*c\.saf.*, first at element 2\. .*exclude it",
    ),
    "booleans": (
        {"a": {"n": Raw("BOOL", (2,), b"\0\1")}, "b": {"n": Raw("BOOL", (2,), b"\1\1")}},
        {},
        CheckpointError,
        "BOOL tensor 'n' differs .* at element 0",
    ),
    "invalid booleans": (
        {"a": {"n": Raw("BOOL", (2,), b"\0\2")}},
        {},
        InvalidData,
        r"a\.safetensors has values other than 0 and 1 in the BOOL tensor 'n'",
    ),
    "nothing": ({"a": {}}, {}, CheckpointError, "no tensors to merge"),
    "an empty input": (ONE | {"b": {}}, {}, CheckpointError, r"b\.safetensors contains no tensors"),
    "no inputs": ({}, {}, ValueError, "at least one checkpoint"),
    "one weight for two": (TWO, {"weights": [1]}, ValueError, "got 1 for 2"),
    "no weight": (ONE, {"weights": [0]}, ValueError, "expected a weight .*'0'"),
    "unused weights": (TWO, {"weights": [1, 2], "method": "max-magnitude"}, ValueError, "does not accept weights"),
    "unknown method": (ONE, {"method": "median"}, ValueError, "expected method to be one of active-mean, .*'median'"),
    "DARE": (ONE, {"method": "dare_ties"}, ValueError, "not supported because it drops values at random"),
    "unknown dtype": (ONE, {"dtype": "f8"}, ValueError, "expected dtype to be one of keep, bf16, .*'f8'"),
    "unknown option": (ONE, {"methd": "mean"}, TypeError, "methd"),
    "shards of a file": (ONE, {"shard_bytes": 1000}, CheckpointError, "is a single file, but shards need a folder"),
    "a missing input": ({}, {"inputs": ["gone"]}, CheckpointError, r"gone does not exist\. Expected a checkpoint file"),
    "a missing base": (ONE, {"base": "gone"}, CheckpointError, "gone.safetensors does not exist"),
}


@pytest.mark.parametrize("existing", [False, True], ids=["new", "existing"])
@pytest.mark.parametrize("case", REJECTED)
def test_invalid_merge_is_rejected(case: str, existing: bool, folder: Path) -> None:
    inputs, options, error, message = REJECTED[case]
    out = folder / "out.safetensors"
    if existing:
        out.write_bytes(b"old")
    options = dict(options)
    paths = {path.stem: path for path in write(folder, **inputs)}
    extras = {name: folder / f"{options.pop(name)}.safetensors" for name in ("base", "mask_from") if name in options}
    input_paths = options.pop("inputs", None) or [path for path in paths.values() if path not in extras.values()]
    with pytest.raises(error, match=message):
        merge(input_paths, out=out, force=True, **extras, **options)
    assert (out.read_bytes() == b"old") if existing else not out.exists()
    assert not list_leftovers(folder)


def test_headers_are_validated_before_any_data_is_read(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if two files look identical and would have to be hashed."""
    a, b = write(folder, a={"w": two_tiles()}, b={"w": f32(1)})
    copy = folder / "copy.safetensors"
    shutil.copy(a, copy)
    read: list[int] = []
    real = safetensors_file.read_into

    def read_into(fd: int, offset: int, out: memoryview) -> int:
        read.append(len(out))
        return real(fd, offset, out)

    monkeypatch.setattr(safetensors_file, "read_into", read_into)
    with pytest.raises(CheckpointError, match="incompatible tensors"):
        merge([a, copy, b], out=folder / "out.safetensors")
    with pytest.raises(CheckpointError, match="is a single file"):
        merge([a, copy], out=folder / "out.safetensors", shard_bytes=9)
    assert sum(read) == 0
    merge([a, copy], out=folder / "out.safetensors")
    assert sum(read) > TWO_TILES_BYTES


# ---- existing and invalid output paths -------------------------------------------------------------------------------


def test_existing_output_is_kept_without_force(folder: Path) -> None:
    (a,) = write(folder, a={"w": f32(1)})
    (folder / "old").mkdir()
    (folder / "old" / "model.safetensors").write_bytes(b"old")
    (folder / "old.safetensors").write_bytes(b"old")
    for name in ("old", "old.safetensors"):
        with pytest.raises(CheckpointError, match=f"{name} already exists.*--force"):
            merge([a], out=folder / name)
    assert (folder / "old" / "model.safetensors").read_bytes() == b"old"
    assert (folder / "old.safetensors").read_bytes() == b"old"


@needs_posix("symbolic links")
def test_links_count_as_outputs_and_inputs(folder: Path) -> None:
    (a,) = write(folder, a={"w": f32(1)})
    (broken := folder / "broken.safetensors").symlink_to(folder / "nowhere")
    with pytest.raises(CheckpointError, match=r"already exists.*--force"):
        merge([a], out=broken)
    (link := folder / "link.safetensors").symlink_to(a)
    for out in (a, link):
        with pytest.raises(CheckpointError, match="would destroy the input"):
            merge([link], out=out, force=True)
    assert broken.is_symlink() and link.is_symlink()


TOO_LONG = "Choose a shorter one" if IS_WINDOWS else "File name too long"


@pytest.mark.parametrize(
    ("out", "message"),
    [
        ("gone/out.safetensors", "The folder .*gone does not exist. Create it"),
        ("a.safetensors/out", "The folder .*a.safetensors does not exist"),
        ("..", "not a valid output name"),
        ("x" * 300, TOO_LONG),
        ("x" * 250, TOO_LONG),
    ],
)
def test_invalid_output_paths_are_rejected(folder: Path, out: str, message: str) -> None:
    (a,) = write(folder, a={"w": f32(1)})
    with pytest.raises((CheckpointError, StoreError), match=message):
        merge([a], out=folder / out, force=True)
    with pytest.raises(CheckpointError, match="not a valid output name"):
        merge([a], out=".", force=True)
    assert sorted(path.name for path in folder.iterdir()) == ["a.safetensors"]


@pytest.mark.parametrize("make", ["sub-folder", "code.py", "notes.txt"])
@pytest.mark.parametrize("out", ["out", "out.safetensors"])
def test_force_never_deletes_an_unrelated_folder(folder: Path, make: str, out: str) -> None:
    (a,) = write(folder, a={"w": f32(1)})
    (folder / out).mkdir()
    if make != "notes.txt":
        write_safetensors(folder / out / "model.safetensors", {"w": f32(5)})
    if make == "sub-folder":
        (folder / out / make).mkdir()
    else:
        (folder / out / make).write_text("precious")
    before = sorted((folder / out).rglob("*"))
    with pytest.raises(CheckpointError, match=f"not part of a checkpoint, such as {make}.*Choose another name"):
        merge([a], out=folder / out, force=True)
    assert sorted((folder / out).rglob("*")) == before


LINKS = [pytest.param(f"link to a {kind}", marks=needs_posix("symbolic links")) for kind in ("folder", "file")]


@pytest.mark.parametrize("out", ["out", "out.safetensors"])
@pytest.mark.parametrize("old", ["file", "folder", "empty folder", *LINKS])
def test_force_replaces(folder: Path, out: str, old: str) -> None:
    (a,) = write(folder, a={"w": f32(7)})
    elsewhere = folder / "elsewhere"
    target = elsewhere if old.startswith("link") else folder / out
    if old.endswith("file"):
        target.write_bytes(b"old")
    else:
        target.mkdir()
    if old in ("folder", "link to a folder"):
        (target / "model-00001-of-00002.safetensors").write_bytes(b"old")
        (target / "config.json").write_bytes(b"old")
    if old.startswith("link"):
        (folder / out).symlink_to(elsewhere)
    merge([a], out=folder / out, force=True)
    if out == "out":
        assert [path.name for path in (folder / out).iterdir()] == ["model.safetensors"]
    else:
        assert read_safetensors(folder / out)["w"] == f32(7)
    assert not (folder / out).is_symlink()
    assert elsewhere.exists() == old.startswith("link")  # The link was replaced, but not its target.
    assert not list_leftovers(folder)


# ---- overwriting an input --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("out", ["a", "a/model.safetensors", "b.safetensors", "base.safetensors", "mask.safetensors"])
def test_force_never_overwrites_an_original(folder: Path, out: str) -> None:
    (folder / "a").mkdir()
    a = write_safetensors(folder / "a" / "model.safetensors", {"w": f32(1)})
    b, base, mask = write(folder, b={"w": f32(3)}, base={"w": f32(2)}, mask={"w": f32(1)})
    before = [path.read_bytes() for path in (a, b, base, mask)]
    with pytest.raises(CheckpointError, match="would destroy the input"):
        merge([a.parent, b], base=base, mask_from=mask, out=folder / out, force=True)
    assert [path.read_bytes() for path in (a, b, base, mask)] == before


def test_force_never_overwrites_an_original_under_another_name(folder: Path) -> None:
    (a,) = write(folder, a={"w": f32(1)})
    alias = folder / "A.safetensors"
    if not alias.exists():  # A hard link imitates a file system that ignores case.
        alias.hardlink_to(a)
    with pytest.raises(CheckpointError, match="would destroy the input"):
        merge([a], out=alias, force=True)


def test_replaced_input_is_closed_first(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Windows cannot rename a folder in which a file is open, although Wine can."""
    a, b, c = write(folder, a={"w": f32(1)}, b={"w": f32(3)}, c={"w": f32(5)})
    merge([a, b], out=(out := folder / "out"))
    before = count_open_files()

    def replace_path(temp: Path, path: Path) -> None:
        assert count_open_files() <= before
        atomic.replace_path(temp, path)

    monkeypatch.setattr(writer, "replace_path", replace_path)
    merge([out, c], sources=[a, b], out=out, force=True)
    assert read_safetensors(out / "model.safetensors")["w"] == f32(3)


def test_merged_input_can_be_extended_in_place_but_its_sources_are_kept(folder: Path) -> None:
    a, b, c = write(folder, a={"w": f32(1)}, b={"w": f32(3)}, c={"w": f32(5)})
    merge([a, b], out=(out := folder / "out.safetensors"))
    with pytest.raises(CheckpointError, match=r"would destroy the input .*a\.safetensors"):
        merge([out, c], sources=[a, b], out=a, force=True)
    merge([out, c], sources=[a, b], out=out, force=True)
    assert read_safetensors(out)["w"] == f32(3) and inspect(out).unchanged


# ---- disks -----------------------------------------------------------------------------------------------------------


def test_space_is_checked_first(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (a,) = write(folder, a={"w": two_tiles()})
    usage = shutil.disk_usage(folder)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=2 * TWO_TILES_BYTES - 1))
    monkeypatch.setattr(writer.CheckpointWriter, "__init__", lambda *_: pytest.fail("it was opened"))
    with pytest.raises(StoreFull, match=r"needs 1\.05 MB plus a margin of 1\.05 MB, .* only 2\.10 MB free\. Free up"):
        merge([a], out=folder / "out.safetensors")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path):
        yield tmp_path


@pytest.mark.long
@pytest.mark.parametrize("out", ["out", "out.safetensors"])
def test_full_disk_keeps_the_old_output(disk: Path, folder: Path, monkeypatch: pytest.MonkeyPatch, out: str) -> None:
    usage = shutil.disk_usage(folder)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)  # The disk fills up after the space check.
    paths = write(folder, **{f"i{i}": {f"w{i}": Raw("F32", (250_000,), b"\x7f\x3f" * 500_000)} for i in range(4)})
    merge(paths[:1], out=disk / out)
    before = inspect(disk / out).content_hash
    with pytest.raises(StoreFull, match="No space left while writing"):
        merge(paths, out=disk / out, force=True, keep_unmatched=True)
    assert inspect(disk / out).content_hash == before
    assert not list_leftovers(disk)


@needs_posix("resource limits")
@pytest.mark.parametrize("out", ["out", "out.safetensors"])
def test_file_size_limit_raises_store_full(folder: Path, out: str) -> None:
    import resource

    (a,) = write(folder, a={"w": two_tiles()})
    _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (TWO_TILES_BYTES // 2, hard))
    try:
        with pytest.raises(StoreFull):
            merge([a], out=folder / out)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
    assert not (folder / out).exists() and not list_leftovers(folder)


CALLS = ["writer.open_file", "writer.preallocate", "writer.write_at", "writer.sync_file", "writer.sync_path"]
CALLS += ["Path.mkdir", "Path.open", "Path.write_bytes", "Path.replace", "atomic.swap_paths"]


class FaultInjector:
    """Make the nth call that modifies the disk fail with the given errno."""

    def __init__(self, patch: pytest.MonkeyPatch, number: int, code: int) -> None:
        self.number = number
        self.code = code
        self.count = 0
        self.failed = ""
        for call in CALLS:
            module, name = call.split(".")
            owner = {"Path": Path, "atomic": atomic, "writer": writer}[module]
            patch.setattr(owner, name, self.wrap(call, getattr(owner, name)))

    def wrap(self, call: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            if call == "Path.open" and not {"x", "w"} & set("".join(args[1:2])):
                return real(*args, **kwargs)
            self.count += 1
            if self.count == self.number:
                self.failed = f"{call} {args[0]}"
                raise OSError(self.code, os.strerror(self.code))
            return real(*args, **kwargs)

        return run


@pytest.mark.long
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
@pytest.mark.parametrize(("out", "exchanges"), [("out", True), ("out", False), ("out.safetensors", True)])
def test_any_io_error_leaves_the_old_or_the_new_output(
    out: str, exchanges: bool, code: int, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also holds on file systems that cannot swap two paths atomically."""
    monkeypatch.setattr(writer, "PAGE_CACHE_FRACTION", 0.0)
    if not exchanges:
        monkeypatch.setattr(atomic, "swap_paths", lambda one, other: False)
    for name, value in (("a", 1), ("b", 3)):
        (folder / name).mkdir()
        write_safetensors(folder / name / "model.safetensors", {"w": f32(value), "v": f32(2)})
        (folder / name / "config.json").write_text("{}")
    options = {"shard_bytes": 4} if out == "out" else {}
    new = merge([folder / "a", folder / "b"], out=folder / out, **options).checksum
    num_failed = 0
    for number in range(1, 200):
        old = merge([folder / "a"], out=folder / out, force=True).checksum
        with pytest.MonkeyPatch.context() as patch:
            faults = FaultInjector(patch, number, code)
            try:
                merge([folder / "a", folder / "b"], out=folder / out, force=True, num_threads=1, **options)
                caught = None
            except StoreError as error:
                caught = error
        if not faults.failed:
            break
        num_failed += 1
        assert caught is not None and isinstance(caught, StoreFull) == (code == errno.ENOSPC)
        assert str(folder) in str(caught)
        report = inspect(folder / out)
        assert report.unchanged and report.checksum in (old, new), faults.failed
        assert not list_leftovers(folder), faults.failed
    assert num_failed >= (12 if out == "out" else 6)


def test_error_names_an_old_output_that_cannot_be_moved_back(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = write(folder, a={"w": f32(1)}, b={"w": f32(3)})
    merge([a], out=(out := folder / "out"))

    def rename(source: Path, target: Path) -> None:
        if target == out:
            raise OSError(errno.EIO, "Input/output error")
        source.rename(target)

    monkeypatch.setattr(atomic, "swap_paths", lambda *_: False)
    monkeypatch.setattr(atomic, "rename", rename)
    with pytest.raises(StoreError, match="its old version is now at") as caught:
        merge([b], out=out, force=True)
    (old,) = list_leftovers(folder)
    assert str(folder / old) in str(caught.value)
    assert read_safetensors(folder / old / "model.safetensors")["w"] == f32(1)


def test_large_output_bypasses_the_page_cache_and_is_flushed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (a,) = write(folder, a={"w": two_tiles(_5=1.5), "odd": f32(1, 2, 3)})
    cached = merge([a], out=folder / "1.safetensors").out.read_bytes()
    synced: list[int] = []
    real_fsync = os.fsync
    monkeypatch.setattr(os, "fsync", lambda fd: (synced.append(fd), real_fsync(fd)))
    monkeypatch.setattr(writer, "PAGE_CACHE_FRACTION", 0.0)
    assert merge([a], out=folder / "2.safetensors").out.read_bytes() == cached
    assert len(synced) >= 2, "the file, then its folder"


@needs_posix("direct I/O")
def test_falls_back_without_direct_io(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file system can reject direct I/O either at `open` or at the first write."""
    (a,) = write(folder, a={"w": two_tiles(_5=1.5)})
    plain = merge([a], out=folder / "1.safetensors").out.read_bytes()
    monkeypatch.setattr(writer, "PAGE_CACHE_FRACTION", 0.0)
    direct: set[int] = set()
    real_open = os.open
    real_pwrite = os.pwrite
    flag = os.O_DIRECT

    def opened(path: Any, flags: int, *rest: Any) -> int:
        fd = real_open(path, flags & ~flag, *rest)
        if flags & flag:
            direct.add(fd)
        return fd

    def pwrite(fd: int, data: Any, offset: int) -> int:
        if fd in direct:
            raise OSError(errno.EINVAL, "unsupported alignment")
        return real_pwrite(fd, data, offset)

    monkeypatch.setattr(os, "open", opened)
    monkeypatch.setattr(os, "pwrite", pwrite)
    assert merge([a], out=folder / "2.safetensors").out.read_bytes() == plain
    assert direct
    monkeypatch.setattr(os, "pwrite", real_pwrite)
    monkeypatch.delattr(os, "O_DIRECT")
    assert merge([a], out=folder / "3.safetensors").out.read_bytes() == plain


def test_short_reads_and_writes_are_resumed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The OS may transfer fewer bytes than requested at any time."""
    tensors = {"w": Raw("F32", (5000,), np.arange(5000, dtype="<f4").tobytes()), "v": f32(1, 2)}
    (a,) = write(folder, a=tensors)
    whole = merge([a], out=folder / "1.safetensors").out.read_bytes()
    name = "write" if IS_WINDOWS else "pwrite"
    os_write = getattr(os, name)
    read_into = safetensors_file.read_into
    monkeypatch.setattr(os, name, lambda fd, data, *offset: os_write(fd, data[:1001], *offset))
    monkeypatch.setattr(safetensors_file, "read_into", lambda fd, offset, out: read_into(fd, offset, out[:999]))
    assert merge([a], out=folder / "2.safetensors").out.read_bytes() == whole
    monkeypatch.setattr(writer, "PAGE_CACHE_FRACTION", 0.0)
    monkeypatch.setattr(os, name, lambda fd, data, *offset: os_write(fd, data[:4096], *offset))
    assert merge([a], out=folder / "3.safetensors").out.read_bytes() == whole


@pytest.mark.parametrize("out", ["out", "out.safetensors"])
def test_output_is_flushed_before_it_replaces_another(folder: Path, monkeypatch: pytest.MonkeyPatch, out: str) -> None:
    """Otherwise a power failure could lose both the old and the new output."""
    (a,) = write(folder, a={"w": f32(1)})
    calls: list[str] = []
    real_sync = writer.OutputFile.sync
    monkeypatch.setattr(writer.OutputFile, "sync", lambda file: (calls.append("sync"), real_sync(file)))
    for name in ("rename", "replace"):
        real = getattr(Path, name)
        monkeypatch.setattr(Path, name, lambda p, q, real=real: (calls.append("rename"), real(p, q)))
    swap_paths = atomic.swap_paths
    monkeypatch.setattr(atomic, "swap_paths", lambda p, q: (calls.append("rename"), swap_paths(p, q))[1])
    merge([a], out=folder / out)
    assert "sync" not in calls
    calls.clear()
    merge([a], out=folder / out, force=True)
    assert calls[0] == "sync" and "rename" in calls


# ---- files that change during the merge ------------------------------------------------------------------------------


class MidMergeHook:
    """A progress reporter that runs a callback once, as soon as the merge has read its first bytes."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self.callback = callback
        self.label = ""
        self.lock = Lock()  # Several threads report progress.

    def begin(self, label: str, total: int, unit: str = "bytes") -> None:
        self.label = label

    def advance(self, amount: int) -> None:
        with self.lock:
            if self.label == "merging":
                self.callback()
                self.label = "done"


@pytest.mark.parametrize("out", ["out", "out.safetensors"])
def test_output_path_created_during_merge_is_kept(folder: Path, out: str) -> None:
    (a,) = write(folder, a={"w": two_tiles()})
    target = folder / out

    def create_target() -> None:
        target.mkdir() if out == "out" else target.write_bytes(b"another")

    with pytest.raises(CheckpointError, match="was created during the merge"):
        merge([a], out=target, progress=MidMergeHook(create_target))
    assert target.is_dir() if out == "out" else target.read_bytes() == b"another"
    assert not list_leftovers(folder)


def assert_change_is_detected(inputs: list[Path], change: Callable[[], object], message: str, **options: Any) -> None:
    out = inputs[0].with_name("out.safetensors")
    with pytest.raises(InvalidData, match=message):
        merge(inputs, out=out, num_threads=1, progress=MidMergeHook(change), **options)
    assert not out.exists() and not list_leftovers(out.parent)


def test_input_truncated_during_merge_is_detected(folder: Path) -> None:
    a, b = write(folder, a={"w": two_tiles()}, b={"w": two_tiles(_1=2)})
    message = r"b\.safetensors was truncated after it was opened: it ends at byte 1000"
    assert_change_is_detected([a, b], lambda: os.truncate(b, 1000), message)


def test_read_error_is_reported(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = write(folder, a={"w": two_tiles()}, b={"w": two_tiles(_1=2)})
    real = safetensors_file.read_into

    def read_into(fd: int, offset: int, out: memoryview) -> int:
        if offset > CHUNK_BYTES:
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, offset, out)

    monkeypatch.setattr(safetensors_file, "read_into", read_into)
    with pytest.raises(StoreError, match=r"I/O error while reading .*[ab]\.safetensors .*Check the path and the disk"):
        merge([a, b], out=folder / "out.safetensors")
    assert not (folder / "out.safetensors").exists() and not list_leftovers(folder)


def test_source_modified_during_merge_is_detected(folder: Path) -> None:
    """A source checkpoint must still have the content hash that the recipe records."""
    a, b, c = write(folder, a={"w": two_tiles(_2=1)}, b={"w": two_tiles(_1=2)}, c={"w": two_tiles(_0=1)})
    ab = merge([a, b], out=folder / "ab.safetensors").out
    changed = {"w": two_tiles(_1=2, **{f"_{LAST}": 1})}
    message = r"b\.safetensors has changed: expected content hash .*, but read "
    assert_change_is_detected([ab, c], lambda: write(folder, b=changed), message, sources=[a, b])


def test_inputs_that_become_identical_during_merge_are_detected(folder: Path) -> None:
    a, b = write(folder, a={"w": two_tiles(_5=1)}, b={"w": two_tiles(**{f"_{LAST // 2}": 1})})
    assert_change_is_detected([a, b], lambda: write(folder, b={"w": two_tiles(_5=1)}), "became identical")
