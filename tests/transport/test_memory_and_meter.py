"""Tests of `MeteredTransport` and of the in-memory network's delay and loss."""

from __future__ import annotations

import asyncio
import random

import pytest

from spikemesh.errors import PeerUnreachable
from spikemesh.transport import MeteredTransport
from spikemesh.transport.base import HEADER, PeerStatistics
from tests.support.sim import run_in_virtual_time
from tests.transport.memory import MemoryNetwork, MemoryTransport


async def echo(_peer, request):
    return request


async def start_pair(wrap, handler=echo, link=None):
    network = MemoryNetwork(**({"link": link} if link else {}))
    a, b = (wrap(MemoryTransport(network, id=bytes([n] * 32))) for n in (1, 2))
    await a.start(handler)
    await b.start(handler)
    return a, b


def test_meter_counts_frames_per_peer_and_in_total():
    async def scenario():
        a, b = await start_pair(MeteredTransport)
        await a.request(b.address, b"12345", timeout_s=1, max_reply_bytes=5)
        with pytest.raises(PeerUnreachable):
            await a.request(b.address, b"12345", timeout_s=1, max_reply_bytes=4)
        frame_bytes = HEADER.size + 5
        expected = PeerStatistics(
            num_requests_sent=2, num_requests_failed=1, sent_bytes=2 * frame_bytes, received_bytes=frame_bytes
        )
        assert a.statistics().peers == {b.address.id: expected}
        assert a.statistics().total == expected
        expected = PeerStatistics(num_requests_received=2, sent_bytes=2 * frame_bytes, received_bytes=2 * frame_bytes)
        assert b.statistics().peers == {a.address.id: expected}

    run_in_virtual_time(scenario())


def test_meter_evicts_old_peers_but_keeps_total():
    async def scenario():
        network = MemoryNetwork()
        a = MeteredTransport(MemoryTransport(network, id=bytes(32)), max_peers=2)
        await a.start(echo)
        for n in range(1, 5):
            peer = MemoryTransport(network, id=bytes([n] * 32))
            await peer.start(echo)
            await peer.request(a.address, b"", timeout_s=1, max_reply_bytes=0)
        assert set(a.statistics().peers) == {bytes([3] * 32), bytes([4] * 32)}
        assert a.statistics().total.num_requests_received == 4

    run_in_virtual_time(scenario())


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
        a, b = await start_pair(lambda inner: inner, link=lambda _s, _r, _rng: 0.05)
        loop = asyncio.get_running_loop()
        start_s = loop.time()
        await a.request(b.address, b"", timeout_s=5, max_reply_bytes=0)
        assert loop.time() - start_s == pytest.approx(0.1)
        with pytest.raises(PeerUnreachable):
            await a.request(b.address, b"", timeout_s=0.07, max_reply_bytes=0)

    run_in_virtual_time(scenario())
