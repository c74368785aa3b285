"""A test's `world` has real sockets and real time, unless its parameter `transport_kind` is "memory"."""

from __future__ import annotations

import asyncio

import pytest

from testbed.simulator import run_in_virtual_time
from tests.swarm.transport.world import open_world


@pytest.fixture
def transport_kind():
    return "p2p"


@pytest.fixture
def run_coroutine(transport_kind):
    return run_in_virtual_time if transport_kind == "memory" else asyncio.run


@pytest.fixture
def world(transport_kind, run_coroutine):
    return open_world(transport_kind)
