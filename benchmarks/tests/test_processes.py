"""Tests of how the benchmarks measure a node's folder."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

import pytest

from benchmarks.model.support.processes import count_disk_bytes

MIB = 1 << 20


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_folder_size_counts_blocks_and_each_unlinked_file_once(tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    before = count_disk_bytes(folder, os.getpid())
    with (
        (folder / "sparse").open("wb", 0) as sparse,
        (tmp_path / "dataset").open("wb", 0) as outside,
        tempfile.TemporaryFile(buffering=0, dir=folder) as scratch,
        os.fdopen(os.dup(scratch.fileno())),
    ):
        for file, size in ((sparse, MIB), (scratch, 2 * MIB), (outside, 4 * MIB)):
            file.write(os.urandom(size))
        sparse.truncate(100 * MIB)
        assert count_disk_bytes(folder, os.getpid()) - before == pytest.approx(3 * MIB, rel=0.1)
