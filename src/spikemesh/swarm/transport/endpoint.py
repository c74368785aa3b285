"""Open an endpoint of the QUIC library iroh, and find the address that the node gives to its peers.

An endpoint is the object that owns the UDP sockets, and `P2PTransport` opens one when it starts. Peers reach an
endpoint through its home relay.
"""

from __future__ import annotations

import asyncio
import gc
import ipaddress
import math
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from socket import AF_INET, AF_INET6, SOCK_DGRAM, SocketType
from typing import Any

from iroh.iroh_ffi import EndpointBuilder, RelayMode

from spikemesh.errors import TransportError
from spikemesh.swarm.transport.base import PeerAddress
from spikemesh.swarm.transport.binding import IROH_ERRORS, release_sockets
from spikemesh.swarm.transport.dialing import ALPN, MAX_DIALED_ADDRESSES

BIND_TIMEOUT_S = 10.0
REBIND_PERIOD_S = 0.5

_release_times_s: dict[str, float] = {}
"""When this process has last released an endpoint, by the `ip:port` of each of its sockets."""


async def bind_endpoint(bind: str, last_port: int, secret_key: bytes, relay_urls: Sequence[str]) -> Any:
    """Open an endpoint on the first set of sockets from `_list_bind_candidates` that can be bound.

    This does not wait for a relay. The endpoint picks the nearest one as its home in the background.
    """
    candidates = _list_bind_candidates(bind, last_port)
    await _wait_for_release(candidates[0][0])
    relay_mode = RelayMode.custom_from_urls(list(relay_urls)) if relay_urls else RelayMode.disabled()
    failure: Exception | None = None
    for sockets in candidates:
        builder = EndpointBuilder()
        try:
            builder.apply_minimal()  # The other presets publish the node's address to a lookup service.
            builder.secret_key(secret_key)
            builder.alpns([ALPN])
            builder.relay_mode(relay_mode)
            for socket in sockets:
                builder.bind_addr(socket)
            return await asyncio.wait_for(builder.bind(), BIND_TIMEOUT_S)
        except (TimeoutError, *IROH_ERRORS) as error:
            failure = error
    _, _, port = bind.rpartition(":")
    port_advice = "" if port == "0" else f" and a free port instead of {port} (0 picks any free port)"
    raise TransportError(f"cannot open a socket on {bind}. Use an address of this machine{port_advice}.") from failure


def release_endpoint(endpoint: Any) -> None:
    """Give up the ports of a closed endpoint, which must not be used again."""
    for socket in endpoint.bound_sockets():
        _release_times_s[socket] = time.monotonic()
    release_sockets(endpoint)


async def _wait_for_release(socket: str) -> None:
    """Wait until a port that this process has just released is free.

    If a dial was unanswered, iroh keeps the port for three more seconds. Waiting here spares each exit that delay.
    """
    deadline_s = _release_times_s.pop(socket, -math.inf) + BIND_TIMEOUT_S
    host = _parse_host(socket)
    family = AF_INET if host.version == 4 else AF_INET6
    _, _, port = socket.rpartition(":")
    while time.monotonic() < deadline_s:
        with suppress(OSError), closing(SocketType(family, SOCK_DGRAM)) as probe:
            probe.bind((str(host), int(port)))
            return
        gc.collect()  # The traceback of a failed request refers to its connection, which also keeps the port.
        await asyncio.sleep(REBIND_PERIOD_S)


async def refuse_all(endpoint: Any) -> None:
    """Refuse all incoming connections, which iroh would otherwise keep in memory."""
    while (incoming := await endpoint.accept_next()) is not None:
        with suppress(*IROH_ERRORS):
            await incoming.refuse()


def find_address(endpoint: Any) -> PeerAddress:
    """Return the endpoint's current addresses, and its home relay if it has one yet."""
    current = endpoint.addr()
    sockets = endpoint.bound_sockets()
    addresses = [socket for socket in sockets if not _parse_host(socket).is_unspecified]
    addresses += current.direct_addresses()
    if not addresses:
        _, _, port = sockets[0].rpartition(":")
        addresses = [f"127.0.0.1:{port}"]
    return PeerAddress(
        id=endpoint.id().to_bytes(),
        addresses=_select_advertised([*dict.fromkeys(addresses)]),
        relay_url=current.relay_url(),
    )


def _select_advertised(addresses: list[str]) -> tuple[str, ...]:
    """Choose the addresses to give to peers, preferring public ones. Peers try at most `MAX_DIALED_ADDRESSES`."""
    public_first = sorted(addresses, key=lambda address: not _parse_host(address).is_global)
    best = public_first[:MAX_DIALED_ADDRESSES]
    return tuple(address for address in addresses if address in best)


def _parse_host(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    host, _, _ = address.rpartition(":")
    return ipaddress.ip_address(host.strip("[]"))


def _list_bind_candidates(bind: str, last_port: int) -> list[list[str]]:
    """List the sets of sockets to try binding, in order of preference.

    If the port in `bind` is 0, `last_port` is tried before an arbitrary free port. For each port, the first attempt
    adds a second socket for the other IP version (IPv4 or IPv6), and the next attempt omits it. No second socket is
    tried if `bind` is a non-loopback IPv4 address.
    """
    host, _, port = bind.rpartition(":")
    try:
        ip = _parse_host(bind)
        port_number = int(port)
    except ValueError:
        raise ValueError(f"bind must be ip:port, such as 127.0.0.1:0, got {bind!r}") from None
    second_socket = None
    if ip.version == 6:
        second_socket = "127.0.0.1:0" if ip.is_loopback else "0.0.0.0:0"
    elif ip.is_loopback:
        second_socket = "[::1]:0"
    candidates = []
    for candidate_port in dict.fromkeys([port_number or last_port, port_number]):
        socket = f"{host}:{candidate_port}"
        if second_socket is not None:
            candidates.append([socket, second_socket])
        candidates.append([socket])
    return candidates
