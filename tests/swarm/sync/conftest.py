"""Fixtures for the tests of syncing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.swarm.node.mesh import Mesh
from tests.swarm.sync.bucket_run import BUCKET_GENESIS, BucketRun


@pytest.fixture
@asynccontextmanager
async def run(tmp_path: Path) -> AsyncIterator[BucketRun]:
    async with Mesh("bucket", None, BUCKET_GENESIS) as mesh:
        yield BucketRun(mesh, tmp_path)
