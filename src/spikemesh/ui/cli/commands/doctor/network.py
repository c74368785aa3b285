"""Network checks of `spikemesh doctor`: the UDP socket, a proxy, NAT, the relay, and the run's peers and buckets.

The checks connect with a throwaway key, so they do not disturb a node that is running in the same folder. They also
skip the `Hello` message with which a node introduces itself, so peers do not add the throwaway key to their peer lists.

A peer or bucket is probed by asking it for the genesis.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import secrets
import socket
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from spikemesh.errors import (
    InvalidData,
    OtherProtocol,
    PeerRefused,
    PeerUnreachable,
    TicketError,
    TransportError,
    UnsupportedFormat,
    advise_upgrade,
    missing_packages,
)
from spikemesh.swarm.sync.rpc import fetch_genesis
from spikemesh.swarm.transport import PeerAddress, Transport
from spikemesh.ui.cli.commands.doctor.finding import Finding, note, ok, problem
from spikemesh.utils.system import proxy

if TYPE_CHECKING:
    from spikemesh.swarm.transport.p2p import P2PTransport
    from spikemesh.swarm.transport.relays import Relays

RELAY_TIMEOUT_S = 8.0
"""The time to wait for the relay.

If the relay does not support QUIC, iroh (the networking library) spends 3 s of this time on address discovery.
"""

DIRECT_PATH_WAIT_S = 2.0
"""A connection often starts through a relay. It gets this long to find a direct path."""

MAX_PROBED_PEERS = 16
OTHER_PROTOCOL = "it uses an incompatible version of the spikemesh protocol"


@dataclass(frozen=True, kw_only=True)
class Contacts:
    """The peers, buckets and relay that a node would contact.

    `has_run` is true if the node has already joined the run. Such a node can continue alone, whereas a joining node
    needs at least one working contact.
    """

    run_id: bytes | None
    peers: Sequence[PeerAddress] = ()
    buckets: Sequence[str] = ()
    relay: str = ""
    """The node's option `relay`."""
    has_run: bool = False


class _Address(NamedTuple):
    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> _Address:
        """Parse IP:PORT, where an IPv6 address is in brackets."""
        host, _, port = text.rpartition(":")
        return cls(host.strip("[]"), int(port))

    def open_socket(self, kind: socket.SocketKind = socket.SOCK_DGRAM) -> socket.socket:
        """Return an unbound socket of this address's family, by default for UDP."""
        family = socket.AF_INET6 if ":" in self.host else socket.AF_INET
        return socket.socket(family, kind)


async def check_network(
    bind: str, contacts: Contacts, *, last_port: int = 0, is_running: bool = False
) -> list[Finding]:
    """Run all network checks for a node that listens on `bind` (IP:PORT).

    `last_port` is the port that the node used last. If the node `is_running`, that port is expected to be in use.
    """
    socket_finding = check_socket(bind, last_port, is_running=is_running)
    findings = [socket_finding, *check_proxy()]
    if socket_finding.state == "error" or missing_packages("node"):  # check_version reports missing packages.
        return findings
    from spikemesh.swarm.transport.p2p import P2PTransport
    from spikemesh.swarm.transport.relays import resolve_relays

    relays = resolve_relays(contacts.relay, bind)
    host, _, _ = bind.rpartition(":")
    transport = P2PTransport(
        secret_key=secrets.token_bytes(32),
        bind=f"{host}:0",
        relay_urls=relays.urls,
        contacts={peer.id for peer in contacts.peers},
    )

    async def refuse(_peer: bytes, _request: bytes) -> bytes:
        raise InvalidData("spikemesh doctor does not serve requests")

    try:
        await transport.start(refuse)
        if contacts.peers or not contacts.buckets:  # A node that only uses buckets does not need to be reachable.
            hosts = [_Address.parse(address).host for address in transport.address.addresses]
            findings.append(check_nat(hosts, has_relays=bool(relays.urls)))
        relay_findings, peer_findings = await asyncio.gather(
            _check_relays(transport, relays), _check_contacts(transport, contacts, relays)
        )
        findings += relay_findings + peer_findings
    except TransportError as error:
        findings.append(problem("socket", error))
    finally:
        await transport.close()
    return findings


