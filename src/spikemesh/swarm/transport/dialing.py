"""Connect to a peer by every route at once: its direct addresses, its home relay, and the run's other relays.

A peer listens only at its home relay, which changes when the peer moves. Any other relay stays silent, so the attempts
overlap instead of waiting for each other to fail. Trying all relays is called a *sweep*. `ConnectionPool` calls
`choose_relays`, and then `connect`.

The QUIC library, iroh, lets the first answer decide a handshake, and remembers each address for a minute. If another
node answers at one of the addresses, the peer is unreachable for that minute, even through a relay. This happens
easily, because many homes use the same private addresses. A node with relays therefore tries direct addresses from a
second *endpoint* (a set of sockets with its own key), the *scout*. It gives its main endpoint only the addresses at
which the right peer has answered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from iroh.iroh_ffi import EndpointAddr, EndpointId

from spikemesh import __version__
from spikemesh.errors import OtherProtocol, PeerUnreachable, advise_upgrade
from spikemesh.swarm.transport.base import PeerAddress
from spikemesh.swarm.transport.binding import IROH_ERRORS
from spikemesh.swarm.transport.relay_health import RelayHealth

MINOR_VERSION = ".".join(__version__.split(".")[:2])
ALPN = f"spikemesh/{MINOR_VERSION}".encode()
"""The protocol that both sides must agree on in the QUIC handshake. No other version is compared between nodes."""
NO_COMMON_PROTOCOL = "peer doesn't support any known protocol"

MAX_DIALED_ADDRESSES = 16
"""The maximum number of addresses tried per peer, so that a forged address list cannot make this node flood others."""

STAGGER_S = 0.25
"""The time between the attempts through two relays."""

NUM_PROMPT_SWEEPS = 3
SWEEP_PERIOD_S = 30.0
"""After `NUM_PROMPT_SWEEPS` failures, a peer gets one sweep in this time, because public relays are rate-limited."""

MAX_SWEPT_PEERS = 1024
"""Failed sweeps are remembered for this many peers, because one invite admits any number of keys."""


@dataclass(frozen=True)
class _FailedSweeps:
    count: int = 0
    last_s: float = 0.0


class Dialer:
    """Opens QUIC connections. Set `endpoint` first, and also `scout` if there are relays.

    Args:
        relay_urls: The run's relays, normalized. No other URL is contacted, whatever a peer advertises.
        deserves_sweep: Returns whether a peer is worth a sweep. Anybody can invent peers, so most are not.
        timeout_s: The time allowed for establishing a connection.
    """

    def __init__(self, relay_urls: Sequence[str], deserves_sweep: Callable[[bytes], bool], timeout_s: float) -> None:
        self.endpoint: Any = None
        self.scout: Any = None
        self.relay_urls = relay_urls
        self.health = RelayHealth(relay_urls)
        self.timeout_s = timeout_s
        self._deserves_sweep = deserves_sweep
        self._failed_sweeps: dict[bytes, _FailedSweeps] = {}

    def choose_relays(self, peer: PeerAddress, now_s: float) -> list[str]:
        """Return the relays through which to dial `peer` now, in order. A sweep counts as failed until it succeeds."""
        advertised = [url for url in self.relay_urls if url == peer.relay_url]
        others = [url for url in self.relay_urls if url != peer.relay_url]
        if not others or not self._deserves_sweep(peer.id):
            return advertised
        if len(self.relay_urls) == 1:  # This costs no more than dialing a peer at its home relay.
            return others
        failed = self._failed_sweeps.get(peer.id, _FailedSweeps())
        if failed.count >= NUM_PROMPT_SWEEPS and now_s < failed.last_s + SWEEP_PERIOD_S:
            return advertised
        self._failed_sweeps[peer.id] = _FailedSweeps(failed.count + 1, now_s)
        if len(self._failed_sweeps) > MAX_SWEPT_PEERS:
            del self._failed_sweeps[next(iter(self._failed_sweeps))]
        return advertised + others

    def record_connection(self, peer_id: bytes) -> None:
        """Note that there is a new connection to a peer, whichever side opened it."""
        self._failed_sweeps.pop(peer_id, None)

    async def connect(self, peer: PeerAddress, relay_urls: Sequence[str]) -> Any:
        """Return an iroh connection to `peer`, directly or through one of `relay_urls`.

        Raises:
            PeerUnreachable: If all attempts fail, or none succeeds in time.
        """
        attempts = [asyncio.ensure_future(self._connect_directly(peer))]
        for index, url in enumerate(relay_urls):
            attempts.append(asyncio.ensure_future(self._connect_through(peer, url, index * STAGGER_S)))
        winner = None
        errors: list[Exception] = []
        pending = set(attempts)
        try:
            async with asyncio.timeout(self.timeout_s):
                while pending:
                    done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                    for attempt in done:
                        try:
                            winner = attempt.result()
                            return winner
                        except (PeerUnreachable, *IROH_ERRORS) as error:
                            errors.append(error)
        except TimeoutError as error:
            errors.append(error)
        finally:
            for task in attempts:
                task.cancel()
                task.add_done_callback(lambda ended: _close_unless(ended, winner))

        if any(NO_COMMON_PROTOCOL in repr(error) for error in errors):
            problem = f"peer {peer} uses another version of spikemesh than {MINOR_VERSION}.x."
            raise OtherProtocol(problem, hint=advise_upgrade(may_be_earlier=True)) from errors[0]
        if any(isinstance(error, TimeoutError) for error in errors):
            raise PeerUnreachable(f"peer {peer} did not accept a connection within {self.timeout_s:g} s") from errors[0]
        raise PeerUnreachable(f"cannot connect to peer {peer}. Check its ID and address.") from errors[0]

    async def _connect_directly(self, peer: PeerAddress) -> Any:
        peer_id = EndpointId.from_bytes(peer.id)
        addresses = list(peer.addresses[:MAX_DIALED_ADDRESSES])
        if self.scout is not None:
            trial = await self.scout.connect(EndpointAddr(peer_id, None, addresses), ALPN)
            addresses = [path.remote_addr for path in trial.paths() if path.is_ip] or addresses
            trial.close(0, b"scouted")
        return await self.endpoint.connect(EndpointAddr(peer_id, None, addresses), ALPN)

    async def _connect_through(self, peer: PeerAddress, relay_url: str, delay_s: float) -> Any:
        """Connect through a relay. iroh then looks for a direct path by itself."""
        await asyncio.sleep(delay_s)
        if await self.health.is_down(relay_url):
            raise PeerUnreachable(f"the relay {relay_url} is down")
        return await self.endpoint.connect(EndpointAddr(EndpointId.from_bytes(peer.id), relay_url, []), ALPN)


def _close_unless(attempt: asyncio.Future[Any], winner: Any) -> None:
    """Close the connection of a finished attempt, unless it is the winner. Several attempts can succeed at once."""
    if not attempt.cancelled() and attempt.exception() is None and attempt.result() is not winner:
        attempt.result().close(0, b"duplicate")
