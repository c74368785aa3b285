"""Example values for codec tests: fixed ones that match the files in `golden/`, and random deltas."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from spikemesh.codec import TOP_K, Codebook, Hello, PeerInfo, QuantizedDelta, compute_run_id, sign_record
from spikemesh.coordinates import CHUNK_COORDINATES, TensorSpec, find_chunk_bounds
from spikemesh.crdt import (
    Branch,
    ContextEntry,
    Contribution,
    Genesis,
    LogSummary,
    Record,
    Retraction,
    SyncMessage,
)
from spikemesh.kernels.delta.codes import MAX_SCALE, num_groups

KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
AUTHOR = KEY.public_key().public_bytes_raw()

DELTA = QuantizedDelta(
    num_coordinates=40,
    indices=np.array([2, 3, 11, 30, 39]),
    codes=np.array([0, 15, 7, 8, 10], np.uint8),
    scales=np.array([(3 << 3) | 5], np.uint8),
    codebook=TOP_K,
)

GENESIS = Genesis(
    name="example",
    founder=AUTHOR,
    family="classic",
    model={"width": 64, "leak": 0.5, "hard_reset": True, "neuron": "lif"},
    train={"lr": 0.001},
    outer={},
    tensors=(TensorSpec("a.weight", (8, 8), 32, True), TensorSpec("b.bias", (8,), 8, False)),
    init_hash=bytes(32),
    init_bytes=1000,
)
RUN_ID = compute_run_id(GENESIS)


def make_contribution(**changes: object) -> Contribution:
    fields: dict[str, object] = {
        "run_id": RUN_ID,
        "author": AUTHOR,
        "seq": 3,
        "past": tuple(
            sorted((ContextEntry(AUTHOR, 2), ContextEntry(b"\x01" * 32, 7, (9, 12))), key=lambda e: e.author)
        ),
        "round": 2,
        "weight": 1024,
        "delta_hash": b"\x02" * 32,
        "delta_bytes": 350,
        "num_tokens": 20_480,
    }
    return Contribution(**{**fields, **changes})  # type: ignore[arg-type]


def make_retraction(**changes: object) -> Retraction:
    fields: dict[str, object] = {
        "run_id": RUN_ID,
        "author": AUTHOR,
        "seq": 4,
        "past": (ContextEntry(AUTHOR, 3),),
        "targets": (b"\x03" * 32, b"\x04" * 32),
    }
    return Retraction(**{**fields, **changes})  # type: ignore[arg-type]


CONTRIBUTION: Record = sign_record(make_contribution(), KEY)
RETRACTION: Record = sign_record(make_retraction(), KEY)


def random_delta(
    rng: np.random.Generator, num_coordinates: int, density: float, codebook: Codebook = TOP_K
) -> QuantizedDelta:
    """Create a delta with uniformly random positions, codes and scales."""
    indices = np.flatnonzero(rng.random(num_coordinates) < density)
    return random_delta_at(rng, num_coordinates, indices, codebook)


def random_delta_at(
    rng: np.random.Generator, num_coordinates: int, indices: npt.NDArray[np.int64], codebook: Codebook = TOP_K
) -> QuantizedDelta:
    num_sent = np.diff(find_chunk_bounds(indices, num_coordinates))
    return QuantizedDelta(
        num_coordinates,
        indices.astype(np.int64),
        rng.integers(0, 16, len(indices), np.uint8),
        rng.integers(0, MAX_SCALE + 1, num_groups(num_sent).sum(), np.uint8),
        codebook,
    )


CHUNK = CHUNK_COORDINATES

HELLO = Hello(run_id=RUN_ID, address=PeerInfo(id=AUTHOR, addresses=("192.0.2.7:4433", "[2001:db8::7]:4433")))

SYNC = SyncMessage(
    set_digest=b"\x05" * 32,
    accumulator_digest=b"\x06" * 32,
    summaries=(LogSummary(ContextEntry(b"\x01" * 32, 7, (9, 12)), b"\x07" * 32),),
    complete_prefixes=("a", "0f" * 32),
    branches=(Branch("0f", (b"\x08" * 16,) * 16),),
    restart="compare",
    records=(CONTRIBUTION.wire,),
)
