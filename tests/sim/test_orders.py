"""A thousand ledgers converge when given the same records in different orders, batch sizes and repetitions."""

from __future__ import annotations

import random

from blake3 import blake3

from spikemesh.crdt import Record
from spikemesh.node import Ledger
from spikemesh.sim.disk import MemoryStore
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_delta, make_retraction

NUM_NODES = 1000


def make_records() -> tuple[list[Record], dict[bytes, bytes]]:
    """Return contributions, retractions and one equivocation, together with the deltas by hash."""
    pairs = [make_contribution(author, seq) for author in range(1, 6) for seq in (1, 2, 3)]
    pairs.append(make_contribution(2, 3, delta=make_delta(99)))
    records = [record for record, _ in pairs]
    records += [make_retraction(1, 4, records[0], records[1]), make_retraction(0, 1, records[4])]
    return records, {blake3(delta).digest(): delta for _, delta in pairs}


def test_a_thousand_orders_give_one_digest() -> None:
    records, deltas = make_records()
    digests = set()
    for seed in range(NUM_NODES):
        rng, ledger = random.Random(seed), Ledger.open(MemoryStore(), GENESIS, RUN_ID, THETA0)
        remaining = rng.sample(records, len(records)) + rng.sample(records, 3)
        while remaining:
            size = rng.randrange(1, 6)
            batch, remaining = remaining[:size], remaining[size:]
            ledger.insert(batch, deltas)
        digests.add((ledger.replica.records.digest, ledger.replica.accumulator.digest))
    assert len(digests) == 1
    assert len(ledger.replica.records.visible) == 11
