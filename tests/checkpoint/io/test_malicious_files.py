"""Test the readers with untrusted input: the files in `attacks/`, truncations, bit flips, pipes and devices.

Every input must either be fully readable or raise one of our errors. No input may run code, block, or use memory out of
proportion to its size.
"""

from __future__ import annotations

import json
import os
import random
import signal
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from spikemesh.checkpoint import inspect, merge, open_checkpoint, verify
from spikemesh.checkpoint.io import torch_file
from spikemesh.checkpoint.io.loader import MAX_INDEX_BYTES
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.utils.system.process import USER_SIGNAL, signal_main_thread
from testbed.hang import HANG_S
from testbed.machine import needs_posix, require_posix
from tests.checkpoint.attacks import safetensors_files, torch_files
from tests.checkpoint.files import f32, i64, write_safetensors, write_shards

NAMES = {"safetensors": "a.safetensors", "torch": "a.pt"}
VALID = {"safetensors": safetensors_files.pack_file(safetensors_files.VALID), "torch": torch_files.VALID}


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Fail if the block takes longer than `seconds`."""

    timer = threading.Timer(seconds, signal_main_thread)
    before = signal.signal(USER_SIGNAL, lambda *_: pytest.fail(f"not done in {seconds} s"))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
        signal.signal(USER_SIGNAL, before)


def is_readable(path: Path, data: bytes) -> bool:
    """Write `data` to `path` and return whether it can be read in full. Unexpected errors propagate."""
    path.write_bytes(data)
    try:
        inspect(path)
    except (InvalidData, CheckpointError) as error:
        assert path.name in str(error) and 20 < len(str(error)) < 2000
        return False
    return True


ATTACKS = [
    pytest.param(kind, data, id=name)
    for kind, found in (("safetensors", safetensors_files.iter_attacks()), ("torch", torch_files.iter_attacks()))
    for name, data in found
]


@pytest.mark.parametrize(("kind", "data"), ATTACKS)
def test_malformed_file_is_rejected(kind: str, data: bytes, folder: Path) -> None:
    path = folder / NAMES[kind]
    with time_limit(HANG_S):
        assert not is_readable(path, data)
        with pytest.raises((InvalidData, CheckpointError)):
            merge([path], out=folder / "out.safetensors")
    assert not (folder / "out.safetensors").exists()


@pytest.mark.parametrize("kind", NAMES)
def test_every_truncation_is_rejected(kind: str, folder: Path) -> None:
    assert is_readable(folder / NAMES[kind], VALID[kind])
    for length in range(len(VALID[kind])):
        assert not is_readable(folder / NAMES[kind], VALID[kind][:length]), length


@pytest.mark.long
@pytest.mark.parametrize("kind", NAMES)
@pytest.mark.parametrize("flip", [0xFF, 0x01])
def test_bit_flips_never_crash_the_reader(kind: str, flip: int, folder: Path) -> None:
    """Each flip is rejected or gives a different valid checkpoint. Only `verify` can detect the latter."""
    valid = VALID[kind]
    step = 1 if kind == "safetensors" else 3
    results = set()
    for position in range(0, len(valid), step):
        data = bytearray(valid)
        data[position] ^= flip
        results.add(is_readable(folder / NAMES[kind], bytes(data)))
    assert results == {True, False}


def test_random_header_mutations_never_crash_the_reader(folder: Path) -> None:
    valid = VALID["safetensors"]
    rng = random.Random(0)
    for _ in range(500):
        data = bytearray(valid)
        for _ in range(rng.randint(1, 3)):
            start = rng.randrange(len(data))
            data[start : start + rng.choice((0, 1, 4))] = rng.choice(
                (b"", b"0", b"9", b"[", b"}", b'"', rng.randbytes(3))
            )
        is_readable(folder / NAMES["safetensors"], bytes(data))


@pytest.mark.filterwarnings("ignore")  # torch warns about some of these files.
def test_pickled_code_is_never_executed(folder: Path) -> None:
    marker = folder / "was-run"
    torch_files.Command(marker).__reduce__()[0](f"echo > {marker}")
    assert marker.exists()  # The payload works, so the test would notice if it ran.
    marker.unlink()
    for number, (name, data) in enumerate(torch_files.iter_code_payloads(marker)):
        for ending in (".pt", ".bin", ".safetensors", ".index.json"):
            path = folder / f"{number}{ending}"
            path.write_bytes(data)
            for work in (open_checkpoint, inspect):
                with pytest.raises(InvalidData):
                    work(path)
            assert not marker.exists(), name


def test_memory_is_bounded_by_file_size(folder: Path) -> None:
    for param in ATTACKS:
        kind, data = param.values
        path = folder / NAMES[kind]
        tracemalloc.start()
        is_readable(path, data)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < 4_000_000 + 30 * len(data), param.id


@pytest.mark.parametrize("leaf", [1, []], ids=["numbers", "empty lists"])
def test_small_file_with_too_many_values_is_rejected(
    leaf: object, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nested shared references expand a few bytes into a million values."""
    monkeypatch.setattr(torch_file, "MAX_VALUES", 1000)
    value = leaf
    for _ in range(6):
        value = [value] * 10
    path = folder / "a.pt"
    path.write_bytes(torch_files.save_to_bytes(value))
    with time_limit(HANG_S), pytest.raises(InvalidData, match="more than 1000 values"):
        open_checkpoint(path)


