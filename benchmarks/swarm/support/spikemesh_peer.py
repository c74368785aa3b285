"""Run one spikemesh node without a trainer, controlled by JSON requests on stdin.

    python -m benchmarks.swarm.support.spikemesh_peer FOLDER SEED [TICKET]

The action `publish` publishes a random delta, `status` prints the node's state, and `materialize` computes the merged
weights.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

import numpy as np
from blake3 import blake3

from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.download.bootstrap import Contact
from spikemesh.run.folder import RunFolder
from spikemesh.run.session import NodeSession
from spikemesh.run.startup import connect_to_run, open_node
from spikemesh.swarm.codec import decode_ticket, sign_record
from spikemesh.swarm.crdt import Update
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.sync.peers import to_peer_address
from testbed.simulator.fixtures import encode_changes

WEIGHT = 512


def sample_delta(num_coordinates: int, seed: int, round_index: int) -> bytes:
    """Encode a random update as a volunteer would: its largest values, quantized to 4 bits."""
    update = np.random.default_rng([seed, round_index]).standard_normal(num_coordinates, np.float32) * np.float32(1e-3)
    return encode_changes(update)


async def publish(session: NodeSession, seed: int, round_index: int) -> None:
    ledger = session.node.ledger
    delta = await asyncio.to_thread(sample_delta, ledger.num_coordinates, seed, round_index)
    update = Update(
        run_id=ledger.run_id,
        signer=session.node.id,
        proof=session.node.context.proof,
        seq=1 + ledger.records.counts.get(session.node.id, 0),
        clock=ledger.records.next_clock,
        round=1 + round_index,
        weight=WEIGHT,
        delta_hash=blake3(delta).digest(),
        delta_bytes=len(delta),
        num_tokens=1,
    )
    record = sign_record(update, session.node.context.identity.private_key)
    await session.node.publish(record, delta)


def read_status(session: NodeSession) -> dict[str, object]:
    replica = session.node.ledger.replica
    statistics = session.statistics()
    return {
        "received_bytes": statistics.received_bytes,
        "digest": replica.accumulator.digest.hex(),
        "rounds": {signer.hex(): count for signer, count in replica.records.counts.items()},
    }


async def serve(folder: Path, seed: int, ticket: str | None) -> None:
    contact = None
    if ticket is not None:
        decoded = decode_ticket(ticket)
        assert decoded.invite is not None
        contact = Contact(decoded.run_id, tuple(map(to_peer_address, decoded.peers)), Identity(decoded.invite))
    async with (
        open_node(RunFolder(folder), NodeConfig(bind="127.0.0.1:0"), model=LANGUAGE_MODEL, contact=contact) as session,
        asyncio.TaskGroup() as group,
    ):
        running = group.create_task(session.node.run())
        await connect_to_run(session, contact)
        reply({"id": session.node.id.hex(), "ticket": session.folder.ticket_path.read_text().strip()})
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            if request["action"] == "publish":
                await publish(session, seed, request["round_index"])
                reply({})
            elif request["action"] == "status":
                reply(read_status(session))
            elif request["action"] == "materialize":
                ledger = session.node.ledger
                theta = await asyncio.to_thread(ledger.materialize(ledger.replica.accumulator).__getitem__, slice(None))
                reply({"sample": [float(value) for value in theta[:: max(1, len(theta) // 64)]]})
        running.cancel()


def reply(fields: dict[str, object]) -> None:
    print(json.dumps(fields), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3] if len(sys.argv) > 3 else None))
