"""One of our nodes, without a trainer: publishes a delta when it is told to, and says what it holds.

python our_peer.py FOLDER SEED [TICKET]
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

import numpy as np
from blake3 import blake3

from spikemesh.codec import TOP_K, QuantizedDelta, decode_ticket, encode_delta, select_top_k, sign_record
from spikemesh.crdt import Contribution
from spikemesh.node.peers import to_peer_address
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.session import NodeSession, connect_to_run, open_node

DENSITY = 0.25
WEIGHT = 512


def drawn_delta(num_coordinates: int, fixed_point_exponent: int, seed: int, number: int, density: float = DENSITY) -> bytes:
    """A delta as an author makes it of a round's progress: its largest part, a quarter, in 4 bits."""
    progress = np.random.default_rng([seed, number]).standard_normal(num_coordinates, np.float32) * np.float32(1e-3)
    indices = select_top_k(progress, density)
    return encode_delta(QuantizedDelta.from_values(progress[indices], indices, num_coordinates, TOP_K, fixed_point_exponent))


async def publish(opened: NodeSession, seed: int, number: int) -> None:
    ledger = opened.node.ledger
    delta = await asyncio.to_thread(drawn_delta, ledger.num_coordinates, ledger.genesis.fixed_point_exponent, seed, number)
    contribution = Contribution(
        run_id=ledger.run_id,
        author=opened.node.id,
        seq=ledger.next_seq(opened.node.id),
        past=(),
        round=1 + number,
        weight=WEIGHT,
        delta_hash=blake3(delta).digest(),
        delta_bytes=len(delta),
        num_tokens=1,
    )
    record = sign_record(contribution, opened.identity.private_key)
    await opened.node.publish(record, {contribution.delta_hash: delta})


def holdings(opened: NodeSession) -> dict[str, object]:
    replica = opened.node.ledger.replica
    context = replica.records.context
    seen = opened.statistics()
    return {
        "received_bytes": seen.received_bytes,
        "peak_rss_bytes": seen.peak_rss_bytes,
        "from_snapshot": seen.started_from_snapshot,
        "deltas_fetched": seen.num_deltas_fetched,
        "digest": replica.accumulator.digest.hex(),
        "rounds": {author.hex(): context.last_seq(author) for author in context.authors()},
    }


async def serve(folder: Path, seed: int, ticket: str | None) -> None:
    contact = None
    if ticket is not None:
        told = decode_ticket(ticket)
        contact = told.run_id, to_peer_address(told.peer)
    async with (
        open_node(RunFolder(folder), NodeConfig(bind="127.0.0.1:0"), contact=contact) as opened,
        asyncio.TaskGroup() as group,
    ):
        running = group.create_task(opened.node.run())
        await connect_to_run(opened, contact)
        say({"id": opened.node.id.hex(), "ticket": opened.ticket})
        while line := await asyncio.to_thread(sys.stdin.readline):
            asked = json.loads(line)
            if asked["do"] == "publish":
                await publish(opened, seed, asked["number"])
                say({})
            elif asked["do"] == "look":
                say(holdings(opened))
            elif asked["do"] == "resolve":
                ledger = opened.node.ledger
                theta = await asyncio.to_thread(ledger.materialize, ledger.replica)
                say({"sample": [float(value) for value in theta[:: max(1, len(theta) // 64)]]})
        running.cancel()


def say(answer: dict[str, object]) -> None:
    print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3] if len(sys.argv) > 3 else None))