def test_small_file_with_too_long_names_is_rejected(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every name below a key repeats that key, so a megabyte of a file could become a terabyte of names."""
    monkeypatch.setattr(torch_file, "MAX_NAME_CHARACTERS", 100_000)
    path = folder / "a.pt"
    path.write_bytes(torch_files.save_to_bytes({"k" * 1000: [1] * 1000}))
    with pytest.raises(InvalidData, match=r"names in .* are too long"):
        open_checkpoint(path)


# ---- paths that are not regular files --------------------------------------------------------------------------------


def make_pipe(path: Path) -> Path:
    require_posix("named pipes")
    os.mkfifo(path)
    return path


SPECIAL_PATHS: dict[str, Callable[[Path], Path]] = {
    "pipe": lambda folder: make_pipe(folder / "a.safetensors"),
    "index": lambda folder: make_pipe(folder / "a.safetensors.index.json"),
    "folder": lambda folder: make_pipe(folder / "model.safetensors").parent,
    "any name": lambda folder: make_pipe(folder / "any.safetensors").parent,
    "folder with index": lambda folder: make_pipe(folder / "model.safetensors.index.json").parent,
    "zero": lambda _: Path("/dev/zero"),
    "null": lambda _: Path(os.devnull),
    "nothing": lambda folder: folder / "nothing",
    "deeper": lambda folder: folder / "nothing" / "deeper",
    "long": lambda folder: folder / ("long" * 100),
    "nul": lambda folder: folder / "zero\0byte",
}


@pytest.mark.parametrize("make", SPECIAL_PATHS.values(), ids=SPECIAL_PATHS)
def test_special_and_missing_files_fail_without_blocking(make: Callable[[Path], Path], folder: Path) -> None:
    path = make(folder)
    with time_limit(HANG_S):
        for work in (open_checkpoint, inspect, lambda p: verify(p, []), lambda p: merge([p], out=folder / "out")):
            with pytest.raises(Exception) as caught:
                work(path)  # type: ignore[no-untyped-call]
            assert type(caught.value).__module__ == "spikemesh.errors"
            assert str(path)[:50] in str(caught.value)


def test_pipe_as_shard_fails_without_blocking(folder: Path) -> None:
    shards = write_shards(folder / "a", {"w": f32(1), "v": f32(2)})
    (shards / "model-00002-of-00002.safetensors").unlink()
    make_pipe(shards / "model-00002-of-00002.safetensors")
    with time_limit(HANG_S), pytest.raises(CheckpointError, match="not a regular file or a folder"):
        open_checkpoint(shards)


@needs_posix("symbolic links")
def test_symlink_loop_is_rejected(folder: Path) -> None:
    (folder / "a.safetensors").symlink_to(folder / "a.safetensors")
    with pytest.raises(CheckpointError, match="does not exist"):
        open_checkpoint(folder / "a.safetensors")


# ---- indexes ---------------------------------------------------------------------------------------------------------


def write_index(folder: Path, text: str | bytes) -> Path:
    write_safetensors(folder / "1.safetensors", {"w": f32(1), "extra": i64(1)})
    index = folder / "model.safetensors.index.json"
    index.write_bytes(text if isinstance(text, bytes) else text.encode())
    return index


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "{}",
        '{"weight_map": []}',
        '{"weight_map": {"w": 1}}',
        '{"weight_map": {"w": ["1.safetensors"]}}',
        b'{"weight_map": {"w": "\xff"}}',
        "[" * 100_000,
        '{"x":' + "[" * 100_000,
    ],
)
def test_corrupt_index_is_rejected(text: str | bytes, folder: Path) -> None:
    with pytest.raises(InvalidData, match="is not a valid shard index"):
        open_checkpoint(write_index(folder, text))


@pytest.mark.parametrize(
    "name",
    [
        "../../etc/passwd",
        "/etc/passwd",
        "",
        ".",
        "..",
        "./1.safetensors",
        "x/1.safetensors",
        "x/../1.safetensors",
        "a/",
        # Windows gives these a special meaning.
        "..\\1.safetensors",
        "\\\\server\\share\\1.safetensors",
        "C:1.safetensors",
        "1.safetensors:stream",
        "1.safetensors.",
        "1.safetensors ",
        "CON",
        "com1.safetensors",
        "nul .bin",
        "*.safetensors",
        "a\0",
    ],
)
def test_index_cannot_point_outside_its_folder(name: str, folder: Path) -> None:
    with pytest.raises(InvalidData, match="shards must be files in the same folder as the index"):
        open_checkpoint(write_index(folder, json.dumps({"weight_map": {"w": name}})))


def test_index_that_disagrees_with_its_shards(folder: Path) -> None:
    index = write_index(folder, json.dumps({"weight_map": {"v": "1.safetensors"}}))
    with pytest.raises(InvalidData, match=r"lists tensor 'v' in 1\.safetensors, which does not contain it"):
        open_checkpoint(index)
    index = write_index(folder, json.dumps({"weight_map": {"w": "1.safetensors", "v": "2.safetensors"}}))
    with pytest.raises(CheckpointError, match=r"lists 2\.safetensors, which does not exist. Download the missing"):
        open_checkpoint(index)
    for name in ("x" * 300, "x\0y"):
        index = write_index(folder, json.dumps({"weight_map": {"w": name}}))
        with pytest.raises(Exception, match=r"xx|x\\x00y") as caught:
            open_checkpoint(index)
        assert type(caught.value).__module__ == "spikemesh.errors"
    index = write_index(folder, json.dumps({"weight_map": {"w": "1.safetensors"}}))
    with closing(open_checkpoint(index)) as checkpoint:
        assert list(checkpoint.tensors) == ["extra", "w"]
    index = write_index(folder, '{"weight_map": {}}')
    with pytest.raises(CheckpointError, match="no tensors to merge"):
        merge([index], out=folder / "out.safetensors")


def test_oversized_index_is_not_read(folder: Path) -> None:
    index = write_index(folder, "")
    with index.open("r+b") as file:
        file.truncate(MAX_INDEX_BYTES + 1)
    tracemalloc.start()
    with pytest.raises(InvalidData, match="at most 64 MB"):
        open_checkpoint(index)
    assert tracemalloc.get_traced_memory()[1] < 1_000_000
    tracemalloc.stop()


def test_bit_flip_in_index_never_changes_contents_silently(folder: Path) -> None:
    shards = write_shards(folder / "a", {"w": f32(1), "v": f32(2), "u": f32(3)})
    index = shards / "model.safetensors.index.json"
    valid = index.read_bytes()
    content = inspect(shards).content_hash
    for position in range(len(valid)):
        data = bytearray(valid)
        data[position] ^= 0x01
        if is_readable(index, bytes(data)):
            assert inspect(shards).content_hash == content, position
