"""Tests for writing a large file in pieces. tests/swarm/store tests crashes and full disks."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from spikemesh.utils.files import atomic


@pytest.mark.parametrize("cache", [True, False])
def test_parts_of_any_size_are_written_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cache: bool) -> None:
    monkeypatch.setattr(atomic, "EVICT_BYTES", 100)
    parts: list[bytes | memoryview] = [b"head", b"", np.arange(130, dtype=np.int32).data, b"tail"]
    atomic.write_file_atomic(tmp_path / "file", parts, cache=cache)
    assert (tmp_path / "file").read_bytes() == b"".join(parts)
