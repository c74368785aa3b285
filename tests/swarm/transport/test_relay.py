"""Tests of which relays a node uses, and of dialing through them. Peers on loopback then find a direct path."""

from __future__ import annotations

import asyncio
import math
import socket
from contextlib import AsyncExitStack

import pytest
from iroh.iroh_ffi import RelayMode

from spikemesh.errors import OtherProtocol, PeerUnreachable
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.transport import PeerAddress
from spikemesh.swarm.transport.dialing import NUM_PROMPT_SWEEPS, SWEEP_PERIOD_S, Dialer
from spikemesh.swarm.transport.p2p import P2PTransport
from spikemesh.swarm.transport.relay_health import RelayHealth
from spikemesh.swarm.transport.relays import PUBLIC_RELAYS_VARIABLE, Relays, resolve_relays
from testbed.hang import HANG_S
from testbed.network.dataset_server import serve_dataset
from tests.swarm.transport.world import ask, eventually


def make_relay():
    from testbed.network.relay import Relay  # It needs aiohttp, which `make test` does not install.

    return Relay()


def relayed_address(url, node):
    return PeerAddress(id=node.address.id, relay_url=url)


@pytest.mark.long
async def test_request_through_relay(world):
    async def handler(peer, request):
        return peer + request

    relay = make_relay()
    async with relay.listening("127.0.0.1", 0) as url:
        b = await world.start_node(handler, relay_urls=[url])
        assert await b.wait_for_relay(timeout_s=HANG_S)
        a = await world.start_node(relay_urls=[url])  # It dials before its own relay connection is ready.
        message = world.rng.randbytes(1 << 20)
        reply = await ask(a, relayed_address(url, b), message, max_reply_bytes=2 << 20)
        assert reply == a.address.id + message
        assert relay.num_forwarded > 2


@pytest.mark.long
async def test_other_protocol_is_recognized_through_a_relay(world, monkeypatch):
    async with make_relay().listening("127.0.0.1", 0) as url:
        a = await world.start_node(relay_urls=[url])
        monkeypatch.setattr("spikemesh.swarm.transport.endpoint.ALPN", b"spikemesh/99.0")
        b = await world.start_node(relay_urls=[url])
        assert await b.wait_for_relay(timeout_s=HANG_S) and await a.wait_for_relay(timeout_s=HANG_S)
        a._dialer.timeout_s = HANG_S
        with pytest.raises(OtherProtocol):
            await ask(a, relayed_address(url, b), b"")


@pytest.mark.long
async def test_node_works_directly_while_its_relays_are_silent(world):
    """This is a network without internet access. The relay never answers, so waiting for it would hang."""
    writers = []
    server = await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1", 0)
    urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"]
    a = await world.start_node(relay_urls=urls)
    b = await world.start_node(relay_urls=urls)
    assert b.address.relay_url is None
    assert not await a.wait_for_relay(timeout_s=0.1)
    assert await ask(a, b.address, b"direct") == b"direct"
    assert a.statistics().routes == {b.address.id: "direct"}
    server.close()
    for writer in writers:
        writer.close()


@pytest.mark.long
async def test_sweep_reaches_last_relay_after_request_has_given_up(world):
    async with AsyncExitStack() as stack:
        urls = [await stack.enter_async_context(make_relay().listening("127.0.0.1", 0)) for _ in range(4)]
        b = await world.start_node(relay_urls=urls[-1:])
        assert await b.wait_for_relay(timeout_s=HANG_S)
        a = await world.start_node(relay_urls=urls, contacts={b.address.id})
        moved = relayed_address(urls[0], b)
        with pytest.raises(PeerUnreachable):
            await ask(a, moved, b"", timeout_s=0.1)
        await eventually(lambda: a.statistics().num_connections)
        assert await ask(a, moved, b"found") == b"found"
        assert a.statistics().num_connections_opened == 1


@pytest.mark.long
async def test_other_node_at_peers_address_does_not_hide_peer(world):
    """The other node answers first, because the peer's home relay is tried only after a delay."""
    async with make_relay().listening("127.0.0.1", 0) as wrong_url, make_relay().listening("127.0.0.1", 0) as url:
        b = await world.start_node(relay_urls=[url])
        assert await b.wait_for_relay(timeout_s=HANG_S)
        other = await world.start_node()
        a = await world.start_node(relay_urls=[wrong_url, url], contacts={b.address.id})
        address = PeerAddress(id=b.address.id, addresses=other.address.addresses)
        assert await ask(a, address, b"found") == b"found"


@pytest.mark.long
@pytest.mark.parametrize("status", [None, 429, 503])
async def test_relay_that_refuses_gets_nothing_and_stalls_no_other(world, monkeypatch, status):
    monkeypatch.setattr("spikemesh.swarm.transport.relay_health.MAX_WAIT_S", HANG_S)
    with socket.socket() as closed, serve_dataset() as refusing:
        closed.bind(("127.0.0.1", 0))
        refusing.fail = lambda _: status
        dead_url = f"{refusing.url}/" if status else f"http://127.0.0.1:{closed.getsockname()[1]}/"
        async with make_relay().listening("127.0.0.1", 0) as url:
            b = await world.start_node(relay_urls=[url])
            a = await world.start_node(relay_urls=[dead_url, url])
            assert await b.wait_for_relay(timeout_s=HANG_S)
            absent = [PeerAddress(id=Identity.generate().id, relay_url=dead_url) for _ in range(100)]
            await asyncio.gather(*(ask(a, peer, b"", timeout_s=1) for peer in absent), return_exceptions=True)
            assert await ask(a, relayed_address(url, b), b"found") == b"found"


