"""Tests of the in-memory network's delay and loss."""

from __future__ import annotations

import asyncio
import random

import pytest

from spikemesh.errors import PeerUnreachable
from testbed.simulator import run_in_virtual_time
from testbed.simulator.memory_transport import MemoryNetwork, MemoryTransport


async def echo(_peer, request):
    return request


def test_memory_network_loss_is_reproducible():
    async def run_requests(seed):
        drops = []

        def link(_sender, _receiver, rng):
            drops.append(rng.random() < 0.3)
            return None if drops[-1] else 0.0

        network = MemoryNetwork(link=link, rng=random.Random(seed))
        a, b = (MemoryTransport(network, id=bytes([n] * 32)) for n in (1, 2))
        await a.start(echo)
        await b.start(echo)
        outcomes = []
        for _ in range(20):
            try:
                await a.request(b.address, b"", timeout_s=0.01, max_reply_bytes=0)
                outcomes.append(True)
            except PeerUnreachable:
                outcomes.append(False)
        assert outcomes.count(False) == drops.count(True) > 0
        return outcomes

    first, second, third = (run_in_virtual_time(run_requests(seed)) for seed in (1, 1, 2))
    assert first == second != third


def test_memory_network_delays_both_directions():
    async def scenario():
        network = MemoryNetwork(link=lambda _sender, _receiver, _rng: 0.05)
        a, b = (MemoryTransport(network, id=bytes([n] * 32)) for n in (1, 2))
        await a.start(echo)
        await b.start(echo)
        loop = asyncio.get_running_loop()
        start_s = loop.time()
        await a.request(b.address, b"", timeout_s=5, max_reply_bytes=0)
        assert loop.time() - start_s == pytest.approx(0.1)
        with pytest.raises(PeerUnreachable):
            await a.request(b.address, b"", timeout_s=0.07, max_reply_bytes=0)

    run_in_virtual_time(scenario())
