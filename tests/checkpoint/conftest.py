"""Fixtures for the checkpoint tests."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

MEMORY = Path("/dev/shm")


@contextmanager
def temp_folder() -> Iterator[Path]:
    """Create a temporary folder (in RAM if possible)."""
    memory = MEMORY if MEMORY.is_dir() else None
    with tempfile.TemporaryDirectory(dir=memory) as name:
        yield Path(name)


@pytest.fixture
def folder() -> Iterator[Path]:
    with temp_folder() as path:
        yield path
