"""Verify the folders of stopped volunteers against a recomputation from their records and deltas."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from blake3 import blake3

from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import compute_run_id
from spikemesh.swarm.crdt import Accumulator, Replica, Update
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from testbed.deltas import Delta, decode_delta, to_fixed_point
from testbed.sealing import get_visible
from testbed.volunteers.processes import ControlledVolunteer


def read_replica(folder: RunFolder) -> Replica:
    """Load the replica of a stopped node as a restart does, and check that no record had to be dropped."""
    genesis = folder.read_genesis()
    theta0 = np.zeros(genesis.num_coordinates, np.float32)  # The accumulator does not depend on these.
    with Store.open(folder.path, create=False) as store:
        ledger = Ledger(store, genesis, compute_run_id(genesis), theta0)
    assert not ledger.check_blobs()
    return ledger.replica


def audit(members: Sequence[ControlledVolunteer]) -> Replica:
    """Check that all folders agree, lost nothing, and hold the exact sum of the deltas. Return the replica."""
    replicas = [read_replica(member.folder) for member in members]
    blobs = {}
    for member in members:
        with Store.open(member.folder.path, create=False) as store:
            blobs.update({digest: store.blobs.get(digest) for digest in store.blobs.hashes()})
    first = replicas[0]
    counts = [{signer.hex()[:8]: count for signer, count in r.records.counts.items()} for r in replicas]
    # The manifests may differ, because a sealer may have sealed the tail just before it stopped.
    assert len({(frozenset(get_visible(r.records)), r.accumulator.digest) for r in replicas}) == 1, (
        f"the replicas differ; updates per signer: {counts}"
    )
    for member in members:
        lost = [record_id for record_id in member.acknowledged() if record_id not in first.records]
        assert not lost, f"{member.name}: {len(lost)} of {len(member.acknowledged())} acknowledged records are lost"

    def load_delta(update: Update) -> Delta:
        blob = blobs[update.delta_hash]
        assert blake3(blob).digest() == update.delta_hash
        return to_fixed_point(decode_delta(blob, num_coordinates=first.accumulator.num_coordinates))

    terms = ((load_delta(record.body), record.weight) for record in first.records.iter_visible() if record.weight)
    assert Accumulator.zero(first.accumulator.num_coordinates).accumulate(terms).digest == first.accumulator.digest
    keys = {Identity.load_or_create(member.folder.path).id for member in members}
    numbers = [(body.signer, body.seq) for body in get_visible(first.records).values() if body.signer in keys]
    assert len(set(numbers)) == len(numbers), "a sequence number was reused"
    return first
