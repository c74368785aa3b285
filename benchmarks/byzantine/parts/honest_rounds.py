"""Let four honest nodes publish for some rounds without training, and print the bytes that they sent.

`overhead.py` runs this script to count traffic and CPU instructions:

    python honest_rounds.py ROUNDS
"""

from __future__ import annotations

import asyncio
import random
import sys

import msgspec
import numpy as np
from blake3 import blake3

from spikemesh.codec import TOP_K, QuantizedDelta, compute_run_id, encode_delta, select_top_k, sign_record
from spikemesh.coordinates import TensorSpec
from spikemesh.crdt import Contribution
from spikemesh.node import Ledger, Node
from spikemesh.node.clock import run_inline
from spikemesh.sim import Links, NetworkConditions, VirtualClock, run_in_virtual_time
from spikemesh.sim.disk import MemoryStore
from spikemesh.sim.fixtures import GENESIS, make_identity
from spikemesh.sim.links import Network, SimulatedTransport

NUM_NODES = 4
NUM_COORDINATES = 200_000
"""This is roughly the size of the demo's model."""
PAUSE_S = 10.0


async def run_rounds(num_rounds: int) -> int:
    """Run the rounds, and return the total size of all messages."""
    num_bytes = 0

    def observe(_sender: bytes, _receiver: bytes, data: bytes, _is_reply: bool) -> None:
        nonlocal num_bytes
        num_bytes += len(data)

    spec = TensorSpec("w", (NUM_COORDINATES,), NUM_COORDINATES, False)
    genesis = msgspec.structs.replace(GENESIS, tensors=(spec,))
    network = Network(links=Links(NetworkConditions()), rng=random.Random(0), observer=observe)
    nodes, running = list[Node](), list[asyncio.Future[None]]()
    for index in range(NUM_NODES):
        transport = SimulatedTransport(network, id=make_identity(index).id)
        initial_weights = np.zeros(NUM_COORDINATES, np.float32)
        node = Node(
            identity=make_identity(index),
            ledger=Ledger.open(MemoryStore(), genesis, compute_run_id(genesis), initial_weights),
            transport=transport,
            clock=VirtualClock(),
            rng=random.Random(index),
            offload=run_inline,
        )
        await transport.start(node.handler)
        running.append(asyncio.ensure_future(node.run()))
        await node.bootstrap(tuple(other.transport.address for other in nodes))
        nodes.append(node)
    for seq in range(1, num_rounds + 1):
        for index, node in enumerate(nodes):
            await publish(node, index, seq)
        await asyncio.sleep(PAUSE_S)
        assert len({node.ledger.replica.accumulator.digest for node in nodes}) == 1
    for task in running:
        task.cancel()
    return num_bytes


async def publish(node: Node, index: int, seq: int) -> None:
    """Compress and publish a random update, and materialize the weights, as a volunteer does after a round."""
    ledger = node.ledger
    update = np.random.default_rng([index, seq]).standard_normal(NUM_COORDINATES, np.float32) * np.float32(1e-3)
    indices = select_top_k(update, 0.25)
    exponent = ledger.genesis.fixed_point_exponent
    delta = encode_delta(QuantizedDelta.from_values(update[indices], indices, NUM_COORDINATES, TOP_K, exponent))
    body = Contribution(
        run_id=ledger.run_id,
        author=node.id,
        seq=seq,
        past=(),
        weight=1024,
        delta_hash=blake3(delta).digest(),
        delta_bytes=len(delta),
        num_tokens=1,
        round=seq,
    )
    await node.publish(sign_record(body, make_identity(index).private_key), {body.delta_hash: delta})
    ledger.materialize(ledger.replica)


if __name__ == "__main__":
    print(run_in_virtual_time(run_rounds(int(sys.argv[1]))))
