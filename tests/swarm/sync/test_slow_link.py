"""Deltas arrive over a link of 0.5 Mbit/s, even though they miss their deadlines."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from blake3 import blake3

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.codec import BlobPart, GetBlob, decode_message, encode_message
from spikemesh.swarm.sync.downloader import Downlink, fetch_blob
from spikemesh.swarm.transport import PeerAddress
from tests.support.sim import run_in_virtual_time

BYTES_PER_S = 62_500
DELTA_BYTES = 300_000
PEERS = [PeerAddress(id=bytes([number]) * 32) for number in range(8)]
BLOBS = {blake3(blob).digest(): blob for blob in (bytes([number]) * DELTA_BYTES for number in range(8))}


class SlowTransport:
    """A transport whose requests share one slow link equally. Every peer has every blob."""

    def __init__(self) -> None:
        self._remaining_bytes = dict[asyncio.Future[None], float]()

    async def run(self, step_s: float = 0.05) -> None:
        while True:
            await asyncio.sleep(step_s)
            for request in [*self._remaining_bytes]:
                self._remaining_bytes[request] -= BYTES_PER_S * step_s / len(self._remaining_bytes)
            for request in [request for request, remaining in self._remaining_bytes.items() if remaining <= 0]:
                del self._remaining_bytes[request]
                request.set_result(None)

    async def request(self, _peer: PeerAddress, data: bytes, *, timeout_s: float, max_reply_bytes: int) -> bytes:
        message = decode_message(data)
        assert isinstance(message, GetBlob) and message.length < max_reply_bytes
        finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._remaining_bytes[finished] = message.length
        try:
            async with asyncio.timeout(timeout_s):
                await finished
        except TimeoutError as error:
            raise PeerUnreachable("timed out") from error
        finally:
            self._remaining_bytes.pop(finished, None)
        return encode_message(BlobPart(data=BLOBS[message.hash], total_bytes=DELTA_BYTES))


@pytest.mark.parametrize("num_at_once", [1, 8])
def test_deltas_download_over_a_slow_link(num_at_once: int) -> None:
    async def scenario() -> None:
        transport: Any = SlowTransport()
        running = asyncio.create_task(transport.run())
        downlink = Downlink()
        for _ in range(2):  # The second pass uses the speed measured in the first.
            digests = [*BLOBS][:num_at_once]
            fetches = [fetch_blob(transport, PEERS[:5], digest, DELTA_BYTES, downlink=downlink) for digest in digests]
            assert await asyncio.gather(*fetches) == [BLOBS[digest] for digest in digests]
        running.cancel()

    run_in_virtual_time(scenario())
