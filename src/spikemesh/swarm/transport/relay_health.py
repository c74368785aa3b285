"""Find out which relays are down, so that nothing is sent to them.

Before version 1.6, iroh queues the packets for a relay that refuses connections. Once that queue is full, it sends
nothing through any relay for minutes. This module can go when the package `iroh` has that version of the library.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence

PERIOD_S = 15.0
"""The relays are asked at most this often, and only while the node dials peers."""
TIMEOUT_S = 10.0
MAX_WAIT_S = 1.0
"""A dial waits this long for new answers, and then goes by the last ones."""

REFUSALS = (401, 403, 404, 429)
"""A working relay answers a request without a WebSocket handshake with another error, such as 400."""


class RelayHealth:
    def __init__(self, urls: Sequence[str]) -> None:
        self._urls = urls
        self._down = set[str]()
        self._probes: list[asyncio.Task[None]] = []
        self._start_s = -math.inf

    async def is_down(self, url: str) -> bool:
        """Return whether to avoid a relay. If all seem down, none is avoided, because the probes may be wrong."""
        if len(self._urls) == 1:
            return False
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._start_s + PERIOD_S:
            self._start_s = now_s
            self._probes = [asyncio.ensure_future(self._probe(relay)) for relay in self._urls]
        probe = self._probes[self._urls.index(url)]
        await asyncio.wait([probe], timeout=max(0.0, self._start_s + MAX_WAIT_S - now_s))
        return url in self._down and len(self._down) < len(self._urls)

    async def close(self) -> None:
        for probe in self._probes:
            probe.cancel()
        await asyncio.gather(*self._probes, return_exceptions=True)

    async def _probe(self, url: str) -> None:
        import httpx2

        try:
            base = httpx2.URL(url)
            request = httpx2.Request("GET", base.copy_with(host=base.host.rstrip("."), path="/relay"))
            # Like iroh, this uses no proxy. It sends no secret, and iroh trusts other certificates than the system.
            async with asyncio.timeout(TIMEOUT_S), httpx2.AsyncHTTPTransport(verify=False) as transport:
                status = (await transport.handle_async_request(request)).status_code
            is_up = status < 500 and status not in REFUSALS
        except (httpx2.TransportError, httpx2.InvalidURL, OSError):
            is_up = False
        if is_up:
            self._down.discard(url)
        else:
            self._down.add(url)