@pytest.mark.long
@pytest.mark.usefixtures("run_coroutine")  # In virtual time, a probe could time out while a real server answers.
async def test_relay_is_used_again_when_it_returns_or_if_all_seem_down(monkeypatch):
    monkeypatch.setattr("spikemesh.swarm.transport.relay_health.MAX_WAIT_S", HANG_S)
    with serve_dataset() as first, serve_dataset() as second:
        health = RelayHealth([first.url, second.url])
        for statuses, is_down in [((503, 400), True), ((400, 400), False), ((503, 503), False)]:
            first.fail = lambda _, status=statuses[0]: status
            second.fail = lambda _, status=statuses[1]: status
            health._start_s = -math.inf
            await health.is_down(second.url)
            assert await health.is_down(first.url) == is_down
        await health.close()


def test_sweeps_are_rare_and_only_for_known_peers():
    known = b"k" * 32
    invented = b"i" * 32
    dialer = Dialer(["a", "b", "c"], lambda peer_id: peer_id == known, HANG_S)
    assert dialer.choose_relays(PeerAddress(id=invented, relay_url="b"), 0) == ["b"]
    assert dialer.choose_relays(PeerAddress(id=invented, relay_url="forged"), 0) == []
    assert dialer.choose_relays(PeerAddress(id=invented), 0) == []
    assert dialer.choose_relays(PeerAddress(id=known), 0) == ["a", "b", "c"]
    dialer.record_connection(known)
    peer = PeerAddress(id=known, relay_url="b")
    choices = [dialer.choose_relays(peer, now_s) for now_s in range(round(10 * SWEEP_PERIOD_S))]
    assert choices.count(["b", "a", "c"]) == NUM_PROMPT_SWEEPS + 9
    assert choices.count(["b"]) == len(choices) - NUM_PROMPT_SWEEPS - 9
    dialer.record_connection(known)
    assert dialer.choose_relays(PeerAddress(id=known, relay_url="forged"), len(choices)) == ["a", "b", "c"]


def test_failed_sweeps_of_only_the_latest_peers_are_remembered():
    dialer = Dialer(["a", "b"], lambda peer_id: True, HANG_S)
    for number in range(2000):
        dialer.choose_relays(PeerAddress(id=number.to_bytes(32), relay_url="a"), 0)
    assert len(dialer._failed_sweeps) < 2000


@pytest.mark.long
async def test_only_own_relay_is_contacted(world):
    """A peer can advertise any URL, so following it would let the peer make this node connect anywhere."""
    own = make_relay()
    other = make_relay()
    async with own.listening("127.0.0.1", 0) as own_url, other.listening("127.0.0.1", 0) as other_url:
        b = await world.start_node(relay_urls=[other_url])
        a = await world.start_node(relay_urls=[own_url], contacts={b.address.id})
        assert await a.wait_for_relay(timeout_s=HANG_S) and await b.wait_for_relay(timeout_s=HANG_S)
        with pytest.raises(PeerUnreachable):
            await ask(a, relayed_address(other_url, b), b"", timeout_s=2)
        assert await ask(a, b.address, b"direct") == b"direct"
        assert own.num_clients == other.num_clients == 1


def test_invalid_relay_url_is_rejected():
    with pytest.raises(ValueError, match="a relay must be a URL such as"):
        P2PTransport(secret_key=bytes(32), relay_urls=["http://"])


# `resolve_relays` only returns URLs, so these tests contact nothing.

PUBLIC = tuple(RelayMode.default_mode().relay_map().urls())
DISGUISED = PUBLIC[0].replace("./", ":443").replace("relay", "RELAY")
OWN = "http://own.invalid/"


@pytest.mark.parametrize(
    ("setting", "bind", "variable", "expected"),
    [
        ("", "0.0.0.0:0", None, Relays(PUBLIC, is_public=True)),
        ("public", "[::]:0", None, Relays(PUBLIC, is_public=True)),
        ("none", "0.0.0.0:0", None, Relays()),
        ("http://OWN.invalid", "0.0.0.0:0", None, Relays((OWN,))),
        ("", "127.0.0.1:0", None, Relays()),
        ("", "[::1]:0", OWN, Relays()),
        (f"{PUBLIC[1]},{DISGUISED},{OWN}", "127.0.0.1:0", None, Relays((OWN,))),
        ("", "0.0.0.0:0", OWN, Relays((OWN,), is_public=True)),
        ("public", "0.0.0.0:0", "none", Relays()),
        ("", "0.0.0.0:0", "", Relays()),
        (f"{PUBLIC[1]},{DISGUISED},{OWN}", "0.0.0.0:0", "none", Relays((OWN,))),
    ],
)
def test_relays_are_resolved(setting, bind, variable, expected, monkeypatch):
    monkeypatch.delenv(PUBLIC_RELAYS_VARIABLE)
    if variable is not None:
        monkeypatch.setenv(PUBLIC_RELAYS_VARIABLE, variable)
    assert resolve_relays(setting, bind) == expected


def test_malformed_variable_is_rejected(monkeypatch):
    monkeypatch.setenv(PUBLIC_RELAYS_VARIABLE, "off")
    with pytest.raises(ValueError, match=PUBLIC_RELAYS_VARIABLE):
        resolve_relays("", "0.0.0.0:0")
