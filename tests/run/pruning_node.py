"""A node's ledger that inserts, seals and prunes as fast as it can: `python -m tests.run.pruning_node FOLDER`.

It prints the digest and the hash of the weights of every state that it reaches.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
from blake3 import blake3

from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, compute_run_id, encode_delta, write_tensors
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.crdt.moderation import Action
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import CHUNK_COORDINATES, TensorSpec
from testbed.sealing import apply_action, seal_tail
from testbed.simulator.fixtures import ADMIN_KEY, GENESIS, make_identity, make_update

SIZE = 3 * CHUNK_COORDINATES + 100
THETA0 = np.linspace(-1, 1, SIZE, dtype=np.float32)


def create_run(path: Path) -> None:
    weights = write_tensors({"theta0": THETA0})
    with Store.open(path) as store:
        fields = {"tensors": (TensorSpec("w", (SIZE,), SIZE, False),), "init_hash": store.blobs.put(weights)}
    RunFolder(path).write_genesis(msgspec.structs.replace(GENESIS, **fields, init_bytes=len(weights)))


@contextlib.contextmanager
def open_ledger(path: Path) -> Iterator[Ledger]:
    genesis = RunFolder(path).read_genesis()
    with Store.open(path) as store:
        yield Ledger(store, genesis, compute_run_id(genesis), THETA0)


def contribute(ledger: Ledger) -> Record:
    """Insert a delta whose chunks are sparse, empty, sparse and full."""
    seq = len(ledger.records) + 1
    rng = np.random.default_rng(seq)
    indices = np.flatnonzero(rng.random(SIZE) < np.repeat([0.01, 0, 0.1, 1], CHUNK_COORDINATES)[:SIZE])
    values = rng.standard_normal(len(indices), np.float32) / 100
    delta = encode_delta(QuantizedDelta.from_values(values, indices, SIZE, TOP_K, GENESIS.fixed_point_exponent))
    record, _ = make_update(0, seq, delta=delta, run_id=ledger.run_id, weight=1000)
    assert ledger.insert([record], {record.body.delta_hash: delta})
    return record


def sign(ledger: Ledger, action: Action) -> None:
    apply_action(ledger, action, ADMIN_KEY)


def seal(ledger: Ledger) -> None:
    seal_tail(ledger, make_identity(0))


def describe(digest: bytes, theta: np.ndarray) -> str:
    return f"{digest.hex()}:{blake3(theta.tobytes()).hexdigest()}"


def describe_ledger(ledger: Ledger) -> str:
    return describe(ledger.replica.accumulator.digest, ledger.materialize(ledger.replica.accumulator)[:])


if __name__ == "__main__":
    with open_ledger(Path(sys.argv[1])) as ledger:
        ledger.budget_bytes = 0  # Every manifest deletes the deltas that it seals.
        while True:
            print(describe_ledger(ledger), flush=True)  # noqa: T201
            if len(ledger.records.tail) == 2:
                seal(ledger)
            contribute(ledger)
