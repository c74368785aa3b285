"""Tests of `P2PTransport` on real sockets: dying processes, connection reuse, wire bytes and ports."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from unittest.mock import Mock

import pytest
from iroh import iroh_ffi

from spikemesh.errors import PeerUnreachable, TransportError
from spikemesh.swarm.codec import encode_ticket
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.swarm.transport import Limits
from spikemesh.swarm.transport.dialing import ALPN
from spikemesh.swarm.transport.p2p import P2PTransport
from testbed.hang import HANG_S
from testbed.machine import needs_posix
from tests.swarm.transport.world import ask, echo, eventually

pytestmark = pytest.mark.long

DIAL_S = 2.0


async def wait_until_reachable(transport, address):
    """Retry until the peer replies, because a handshake on a busy machine can exceed the dial timeout."""
    while True:
        with suppress(PeerUnreachable):
            return await ask(transport, address, b"", max_reply_bytes=0)


@pytest.mark.parametrize("same_port", [True, False])
async def test_request_on_dead_connection_is_retried_on_new_one(world, same_port):
    """Without closing the dead connection first, iroh tries a known peer's old port for 30 s."""
    key = world.make_key()
    a = await world.start_node()
    first = await world.spawn(key)
    assert await ask(a, first.address, b"1") == b"1"
    await first.kill()
    second = await world.spawn(key, first.port if same_port else 0)
    assert (second.port == first.port) is same_port
    open_at_dial = []
    dial = a._pool.dial
    a._pool.dial = lambda peer: open_at_dial.append(a._pool.newest(peer.id)) or dial(peer)
    requests = [ask(a, second.address, b"2") for _ in range(20)]
    assert await asyncio.gather(*requests) == [b"2"] * 20
    assert open_at_dial and set(open_at_dial) == {None}
    assert a.statistics().num_connections == 1


async def test_killed_peer_is_reachable_after_restart(world):
    key = world.make_key()
    a = await world.start_node()
    first = await world.spawn(key)
    assert await ask(a, first.address, b"1") == b"1"
    await first.kill()
    with pytest.raises(PeerUnreachable):
        await ask(a, first.address, b"2", timeout_s=1)
    second = await world.spawn(key)
    assert await ask(a, second.address, b"3") == b"3"


async def test_connection_from_restarted_peer_is_reused(world):
    key = world.make_key()
    a = await world.start_node()
    b = await world.start_node(key=key)
    await ask(a, b.address, b"", max_reply_bytes=0)
    await b.close()
    await eventually(lambda: a.statistics().departed == {b.address.id})
    again = await world.start_node(key=key)
    await ask(again, a.address, b"", max_reply_bytes=0)
    assert not a.statistics().departed
    num_opened = a.statistics().num_connections_opened
    await ask(a, b.address, b"", max_reply_bytes=0)
    assert a.statistics().num_connections_opened == num_opened  # The peer's connection was reused.


async def test_requests_alternate_between_nodes_with_same_key(world):
    """Two copies of a folder run with the same key, and each may hold data that the other lacks."""
    key = world.make_key()
    requests = []

    def named(name):
        async def answer(_peer, _request):
            requests.append(name)
            return b""

        return answer

    a = await world.start_node()
    copies = [await world.start_node(named(name), key=key) for name in ("one", "two")]
    for _ in range(3):
        for copy in copies:
            await ask(copy, a.address, b"", max_reply_bytes=0)
    for _ in range(4):
        await ask(a, copies[0].address, b"", max_reply_bytes=0)
    assert sorted(requests) == ["one", "one", "two", "two"]


@needs_posix("signals")
async def test_stopped_peer_is_detected_before_timeout(world):
    a = await world.start_node(dial_timeout_s=DIAL_S)
    process = await world.spawn(world.make_key())
    await wait_until_reachable(a, process.address)
    process.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.process.pid, os.WSTOPPED | os.WNOWAIT)
    with pytest.raises(PeerUnreachable, match="did not accept a connection within 2 s"):
        await ask(a, process.address, b"", max_reply_bytes=0)
    process.process.send_signal(signal.SIGCONT)
    await wait_until_reachable(a, process.address)


