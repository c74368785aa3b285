"""A real node without peers, which serves the built-in trainer with real threads and in real time."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from spikemesh.swarm.clock import SystemClock
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, compute_run_id, encode_delta
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import TensorSpec, Vector
from testbed.simulator.fixtures import ADMIN_KEY, GENESIS, INVITE, make_identity, make_update
from testbed.simulator.memory_transport import MemoryNetwork, MemoryTransport

FOREIGN_STRIDE = 64


@contextmanager
def open_lone_node(folder: Path, initial_weights: Vector, **genesis_fields: int) -> Iterator[Node]:
    """Open the founder's node of a run with these weights. It resumes if `folder` has been used before."""
    size = initial_weights.shape[0]
    genesis = replace(GENESIS, tensors=(TensorSpec("w", (size,), size, False),), **genesis_fields)
    identity = make_identity(0)
    with Store.open(folder) as store:
        yield Node(
            identity=identity,
            ledger=Ledger(store, genesis, compute_run_id(genesis), initial_weights),
            transport=MemoryTransport(MemoryNetwork(rng=random.Random(0)), id=identity.id, addresses=("127.0.0.1:1",)),
            clock=SystemClock(),
            rng=random.Random(0),
            invite=INVITE,
            admin_key=ADMIN_KEY,
        )


async def receive_foreign_update(node: Node, seq: int) -> None:
    """Merge another member's update, which slightly changes every `FOREIGN_STRIDE`-th parameter."""
    ledger = node.ledger
    indices = np.arange(seq % FOREIGN_STRIDE, ledger.num_coordinates, FOREIGN_STRIDE)
    values = np.full(len(indices), 0.01, np.float32)
    delta = QuantizedDelta.from_values(values, indices, ledger.num_coordinates, TOP_K, GENESIS.fixed_point_exponent)
    assert await node.publish(*make_update(1, seq, delta=encode_delta(delta), run_id=ledger.run_id))
