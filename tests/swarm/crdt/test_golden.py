"""Golden digests. Peers compare these, so they must be equal on every machine."""

from __future__ import annotations

import numpy as np
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.codec import sign_record
from spikemesh.swarm.crdt import WEIGHT_ONE, Accumulator, BlobRef, RecordSet, Replica, start_comparison
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from testbed.deltas import Delta
from tests.swarm.codec.examples import BODY, DECISION, GENESIS, KEY, RUN_ID

NUM_COORDINATES = CHUNK_COORDINATES + 1000


def make_term(index: int) -> tuple[Delta, int]:
    """Build a delta and its weight with integer arithmetic only, so that they are platform independent."""
    indices = np.arange(index % 7, NUM_COORDINATES, 97 + index, dtype=np.int64)
    values = (indices * 2_654_435_761 % ((1 << 27) - 1)).astype(np.int32) * np.int32(1 - 2 * (index % 2))
    return Delta(NUM_COORDINATES, indices, values), 1 + index * 1001 % WEIGHT_ONE


def test_golden_accumulator_digest_and_weights() -> None:
    accumulator = Accumulator.zero(NUM_COORDINATES).accumulate(make_term(index) for index in range(12))
    weights = accumulator.materialize(np.linspace(-1, 1, NUM_COORDINATES, dtype=np.float64).astype(np.float32), -26)
    assert accumulator.digest.hex() == "c96c45adb96ff6f816ec248baf5f6d904e23aa91b2daca8201dba96dbf4a76d0"
    assert (
        blake3(weights.astype("<f4").tobytes()).hexdigest()
        == "47cd6b116f7e6f04ebdd8ebc537836cc3d2f90ff376d4a43a0b78221413edd83"
    )


def test_set_digest_and_fingerprint_follow_the_specification() -> None:
    tail = [sign_record(replace(BODY, rollback_id=0, seq=seq), KEY) for seq in range(1, 4)]
    records = RecordSet.initial(GENESIS, RUN_ID).with_decisions([DECISION]).insert(tail)
    message = start_comparison(Replica(records, Accumulator.zero(GENESIS.num_coordinates)))
    ids = b"".join(sorted(record.id for record in tail))
    assert message.roster_digest == blake3(b"".join(sorted([RUN_ID, DECISION.id]))).digest()
    assert message.set_digest == blake3(message.roster_digest + bytes(32) + ids).digest()
    assert message.fingerprints == {"": blake3(ids).digest()[:16]}
    assert records.manifest.body.chunks == (BlobRef(blake3().digest(), 0),)
