"""A thousand ledgers converge when given the same records, decisions and manifests in any order and batching."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from spikemesh.swarm.crdt import Accumulator, Decision, Manifest, Record
from spikemesh.swarm.crdt.moderation import BanKey, Retract
from spikemesh.swarm.ledger.ledger import Ledger
from testbed.sealing import apply_action, seal_tail
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import (
    ADMIN_KEY,
    GENESIS,
    RUN_ID,
    THETA0,
    make_delta,
    make_identity,
    make_update,
    peer_id,
)

NUM_NODES = 1000

PAIRS = [make_update(signer, seq) for seq in (1, 2, 3) for signer in range(1, 6)]
PAIRS.append(make_update(2, 3, delta=make_delta(99)))  # A second update with the same sequence number.
RECORDS = [record for record, _ in PAIRS]
DELTAS = {record.body.delta_hash: delta for record, delta in PAIRS}


class Seal(NamedTuple):
    """A manifest, its sum, and the decisions that its signer knew."""

    manifest: Manifest
    total: Accumulator
    decisions: tuple[Decision, ...]


def make_news() -> list[Seal | Decision]:
    """Return the manifest that retracts two updates, a later seal, and the ban of a signer that follows it."""
    ledger = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
    ledger.insert(RECORDS[:5], DELTAS)
    apply_action(ledger, Retract((RECORDS[0].id, RECORDS[1].id)), ADMIN_KEY)
    retraction = Seal(ledger.manifest, ledger.replica.accumulator, ledger.roster.signed)
    ledger.insert(RECORDS[5:10], DELTAS)
    seal_tail(ledger, make_identity(0))
    seal = Seal(ledger.manifest, ledger.replica.accumulator, ledger.roster.signed)
    apply_action(ledger, BanKey(peer_id(4)), ADMIN_KEY)
    return [retraction, seal, ledger.roster.signed[-1]]


def deliver(ledger: Ledger, batch: Sequence[Record | Seal | Decision]) -> None:
    ledger.insert([item for item in batch if isinstance(item, Record)], DELTAS)
    for item in batch:
        if isinstance(item, Decision):
            ledger.add_decisions([item])
        elif isinstance(item, Seal):
            ledger.add_decisions(item.decisions)
            ledger.sums.store_chunks(item.total)
            ledger.adopt(item.manifest)


@pytest.mark.long
def test_a_thousand_orders_give_one_digest() -> None:
    items = [*RECORDS, *make_news()]
    digests = set()
    for seed in range(NUM_NODES):
        rng = random.Random(seed)
        ledger = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
        remaining = rng.sample(items, len(items)) + rng.sample(items, 3)
        while remaining:
            size = rng.randrange(1, 6)
            deliver(ledger, remaining[:size])
            del remaining[:size]
        digests.add((ledger.records.digest, ledger.replica.accumulator.digest))
    assert len(digests) == 1
    assert ledger.records.num_visible == len(RECORDS) - 3