async def test_peer_killed_during_request_is_detected_before_timeout(world):
    a = await world.start_node(dial_timeout_s=DIAL_S)
    process = await world.spawn(world.make_key())
    await wait_until_reachable(a, process.address)
    requests = asyncio.ensure_future(ask(a, process.address, b"hang"))
    await asyncio.wait({requests}, timeout=0.05)
    await process.kill()
    with pytest.raises(PeerUnreachable) as raised:
        await requests
    assert "did not reply within" not in str(raised.value)


async def test_slow_handler_is_not_mistaken_for_dead_peer(world):
    """This also holds when all request permits are taken, so that later requests wait before being sent."""
    num_calls = 0

    async def slow(_peer, request):
        nonlocal num_calls
        num_calls += 1
        await asyncio.sleep(1.5 if request else 0)
        return b"done"

    a = await world.start_node()
    b = await world.start_node(slow)
    await ask(a, b.address, b"")
    requests = [asyncio.ensure_future(ask(a, b.address, b"slow")) for _ in range(8)]
    await eventually(lambda: num_calls == 9)
    await asyncio.sleep(0.1)  # Wait for the last acknowledgment. After it, the connection is quiet.
    requests += [asyncio.ensure_future(ask(a, b.address, b"late")) for _ in "1234"]
    assert await asyncio.gather(*requests) == [b"done"] * 12
    assert num_calls == 13
    assert a.statistics().num_connections_opened == 1


async def test_idle_connection_is_closed_and_opened_again_and_its_wire_bytes_still_count(world):
    a = await world.start_node(limits=Limits(idle_timeout_s=1.0))
    b = await world.start_node()
    assert a.statistics().wire_sent_bytes == 0
    await ask(a, b.address, bytes(1_000_000), max_reply_bytes=1_000_000)
    await eventually(lambda: a.statistics().num_connections == b.statistics().num_connections == 0)
    assert not a.statistics().departed and not b.statistics().departed
    closed = a.statistics()
    for count in (closed.wire_sent_bytes, closed.wire_received_bytes, *a._pool.wire_bytes()):
        assert 1_000_000 < count < 1_800_000  # The message is counted once, plus retransmissions.
    await ask(a, b.address, bytes(1_000_000), max_reply_bytes=1_000_000)
    assert a.statistics().num_connections_opened == 2
    assert a.statistics().wire_sent_bytes > closed.wire_sent_bytes + 1_000_000
    other = b.statistics()
    assert abs(other.wire_received_bytes - a.statistics().wire_sent_bytes) < 100_000


async def test_busy_requested_port_is_an_error(world):
    a = await world.start_node()
    taken = a.address.addresses[0]
    with pytest.raises(TransportError, match="a free port instead of"):
        await P2PTransport(secret_key=world.make_key(), bind=taken).start(echo)


@pytest.mark.parametrize("is_port_fixed", [True, False])
async def test_port_can_be_opened_again_right_after_an_unanswered_dial(world, is_port_fixed):
    """An admin's command opens a stopped node twice, and its saved peers may all be offline."""
    gone = await world.start_node()
    first = await world.start_node(dial_timeout_s=0.2)
    await gone.close()
    with pytest.raises(PeerUnreachable):
        await ask(first, gone.address, b"")
    _reference = first._endpoint  # As in the error's traceback, until the garbage collector runs.
    await first.close()
    address = first.address.addresses[0]
    bind = address if is_port_fixed else "127.0.0.1:0"
    second = await world.start_node(bind=bind, last_port=int(address.rpartition(":")[2]))
    assert second.address.addresses[0] == address


async def test_port_can_be_opened_again_right_after_a_failed_request(world):
    first = await world.start_node()
    other = await world.start_node()
    await ask(first, other.address, b"")
    cycle = [first._pool.newest(other.address.id)]  # As in the traceback of an error.
    cycle.append(cycle)
    await first.close()
    del cycle
    await world.start_node(bind=first.address.addresses[0])


async def test_busy_last_port_falls_back_to_free_port(world):
    a = await world.start_node()
    taken = a.address.addresses[0]
    b = await world.start_node(last_port=int(taken.rpartition(":")[2]))
    assert b.address.addresses[0] != taken
    assert await ask(a, b.address, b"hi") == b"hi"


@pytest.mark.parametrize("bind", ["0.0.0.0:0", "[::1]:0"])
async def test_advertised_address_is_reachable(world, bind):
    a = await world.start_node(bind=bind)
    b = await world.start_node(bind=bind)
    assert await ask(a, b.address, b"hi") == b"hi"


