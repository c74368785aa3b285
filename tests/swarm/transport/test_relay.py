"""Tests with peers that know only each other's key and relay. They may still discover a direct path."""

from __future__ import annotations

import pytest

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport import PeerAddress
from spikemesh.swarm.transport.p2p import P2PTransport
from tests.hang import HANG_S
from tests.network.relay import Relay


def relayed_address(url, node):
    return PeerAddress(id=node.address.id, relay_url=url)


def test_request_through_relay(p2p_world, run):
    async def scenario(world):
        async def handler(peer, request):
            return peer + request

        relay = Relay()
        async with relay.listening("127.0.0.1", 0) as url:
            b = await world.start_node(handler, relay_url=url)
            assert await b.is_relayed(timeout_s=HANG_S)
            a = await world.start_node(relay_url=url)  # It dials before its own relay connection is ready.
            message = world.rng.randbytes(1 << 20)
            reply = await a.request(relayed_address(url, b), message, timeout_s=HANG_S, max_reply_bytes=2 << 20)
            assert reply == a.address.id + message
            assert relay.num_forwarded > 2

    run(p2p_world, scenario)


def test_address_includes_unreachable_relay(p2p_world, run):
    async def scenario(world):
        node = await world.start_node(relay_url="HTTP://127.0.0.1:9")
        assert node.address.relay_url == "http://127.0.0.1:9/"
        assert not await node.is_relayed(timeout_s=0.1)
        assert (await world.start_node()).address.relay_url is None

    run(p2p_world, scenario)


def test_only_own_relay_is_contacted(p2p_world, run):
    """A peer can advertise any URL, so following it would let the peer make this node connect anywhere."""

    async def scenario(world):
        own, other = Relay(), Relay()
        async with own.listening("127.0.0.1", 0) as own_url, other.listening("127.0.0.1", 0) as other_url:
            a, b = await world.start_node(relay_url=own_url), await world.start_node(relay_url=other_url)
            assert await a.is_relayed(timeout_s=HANG_S) and await b.is_relayed(timeout_s=HANG_S)
            with pytest.raises(PeerUnreachable):
                await a.request(relayed_address(other_url, b), b"", timeout_s=2, max_reply_bytes=9)
            assert await a.request(b.address, b"direct", timeout_s=HANG_S, max_reply_bytes=9) == b"direct"
            assert own.num_clients == other.num_clients == 1

    run(p2p_world, scenario)


def test_invalid_relay_url_is_rejected():
    with pytest.raises(ValueError, match="relay_url must be a URL such as"):
        P2PTransport(secret_key=bytes(32), relay_url="http://")
