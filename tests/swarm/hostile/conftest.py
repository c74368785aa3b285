"""Fixtures for the attacks."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

import pytest

from spikemesh.swarm.crdt import Genesis
from tests.swarm.hostile.runs import Run, open_run


@pytest.fixture
def run(backend: str, genesis: Genesis) -> AbstractAsyncContextManager[Run]:
    return open_run(backend, genesis)