def check_socket(bind: str, last_port: int = 0, *, is_running: bool = False) -> Finding:
    """Check that a UDP socket can be bound to the node's address."""
    requested = _Address.parse(bind)
    port = requested.port or last_port
    with requested.open_socket() as probe, requested.open_socket(socket.SOCK_STREAM) as address_probe:
        try:
            address_probe.bind((requested.host, 0))  # Under Wine, UDP would accept any address.
            probe.bind((requested.host, port))
        except OSError as error:
            is_reserved = error.errno == errno.EACCES and port > 1023  # Windows sets some ports aside, as for Hyper-V.
            if error.errno != errno.EADDRINUSE and not is_reserved:
                hint = "Use an address of this machine (--set bind=0.0.0.0:0). A fixed port must be above 1023."
                return problem("socket", TransportError(f"cannot bind a UDP socket to {bind} ({error.strerror})"), hint)
        else:
            return ok("socket", f"a UDP socket can be bound to {bind}")

    # The port is busy. This is an error only if the user chose the port. If not, the node picks a free one.
    if is_running:
        return ok("socket", f"UDP port {port} is in use, and this folder's node is running")
    message = f"UDP port {port} is in use by another program"
    if requested.port:
        hint = "Stop that program, or let the node pick a free port (--set bind=0.0.0.0:0)."
        return problem("socket", TransportError(message), hint)
    hint = "The node will pick another port, so its earlier tickets will work only through a relay."
    return note("socket", message, hint)


def check_proxy() -> list[Finding]:
    """Say what the user's proxy applies to, if there is one. This does not contact it."""
    url = proxy.find_default_proxy()
    if url is None:
        return []
    try:
        proxy.check_proxy(url)
    except proxy.UnsupportedProxy as error:
        return [note("proxy", f"downloads {error}", f"{proxy.UNSUPPORTED_HINT} {proxy.advise_on_peers()}")]
    return [note("proxy", f"datasets are downloaded through {proxy.format_proxy(url)}", proxy.advise_on_peers())]


def check_nat(hosts: Iterable[str], *, has_relays: bool = False) -> Finding:
    """Check whether peers could connect to this machine, judging by its own IP addresses."""
    addresses = sorted({ipaddress.ip_address(host.strip("[]")) for host in hosts}, key=str)
    listing = ", ".join(map(str, addresses)) or "none"
    if any(address.is_global for address in addresses):
        return ok("reachable", f"public address ({listing}), so peers can connect unless a firewall blocks them")
    if all(address.is_loopback or address.is_link_local for address in addresses):
        return note(
            "reachable",
            f"no address that another machine could use ({listing})",
            "Connect to a network and do not bind to 127.0.0.1, unless all peers are on this machine.",
        )
    if has_relays:
        return ok("reachable", f"behind NAT ({listing}), so peers in other networks connect with a relay's help")
    return note(
        "reachable",
        f"behind NAT ({listing}) and without relays, so peers in other networks cannot connect",
        "This is fine if this node can connect to at least one peer, because a connection works in both directions.",
    )


async def _check_relays(transport: P2PTransport, relays: Relays) -> list[Finding]:
    if not relays.urls:
        return []
    if await transport.wait_for_relay(timeout_s=RELAY_TIMEOUT_S):
        kind = ", a public relay that sees addresses and public keys but no content" if relays.is_public else ""
        return [ok("relay", f"connected to {transport.address.relay_url}{kind}")]
    hint = (
        "Check that this machine can open HTTP connections there, or choose another with `spikemesh join --relay`. "
        "No relay is needed if a peer or bucket is reachable without one."
    )
    return [note("relay", f"could not connect to {relays} within {RELAY_TIMEOUT_S:g} s", hint)]


