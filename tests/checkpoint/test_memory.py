"""Test that a merge's memory use is independent of the input size, and nearly independent of the input count."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from spikemesh.checkpoint import inspect
from spikemesh.utils.files.safetensors_header import Entry, pack_header
from testbed.hang import HANG_S
from tests.checkpoint.files import write_torch

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent.parent
MB = 1 << 20


def write(folder: Path, name: str, size: int) -> Path:
    """Write two tensors with `size` bytes in total, all zero except for a marker that makes the file unique."""
    entries: list[Entry] = [(key, "F32", (size // 8,), size // 2) for key in ("v", "w")]
    path = folder / f"{name}.safetensors"
    with path.open("wb") as file:
        header = pack_header(entries)
        file.write(header)
        file.truncate(len(header) + size)
        file.seek(len(header) + size // 2 // 2)  # `hash_sample` reads the middle of each tensor.
        file.write(name.encode().ljust(8, b"?"))
    return path


def measure_peak_bytes(out: Path, *inputs: Path) -> int:
    command = [sys.executable, "-m", "tests.checkpoint.measured_merge", str(out), *map(str, inputs)]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANG_S)
    assert process.returncode == 0, process.stderr
    return int(process.stdout)


def test_memory_is_bounded(folder: Path) -> None:
    small = measure_peak_bytes(folder / "1.safetensors", *(write(folder, f"s{i}", 20 * MB) for i in range(2)))
    large = [write(folder, f"l{i}", 200 * MB) for i in range(8)]
    two = measure_peak_bytes(folder / "2.safetensors", *large[:2])
    eight = measure_peak_bytes(folder / "3.safetensors", *large)
    assert two < 20 * MB
    assert abs(two - small) < 8 * MB
    assert eight - two < 6 * 2 * 2 * MB + 8 * MB  # 6 more inputs, 2 threads and up to 2 MB per tile.
    assert inspect(folder / "3.safetensors").recipe is not None


def test_memory_is_bounded_for_pytorch_files(folder: Path) -> None:
    import torch

    paths = []
    for number in (1, 2):
        tensor = torch.full((2, 20 * MB // 4), float(number))
        paths.append(write_torch(folder / f"{number}.pt", {"contiguous": tensor, "transposed": tensor.t()}))
    assert measure_peak_bytes(folder / "out.safetensors", *paths) < 40 * MB
