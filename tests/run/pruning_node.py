"""A node's ledger that inserts, saves and prunes as fast as it can: `python -m tests.run.pruning_node FOLDER`.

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

from spikemesh.codec import TOP_K, QuantizedDelta, compute_run_id, encode_delta, sign_record, write_tensors
from spikemesh.coordinates import CHUNK_COORDINATES, TensorSpec
from spikemesh.crdt import Contribution, Record, Retraction
from spikemesh.node import Ledger
from spikemesh.run.folder import RunFolder
from spikemesh.sim.fixtures import GENESIS, make_identity
from spikemesh.store import Store

SIZE = 3 * CHUNK_COORDINATES + 100
THETA0 = np.linspace(-1, 1, SIZE, dtype=np.float32)
FOUNDER = make_identity(0)


def create_run(path: Path) -> None:
    weights = write_tensors({"theta0": THETA0})
    with Store.open(path) as store:
        fields = {"tensors": (TensorSpec("w", (SIZE,), SIZE, False),), "init_hash": store.blobs.put(weights)}
    RunFolder(path).write_genesis(msgspec.structs.replace(GENESIS, **fields, init_bytes=len(weights)))


@contextlib.contextmanager
def open_ledger(path: Path) -> Iterator[Ledger]:
    genesis = RunFolder(path).read_genesis()
    with Store.open(path) as store:
        yield Ledger.open(store, genesis, compute_run_id(genesis), THETA0)


def contribute(ledger: Ledger) -> Record:
    """Insert a delta whose chunks are sparse, empty, sparse and full."""
    seq = ledger.next_seq(FOUNDER.id)
    rng = np.random.default_rng(seq)
    indices = np.flatnonzero(rng.random(SIZE) < np.repeat([0.01, 0, 0.1, 1], CHUNK_COORDINATES)[:SIZE])
    values = rng.standard_normal(len(indices), np.float32) / 100
    delta = encode_delta(QuantizedDelta.from_values(values, indices, SIZE, TOP_K, GENESIS.fixed_point_exponent))
    fields = {"delta_hash": blake3(delta).digest(), "delta_bytes": len(delta), "num_tokens": 1, "weight": 1000}
    body = Contribution(run_id=ledger.run_id, author=FOUNDER.id, seq=seq, past=(), round=seq, **fields)
    ledger.insert([record := sign_record(body, FOUNDER.private_key)], {body.delta_hash: delta})
    return record


def retract(ledger: Ledger, target: Record) -> None:
    seq = ledger.next_seq(FOUNDER.id)
    body = Retraction(run_id=ledger.run_id, author=FOUNDER.id, seq=seq, past=(), targets=(target.id,))
    ledger.insert([sign_record(body, FOUNDER.private_key)], {})


def describe(digest: bytes, theta: np.ndarray) -> str:
    return f"{digest.hex()}:{blake3(theta.tobytes()).hexdigest()}"


def describe_ledger(ledger: Ledger) -> str:
    return describe(ledger.replica.accumulator.digest, ledger.materialize(ledger.replica))


if __name__ == "__main__":
    with open_ledger(Path(sys.argv[1])) as ledger:
        ledger.retention_bytes = 12_000  # Less than two deltas, so that nearly every save prunes pending ones.
        while True:
            print(describe_ledger(ledger), flush=True)  # noqa: T201
            contribute(ledger)