def test_advertised_addresses_are_capped_and_prefer_public():
    """Peers would reject a `Hello` message with more addresses."""
    local = [f"172.{n}.0.1:7" for n in range(16, 32)]
    public = ["192.0.2.2:7", "8.8.8.8:7"]
    transport = P2PTransport(secret_key=bytes(32))
    transport._endpoint = Mock()
    transport._endpoint.bound_sockets.return_value = ["0.0.0.0:7"]
    transport._endpoint.addr().direct_addresses.return_value = [*local, *public]
    transport._endpoint.addr().relay_url.return_value = None
    transport._endpoint.id().to_bytes.return_value = bytes(32)
    assert transport.address.addresses == (*local[:15], "8.8.8.8:7")
    encode_ticket(bytes(32), [to_peer_info(transport.address)])


def test_invalid_options_are_reported():
    with pytest.raises(ValueError, match="32-byte"):
        P2PTransport(secret_key=b"short")
    with pytest.raises(ValueError, match="not available before start"):
        _ = P2PTransport(secret_key=bytes(32)).address
    with pytest.raises(ValueError, match="ip:port"):
        asyncio.run(P2PTransport(secret_key=bytes(32), bind="localhost").start(echo))
    with pytest.raises(TransportError, match="cannot open a socket on 192"):
        asyncio.run(P2PTransport(secret_key=bytes(32), bind="192.0.2.77:0").start(echo))


@pytest.mark.parametrize("ending", ["close", "return", "interrupt"])
def test_process_exits_promptly_without_warnings(ending):
    """This must also hold if the program never closes the transport or is interrupted during a request."""
    code = f"""
import asyncio, os, signal, sys, threading
from spikemesh.swarm.transport.p2p import P2PTransport
signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job inherits an ignored SIGINT.
async def main():
    asyncio.get_running_loop().slow_callback_duration = 1e9  # Otherwise -X dev warns on a slow machine.
    never = asyncio.Event()
    async def handler(peer, request):
        if request: await never.wait()
        return request
    a, b = (P2PTransport(secret_key=os.urandom(32), bind="127.0.0.1:0") for _ in range(2))
    await a.start(handler); await b.start(handler)
    await a.request(b.address, b"", timeout_s=1e9, max_reply_bytes=9)
    asked = asyncio.ensure_future(a.request(b.address, b"hang", timeout_s=1e9, max_reply_bytes=9))
    while not b.statistics().num_requests_open: await asyncio.sleep(0.001)
    print("ready", flush=True)
    if {ending!r} == "interrupt":
        threading.Thread(target=signal.raise_signal, args=[signal.SIGINT]).start()  # As Ctrl-C does on Windows.
        await never.wait()
    if {ending!r} == "close":
        asked.cancel()
        await asyncio.gather(a.close(), b.close())
try:
    asyncio.run(main())
except KeyboardInterrupt:
    pass
"""
    process = subprocess.Popen(
        [sys.executable, "-X", "dev", "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, env={**os.environ}
    )
    try:
        assert process.stdout.readline().strip() == b"ready"
        _, errors = process.communicate(timeout=HANG_S)  # Shorter than the pending request's timeout.
        assert errors == b""
        assert process.returncode == 0
    finally:
        process.kill()
        process.wait()


async def test_dial_that_is_canceled_as_it_succeeds_leaves_no_connection(world, monkeypatch):
    """The peer would send its requests on that connection, and nobody would ever read them."""
    dialer = await world.start_node()
    peer = await world.start_node(limits=Limits(idle_timeout_s=10 * HANG_S))
    address = iroh_ffi.EndpointAddr(iroh_ffi.EndpointId.from_bytes(peer.address.id), None, peer.address.addresses)
    attempt = asyncio.ensure_future(dialer._dialer.endpoint.connect(address, ALPN))
    has_connected = asyncio.Event()
    wake = iroh_ffi._uniffi_set_future_result

    def wake_all_but_finished_attempt(future, code):
        if future is attempt._fut_waiter and code == iroh_ffi._UNIFFI_RUST_FUTURE_POLL_READY:
            has_connected.set()
        else:
            wake(future, code)

    monkeypatch.setattr(iroh_ffi, "_uniffi_set_future_result", wake_all_but_finished_attempt)
    await has_connected.wait()
    await eventually(lambda: peer.statistics().num_connections == 1)
    attempt.cancel()
    await eventually(lambda: peer.statistics().num_connections == 0)
