"""A tiny training run for simulations and tests. Its nodes publish random weight updates (deltas) and do not train.

Each node is identified by an index, from which its key pair is derived.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from blake3 import blake3

from spikemesh.codec import (
    TOP_K,
    QuantizedDelta,
    compute_run_id,
    encode_delta,
    select_top_k,
    sign_record,
    truncate_context,
)
from spikemesh.coordinates import TensorSpec
from spikemesh.crdt import CausalContext, Contribution, Genesis, Record, Retraction
from spikemesh.node import Identity

NUM_COORDINATES = 300
"""Number of trainable parameters."""
THETA0 = np.linspace(-1, 1, NUM_COORDINATES, dtype=np.float32)
"""The initial weights."""


def make_identity(index: int) -> Identity:
    """Return the deterministic key pair of the node with this index."""
    return Identity(blake3(b"volunteer %d" % index).digest())


@lru_cache(maxsize=65_536)
def peer_id(index: int) -> bytes:
    """Return the public key of the node with this index. The result is cached, because deriving a key is slow."""
    return make_identity(index).id


GENESIS = Genesis(
    name="simulated",
    founder=peer_id(0),
    family="none",
    model={},
    train={},
    outer={},
    tensors=(TensorSpec("w", (NUM_COORDINATES,), NUM_COORDINATES, False),),
    init_hash=bytes(32),
    init_bytes=1,
)
"""The immutable description of the run, which all nodes share."""
RUN_ID = compute_run_id(GENESIS)


def make_delta(seed: int) -> bytes:
    """Return an encoded delta with random values for a quarter of the parameters."""
    values = np.random.default_rng(seed).standard_normal(NUM_COORDINATES).astype(np.float32) * 0.01
    indices = select_top_k(values, 0.25)
    return encode_delta(
        QuantizedDelta.from_values(values[indices], indices, NUM_COORDINATES, TOP_K, GENESIS.fixed_point_exponent)
    )


def make_contribution(
    author: int, seq: int, *, delta: bytes | None = None, weight: int = 1024, seen: CausalContext | None = None
) -> tuple[Record, bytes]:
    """Return a signed record that announces a delta, together with the encoded delta itself.

    Args:
        author: Index of the signing node.
        seq: The record's sequence number among the signing node's records.
        delta: The encoded delta. The default is random, and is seeded by `author` and `seq`.
        weight: The fixed-point factor by which the delta is multiplied in the merge. 4096 represents 1.0.
        seen: The records that the signing node has seen so far.
    """
    data = make_delta(author * 1000 + seq) if delta is None else delta
    body = Contribution(
        run_id=RUN_ID,
        author=peer_id(author),
        seq=seq,
        past=truncate_context(seen, peer_id(author)) if seen is not None else (),
        round=seq,
        weight=weight,
        delta_hash=blake3(data).digest(),
        delta_bytes=len(data),
        num_tokens=1,
    )
    return sign_record(body, make_identity(author).private_key), data


def make_retraction(author: int, seq: int, *targets: Record) -> Record:
    """Return a signed record in which node `author` removes the contributions `targets` from the model."""
    body = Retraction(
        run_id=RUN_ID, author=peer_id(author), seq=seq, past=(), targets=tuple(sorted(record.id for record in targets))
    )
    return sign_record(body, make_identity(author).private_key)
