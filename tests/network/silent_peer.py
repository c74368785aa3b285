"""A peer that accepts connections and requests but never replies: `silent_peer.py BIND RUN_ID [TICKET]`.

Given a ticket, it first sends `Hello` to that node, so that the swarm learns its address. It prints its own ticket.
"""

from __future__ import annotations

import asyncio
import sys

from spikemesh.swarm.codec import Hello, PeerInfo, Welcome, decode_ticket, encode_ticket
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.swarm.sync.rpc import call_peer
from spikemesh.swarm.transport import Limits
from spikemesh.swarm.transport.p2p import P2PTransport


async def never_reply(_peer: bytes, _request: bytes) -> bytes:
    await asyncio.Event().wait()
    return b""


async def main(bind: str, run_id: bytes, ticket: str | None) -> None:
    transport = P2PTransport(secret_key=b"silent".ljust(32, b"."), bind=bind, limits=Limits(handler_timeout_s=1e9))
    await transport.start(never_reply)
    own = transport.address
    if ticket is not None:
        hello = Hello(run_id=run_id, address=PeerInfo(id=own.id, addresses=own.addresses, relay_url=None))
        await call_peer(transport, to_peer_address(decode_ticket(ticket).peers[0]), hello, Welcome)
    print(encode_ticket(run_id, [own]), flush=True)  # noqa: T201
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], bytes.fromhex(sys.argv[2]), sys.argv[3] if len(sys.argv) > 3 else None))
