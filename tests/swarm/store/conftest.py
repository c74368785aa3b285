"""Fixtures for the store tests."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.swarm.store import Store


@pytest.fixture
def folder() -> Iterator[Path]:
    """A path for a node's folder that does not exist yet, on a RAM disk if there is one."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as temp_dir:
        yield Path(temp_dir) / "node"


@pytest.fixture
def store(folder: Path) -> Iterator[Store]:
    with Store.open(folder) as open_store:
        yield open_store
