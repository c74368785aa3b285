"""A thousand ledgers converge when given the same records and manifests in different orders and batches."""

from __future__ import annotations

import random

from spikemesh.swarm.crdt import Accumulator, Manifest, Record
from spikemesh.swarm.crdt.moderation import BanKey, Retract
from spikemesh.swarm.node import Ledger
from tests.support.sim import Swarm, run_in_virtual_time
from tests.support.sim.disk import MemoryStore
from tests.support.sim.fixtures import GENESIS, RUN_ID, THETA0, make_delta, make_update, peer_id

NUM_NODES = 1000

PAIRS = [make_update(signer, seq) for seq in (1, 2, 3) for signer in range(1, 6)]
PAIRS.append(make_update(2, 3, delta=make_delta(99)))  # A second update with the same sequence number.
RECORDS = [record for record, _ in PAIRS]
DELTAS = {record.body.delta_hash: delta for record, delta in PAIRS}


async def sign_manifests() -> list[tuple[Manifest, Accumulator]]:
    """Return a manifest that retracts two updates and a later one that bans a signer, each with its sum."""
    decisions, results = (Retract((RECORDS[0].id, RECORDS[1].id)), BanKey(peer_id(4))), []
    async with Swarm() as swarm:
        node = await swarm.start(0)
        assert node.admin is not None
        for decision, records in zip(decisions, (RECORDS[:5], RECORDS[5:10]), strict=True):
            await node.admission.insert(records, DELTAS)
            results.append(((await node.admin.apply(decision)).after, node.ledger.replica.accumulator))
    return results


def test_a_thousand_orders_give_one_digest() -> None:
    items: list[Record | tuple[Manifest, Accumulator]] = [*RECORDS, *run_in_virtual_time(sign_manifests())]
    digests = set()
    for seed in range(NUM_NODES):
        rng, ledger = random.Random(seed), Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
        remaining = rng.sample(items, len(items)) + rng.sample(items, 3)
        while remaining:
            size = rng.randrange(1, 6)
            batch, remaining = remaining[:size], remaining[size:]
            ledger.insert([item for item in batch if isinstance(item, Record)], DELTAS)
            for manifest, sealed in (item for item in batch if not isinstance(item, Record)):
                ledger.sums.store_chunks(sealed)
                ledger.adopt(manifest)
        digests.add((ledger.records.digest, ledger.replica.accumulator.digest))
    assert len(digests) == 1
    assert ledger.records.num_visible == len(RECORDS) - 3
