"""Runs each `async def` test in virtual time, and provides the clusters that most of them use."""

from __future__ import annotations

import inspect
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path

import pytest

from spikemesh.swarm.crdt import Genesis
from testbed.simulator import run_in_virtual_time
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import GENESIS
from testbed.simulator.guests import QuadraticModel
from tests.swarm.node.mesh import Mesh


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "genesis(genesis): the run of the test's nodes")
    config.addinivalue_line("markers", "on_disk: the test's nodes keep their folders in `tmp_path`, and not in memory")


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an `async def` test. If a fixture is an async context manager, the test gets what that yields.

    A test that needs real time has a fixture `run_coroutine`, which replaces `run_in_virtual_time`.
    """
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None

    async def run_test() -> None:
        arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
        async with AsyncExitStack() as stack:
            for name, value in arguments.items():
                if isinstance(value, AbstractAsyncContextManager):
                    arguments[name] = await stack.enter_async_context(value)
            await pyfuncitem.obj(**arguments)

    run_coroutine = pyfuncitem.funcargs.get("run_coroutine", run_in_virtual_time)
    run_coroutine(run_test())
    return True


@pytest.fixture
def genesis(request: pytest.FixtureRequest) -> Genesis:
    mark = request.node.get_closest_marker("genesis")
    return mark.args[0] if mark else GENESIS


@pytest.fixture
def nodes_folder(request: pytest.FixtureRequest) -> Path | None:
    return request.getfixturevalue("tmp_path") if request.node.get_closest_marker("on_disk") else None


@pytest.fixture
def backend() -> str:
    """How the nodes sync, unless the test has the decorator `each_backend` or `through_bucket`."""
    return "gossip"


@pytest.fixture
def cluster(nodes_folder: Path | None, genesis: Genesis) -> Cluster:
    return Cluster(nodes_folder, genesis=genesis)


@pytest.fixture
def mesh(backend: str, nodes_folder: Path | None, genesis: Genesis) -> Mesh:
    return Mesh(backend, nodes_folder, genesis)


@pytest.fixture
def model() -> QuadraticModel:
    return QuadraticModel()
