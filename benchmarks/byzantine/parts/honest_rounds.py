"""Four honest nodes that publish in rounds, with nothing around them: what `cost.py` counts.

python honest_rounds.py ROUNDS prints the bytes that they sent. It runs on the code before the checks as well.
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
"""About as many as the demo's model has."""
PAUSE_S = 10.0


async def rounds(num_rounds: int) -> int:
    """Bytes of all messages until everybody holds everything."""
    num_bytes = 0

    def observe(_sender: bytes, _receiver: bytes, data: bytes, _is_reply: bool) -> None:
        nonlocal num_bytes
        num_bytes += len(data)

    shape = TensorSpec("w", (NUM_COORDINATES,), NUM_COORDINATES, False)
    genesis = msgspec.structs.replace(GENESIS, tensors=(shape,))
    network = Network(links=Links(NetworkConditions()), rng=random.Random(0), observer=observe)
    nodes, running = list[Node](), list[asyncio.Future[None]]()
    for number in range(NUM_NODES):
        transport = SimulatedTransport(network, id=make_identity(number).id)
        start = np.zeros(NUM_COORDINATES, np.float32)
        node = Node(
            identity=make_identity(number),
            ledger=Ledger.open(MemoryStore(), genesis, compute_run_id(genesis), start),
            transport=transport,
            clock=VirtualClock(),
            rng=random.Random(number),
            offload=run_inline,
        )
        await transport.start(node.handler)
        running.append(asyncio.ensure_future(node.run()))
        await node.bootstrap(tuple(other.transport.address for other in nodes))
        nodes.append(node)
    for seq in range(1, num_rounds + 1):
        for number, node in enumerate(nodes):
            await publish(node, number, seq)
        await asyncio.sleep(PAUSE_S)
        assert len({node.ledger.replica.accumulator.digest for node in nodes}) == 1
    for task in running:
        task.cancel()
    return num_bytes


async def publish(node: Node, number: int, seq: int) -> None:
    """What a volunteer does with a round's progress."""
    ledger = node.ledger
    progress = np.random.default_rng([number, seq]).standard_normal(NUM_COORDINATES, np.float32) * np.float32(1e-3)
    indices = select_top_k(progress, 0.25)
    grid = ledger.genesis.fixed_point_exponent
    delta = encode_delta(QuantizedDelta.from_values(progress[indices], indices, NUM_COORDINATES, TOP_K, grid))
    body = Contribution(
        run_id=ledger.run_id,
        author=node.id,
        seq=seq,
        past=(),
        weight=1024,
        delta_hash=blake3(delta).digest(),
        delta_bytes=len(delta),
        num_tokens=1,
        **({"round": seq} if "round" in Contribution.__struct_fields__ else {}),
    )
    await node.publish(sign_record(body, make_identity(number).private_key), {body.delta_hash: delta})
    ledger.materialize(ledger.replica)


if __name__ == "__main__":
    print(run_in_virtual_time(rounds(int(sys.argv[1]))))
