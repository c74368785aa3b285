"""A tiny training run for simulations and tests. Its nodes publish random weight updates (deltas) and do not train.

Each node is identified by an index, from which its key pair is derived.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.swarm.codec import TOP_K, QuantizedDelta, compute_run_id, encode_delta, sign_proof, sign_record
from spikemesh.swarm.crdt import DEFAULT_INVITE, AggregateEntry, Genesis, Proof, Record, Update
from spikemesh.swarm.identity import Identity
from spikemesh.utils.coordinates import TensorSpec
from testbed.deltas import select_top_k

NUM_COORDINATES = 300
"""Number of trainable parameters."""
THETA0 = np.linspace(-1, 1, NUM_COORDINATES, dtype=np.float32)
"""The initial weights."""
STEP_TOKENS = 2
"""The number of tokens in a simulated training step."""


@lru_cache(maxsize=65_536)  # Deriving a public key is slow.
def make_identity(index: int) -> Identity:
    """Return the deterministic key pair of the node with this index."""
    return Identity(blake3(b"volunteer %d" % index).digest())


def peer_id(index: int) -> bytes:
    """Return the public key of the node with this index."""
    return make_identity(index).id


ADMIN_KEY = Identity(blake3(b"admin").digest())
INVITE = ADMIN_KEY.derive_invite(DEFAULT_INVITE)
"""The invite that nodes hold by default. Node 0 is the founder, and holds `ADMIN_KEY` as well."""

GENESIS = Genesis(
    name="simulated",
    admin=ADMIN_KEY.id,
    founder=peer_id(0),
    default_invite=INVITE.id,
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
    return encode_changes(values)


def encode_changes(values: npt.NDArray[np.float32]) -> bytes:
    """Return the largest quarter of `values` as the encoded delta of a member."""
    indices = select_top_k(values, 0.25)
    delta = QuantizedDelta.from_values(values[indices], indices, len(values), TOP_K, GENESIS.fixed_point_exponent)
    return encode_delta(delta)


@lru_cache(maxsize=65_536)
def make_proof(index: int, invite: Identity = INVITE, run_id: bytes = RUN_ID) -> Proof:
    """Return the proof that the node with this index holds `invite`."""
    return sign_proof(run_id, peer_id(index), invite.private_key)


def make_update(
    signer: int,
    seq: int,
    *,
    delta: bytes | None = None,
    invite: Identity | None = INVITE,
    run_id: bytes = RUN_ID,
    **fields: Any,
) -> tuple[Record, bytes]:
    """Return a signed record that announces a delta, together with the encoded delta itself.

    Args:
        signer: Index of the signing node.
        seq: The record's sequence number among the signing node's records.
        delta: The encoded delta. The default is random, and is seeded by `signer` and `seq`.
        invite: The invite whose proof the record includes, if any.
        run_id: The id of the record's run.
        **fields: Other fields of `Update`, such as `rollback_id`.
    """
    data = make_delta(signer * 1000 + seq) if delta is None else delta
    defaults: dict[str, Any] = {"round": seq, "weight": 1024, "num_tokens": 1, "delta_bytes": len(data)}
    body = Update(
        run_id=run_id,
        signer=peer_id(signer),
        proof=None if invite is None else make_proof(signer, invite, run_id),
        seq=seq,
        delta_hash=blake3(data).digest(),
        **defaults | fields,
    )
    return sign_record(body, make_identity(signer).private_key), data


def make_entry(key: bytes, seq: int = 1, num_updates: int = 1, **fields: Any) -> AggregateEntry:
    """Return a guest's entry in an aggregate, with one token per update. `fields` sets its other fields."""
    defaults: dict[str, Any] = {"round": seq, "num_tokens": num_updates}
    return AggregateEntry(key=key, seq=seq, num_updates=num_updates, **defaults | fields)


def describe_aggregate(guests: Iterable[bytes | AggregateEntry], seq: int = 1) -> dict[str, Any]:
    """Return the fields that make an `Update` an aggregate. A key in `guests` stands for `make_entry(key, seq)`."""
    entries = [guest if isinstance(guest, AggregateEntry) else make_entry(guest, seq) for guest in guests]
    entries.sort(key=lambda entry: entry.key)
    return {"aggregate": tuple(entries), "num_tokens": sum(entry.num_counted_tokens for entry in entries)}


def make_aggregate_update(
    aggregator: int, seq: int, guests: Iterable[bytes | AggregateEntry], **fields: Any
) -> tuple[Record, bytes]:
    """Return a signed aggregate and its delta. It counts only in a public run, so pass that run's `run_id`."""
    defaults = {
        "delta": make_delta(aggregator * 1000 + seq + 500_000_000),
        "invite": None,
        **describe_aggregate(guests, seq),
    }
    return make_update(aggregator, seq, **defaults | fields)
