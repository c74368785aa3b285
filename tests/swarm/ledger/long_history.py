"""Give a ledger a history of many pages, in little time."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.codec import decode_stored_record
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.ledger.ledger import Ledger
from testbed.sealing import seal_tail
from testbed.simulator.fixtures import RUN_ID, make_delta, make_identity, make_update

Pair = tuple[Record, bytes]


@cache
def make_pairs(signer: int, count: int, run_id: bytes = RUN_ID) -> list[Pair]:
    """Return records with distinct deltas. They are not signed, because nobody verifies the records on a page."""
    template, _ = make_update(signer, 1, run_id=run_id)
    pairs = []
    for seq in range(1, count + 1):
        delta = make_delta(1_000_000 * (signer + 1) + seq)
        body = replace(template.body, seq=seq, delta_hash=blake3(delta).digest(), delta_bytes=len(delta))
        wire = bytes(SIGNATURE_BYTES) + encode(body)
        pairs.append((decode_stored_record(wire, run_id=run_id), delta))
    return pairs


def seal_pairs(ledger: Ledger, pairs: Sequence[Pair]) -> None:
    """Add updates to the history, with one manifest of the founder."""
    deltas = {record.body.delta_hash: delta for record, delta in pairs}
    ledger.insert([record for record, _ in pairs], deltas)
    seal_tail(ledger, make_identity(0))
