"""Fixtures that run a test once per kind of transport. The in-memory transport runs in virtual time."""

from __future__ import annotations

import asyncio
import hashlib
import random
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from spikemesh.swarm.transport import (
    Handler,
    Limits,
    PeerAddress,
    Transport,
)
from spikemesh.swarm.transport.p2p import P2PTransport
from testbed.hang import HANG_S
from testbed.simulator import run_in_virtual_time
from testbed.simulator.memory_transport import MemoryNetwork, MemoryTransport

ECHO_PEER = Path(__file__).with_name("echo_peer.py")


async def echo(_peer: bytes, request: bytes) -> bytes:
    return request


class PeerProcess:
    """An echo peer in a subprocess."""

    def __init__(self, process: asyncio.subprocess.Process, address: PeerAddress) -> None:
        self.process = process
        self.address = address

    @classmethod
    async def spawn(cls, key: bytes, port: int = 0) -> PeerProcess:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            sys.executable, str(ECHO_PEER), key.hex(), str(port), stdin=pipe, stdout=pipe, stderr=pipe
        )
        assert process.stdout is not None
        line = (await asyncio.wait_for(process.stdout.readline(), HANG_S)).decode().split()
        assert line, "the peer process exited before printing its address"
        return cls(process, PeerAddress(id=bytes.fromhex(line[0]), addresses=tuple(line[1:])))

    @property
    def port(self) -> int:
        return int(self.address.addresses[0].rpartition(":")[2])

    async def kill(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()


class World:
    """Creates transports of one kind that can reach each other, and closes them afterward."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.network = MemoryNetwork()
        self.rng = random.Random(7)
        self._made: list[Transport] = []
        self._processes: list[PeerProcess] = []

    def make_key(self) -> bytes:
        return self.rng.randbytes(32)

    def make_transport(self, key: bytes | None = None, limits: Limits | None = None, **options: Any) -> Transport:
        key = key or self.make_key()
        if self.kind == "memory":
            return MemoryTransport(self.network, id=hashlib.sha256(key).digest(), limits=limits)
        options = {"bind": "127.0.0.1:0", "dial_timeout_s": HANG_S} | options
        return P2PTransport(secret_key=key, limits=limits, **options)

    async def start_node(
        self, handler: Handler = echo, key: bytes | None = None, limits: Limits | None = None, **options: Any
    ) -> Transport:
        transport = self.make_transport(key, limits, **options)
        await transport.start(handler)
        self._made.append(transport)
        return transport

    async def start_killable_peer(self, key: bytes, port: int = 0) -> tuple[PeerAddress, Callable[[], Awaitable[None]]]:
        """Start an echo peer that never replies to `hang`, and return its address and a function that kills it."""
        if self.kind == "p2p":
            process = await PeerProcess.spawn(key, port)
            self._processes.append(process)
            return process.address, process.kill

        async def handler(peer: bytes, request: bytes) -> bytes:
            return await (never_reply(peer, request) if request == b"hang" else echo(peer, request))

        transport = await self.start_node(handler, key)
        return transport.address, transport.close

    async def close(self) -> None:
        for process in self._processes:
            await process.kill()
        await asyncio.gather(*(transport.close() for transport in self._made))


async def never_reply(_peer: bytes, _request: bytes) -> bytes:
    await asyncio.Event().wait()
    return b""


async def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until `condition` holds, and fail if that takes too long."""
    async with asyncio.timeout(HANG_S):
        while not condition():
            await asyncio.sleep(0.002)


def run_in(world: World, scenario: Callable[[World], Awaitable[None]]) -> None:
    """Run `scenario`, close all transports, and check that no task is left."""

    async def run_and_close() -> None:
        try:
            async with asyncio.timeout(HANG_S):
                await scenario(world)
        finally:
            await asyncio.wait_for(world.close(), HANG_S)
        await wait_until(lambda: len(asyncio.all_tasks()) == 1)

    if world.kind == "memory":
        run_in_virtual_time(run_and_close())
    else:
        asyncio.run(run_and_close())


KINDS = ["memory", pytest.param("p2p", marks=pytest.mark.long)]


@pytest.fixture(params=KINDS)
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    yield World(request.param)


@pytest.fixture
def p2p_world() -> World:
    return World("p2p")


@pytest.fixture(scope="session")
def run() -> Callable[[World, Callable[[World], Awaitable[None]]], None]:
    return run_in


@pytest.fixture(scope="session")
def eventually() -> Callable[..., Awaitable[None]]:
    return wait_until


@pytest.fixture(scope="session")
def spawn() -> Callable[..., Awaitable[PeerProcess]]:
    return PeerProcess.spawn