async def _check_contacts(transport: Transport, contacts: Contacts, relays: Relays) -> list[Finding]:
    """Return a finding for each peer and bucket, and a summary.

    One reachable contact is enough to join, so a contact that fails is only a note.
    """
    if contacts.run_id is None:
        return []
    if not contacts.peers and not contacts.buckets:
        if contacts.has_run:
            return [note("peers", "no peers are known yet", "Give others your ticket, or join with one of theirs.")]
        error = TicketError("this ticket has no address, because its run is in a bucket, such as a shared folder")
        hint = "Ask where the bucket is. Check it (--set bucket=PATH), and run `spikemesh join TICKET --bucket PATH`."
        return [problem("peers", error, hint)]

    findings = await asyncio.gather(
        *(_probe_peer(transport, peer, contacts.run_id, relays) for peer in contacts.peers[:MAX_PROBED_PEERS]),
        *(_probe_bucket(url, contacts.run_id) for url in contacts.buckets),
    )
    num_reached = sum(finding.state == "ok" for finding in findings)
    if num_reached:
        return [*findings, ok("peers", f"{num_reached} of {len(findings)} reachable")]

    if any(finding.message == OTHER_PROTOCOL for finding in findings):
        hint = advise_upgrade(may_be_earlier=True)
    elif contacts.peers:
        hint = "Allow UDP in your firewall. Try later, or with a fresh ticket from a running node or the run's page."
    else:
        hint = "Check the bucket's path or URL, and that its disk is mounted or its credentials are set."
    summary = f"none of {len(findings)} known peers and buckets is reachable"
    if contacts.has_run:
        return [*findings, note("peers", f"{summary}. The node can still train alone and accept connections", hint)]
    return [*findings, problem("peers", PeerUnreachable(summary), hint)]


async def _probe_peer(transport: Transport, peer: PeerAddress, run_id: bytes, relays: Relays) -> Finding:
    name = f"peer {peer.id.hex()[:8]}"
    try:
        await fetch_genesis(transport, peer, run_id)
    except PeerRefused as error:
        return ok(name, "is reachable and has the run") if error.reason == "starting" else note(name, str(error))
    except (OtherProtocol, UnsupportedFormat):
        return note(name, OTHER_PROTOCOL)
    except InvalidData as error:
        return note(name, f"it uses an incompatible version: {error}")
    except PeerUnreachable:
        return note(name, _explain_no_reply(peer, has_relays=bool(relays.urls)))
    route = transport.statistics().routes.get(peer.id)
    if route != "direct":
        await asyncio.sleep(DIRECT_PATH_WAIT_S)
        route = transport.statistics().routes.get(peer.id, route)
    how = "" if route is None else f" ({route})"
    return ok(name, f"is reachable{how} and has the run")


async def _probe_bucket(url: str, run_id: bytes) -> Finding:
    from spikemesh.run.startup import open_bucket

    try:
        await open_bucket(url, run_id).fetch_genesis(run_id)
    except (TransportError, InvalidData) as error:
        return note(f"bucket {url}", str(error))
    return ok(f"bucket {url}", "is reachable and has the run")


def _explain_no_reply(peer: PeerAddress, *, has_relays: bool) -> str:
    """Return the most specific explanation available for why `peer` did not reply."""
    send_errors = {_find_send_error(address) for address in peer.addresses}
    # This machine is to blame only if sending to each of the peer's addresses fails in the same way.
    common_error = send_errors.pop() if len(send_errors) == 1 else None
    if common_error is not None:
        return common_error
    hosts = [ipaddress.ip_address(_Address.parse(address).host) for address in peer.addresses]
    if hosts and all(host.is_loopback for host in hosts):
        return "no reply. It is not running, or it runs on another machine and listens only on loopback there"
    if has_relays:
        return "no reply, either directly or through a relay. It is not running, is offline, or uses other relays"
    if hosts and all(host.is_private for host in hosts):
        return "no reply. It is not running, or it is in another network, where it has only private addresses"
    return "no reply. It is not running, a firewall drops UDP, or its address has changed"


def _find_send_error(address: str) -> str | None:
    """Return why this machine cannot send a UDP packet to `address`, or None if it can."""
    target = _Address.parse(address)
    try:
        with target.open_socket() as probe:
            probe.sendto(b"", target)
    except OSError as error:
        if error.errno in (errno.EPERM, errno.EACCES):
            return "a firewall on this machine blocks UDP to that address"
        if error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN):
            return "this machine has no route to that address. Check the network connection"
        return f"this machine cannot send to that address ({error.strerror})"
    return None
