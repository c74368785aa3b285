"""Strangers who try to keep the guests of a `PublicSwarm` from getting aggregates."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Literal

from blake3 import blake3

from spikemesh.errors import PeerUnreachable
from spikemesh.public.protocol import Submission, send_submission
from spikemesh.swarm.codec import (
    BlobPart,
    GetBlob,
    GetPartHashes,
    Message,
    PartHashes,
    Refusal,
    decode_message,
    encode_message,
)
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync import multipart
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator.bandwidth import LimitedTransport
from testbed.simulator.fixtures import peer_id
from testbed.simulator.guests import SimulatedGuest
from testbed.simulator.public_swarm import PublicSwarm

Misconduct = Literal["stalls", "drips", "lies", "says busy"]
MISCONDUCTS: tuple[Misconduct, ...] = ("stalls", "drips", "lies", "says busy")

DRIP_S = multipart.SLOW_PART_S - 2.0
"""A peer that drips delivers each part just before a guest would turn to another peer."""


def misbehave(misconduct: Misconduct) -> Callable[[Node], None]:
    """Return a hook for a node that downloads and announces aggregates like any other, but does not pass them on."""

    def prepare(node: Node) -> None:
        serve = node.handler
        blobs = node.ledger.store.blobs

        def forge(request: GetBlob | GetPartHashes) -> Message:
            """Return zeros, or a list of parts that matches them."""
            num_bytes = blobs.size(request.hash)
            if isinstance(request, GetBlob):
                return BlobPart(data=bytes(request.length), total_bytes=num_bytes)
            part_bytes = multipart.PART_BYTES
            sizes = (min(part_bytes, num_bytes - offset) for offset in range(0, num_bytes, part_bytes))
            return PartHashes(total_bytes=num_bytes, hashes=tuple(blake3(bytes(size)).digest() for size in sizes))

        async def answer(sender: bytes, data: bytes) -> bytes:
            request = decode_message(data)
            if misconduct == "lies" and isinstance(request, GetBlob | GetPartHashes) and blobs.has(request.hash):
                return encode_message(forge(request))
            if misconduct == "says busy" and isinstance(request, GetBlob):
                return encode_message(Refusal(reason="busy", text=""))
            if misconduct in ("stalls", "drips") and isinstance(request, GetBlob):
                await asyncio.sleep(DRIP_S if misconduct == "drips" else 50.0)
            return await serve(sender, data)

        node.handler = answer  # type: ignore[assignment]

    return prepare


async def connect(swarm: PublicSwarm) -> LimitedTransport:
    transport = LimitedTransport(swarm.network, swarm.rng.randbytes(32))
    await transport.open()
    return transport


async def flood_with_key(swarm: PublicSwarm, index: int, round_s: float) -> None:
    """Ask for a slot once per round, and then use it for noise.

    Until it has a slot, the key is only a transport, so that a simulation can afford thousands.
    """
    key = peer_id(index)
    transport = LimitedTransport(swarm.network, key)
    await transport.open()
    await asyncio.sleep(swarm.rng.uniform(0, round_s))
    while True:
        with contextlib.suppress(PeerUnreachable):
            receipt = await send_submission(transport, swarm.aggregators[0].transport.address, Submission())
            if receipt.state == "ready":
                break
        await asyncio.sleep(round_s)
    await transport.close()
    await SimulatedGuest(await swarm.start_node(index=index), swarm.model, signal=0.0).train()


async def hold_permit(swarm: PublicSwarm, victim: PeerAddress) -> None:
    """Download the same part of the initial weights forever."""
    transport = await connect(swarm)
    request = GetBlob(hash=swarm.genesis.init_hash, offset=0, length=multipart.PART_BYTES)
    while True:
        with contextlib.suppress(PeerUnreachable):
            await transport.request(victim, encode_message(request), timeout_s=60.0, max_reply_bytes=1 << 30)
        await asyncio.sleep(1.0)
