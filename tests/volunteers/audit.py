"""Verify the folders of stopped volunteers against a recomputation from their records and deltas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np
from blake3 import blake3

from spikemesh.codec import compute_run_id, decode_delta
from spikemesh.crdt import Accumulator, Contribution, Delta, Replica
from spikemesh.node import Ledger
from spikemesh.store import Store
from tests.volunteers.processes import ControlledVolunteer


def audit(members: Sequence[ControlledVolunteer]) -> Replica:
    """Check that all folders agree, lost nothing, and hold the exact sum of the deltas. Return the replica."""
    replicas, blobs = [], {}
    for member in members:
        genesis = member.folder.read_genesis()
        theta0 = np.zeros(genesis.num_coordinates, np.float32)  # The accumulator does not depend on these.
        with Store.open(member.folder.path, create=False) as store:
            replicas.append(Ledger(store, genesis, compute_run_id(genesis), theta0).replica)
            blobs.update({digest: store.blobs.get(digest) for digest in store.blobs.hashes()})
    first = replicas[0]
    counts = [{author.hex()[:8]: count for author, count in r.records.counts.items()} for r in replicas]
    assert len({(r.records.digest, r.accumulator.digest) for r in replicas}) == 1, (
        f"the replicas differ; contributions per author: {counts}"
    )
    for member in members:
        lost = [record_id for record_id in member.acknowledged() if record_id not in first.records]
        assert not lost, f"{member.name}: {len(lost)} of {len(member.acknowledged())} acknowledged records are lost"

    def load_delta(contribution: Contribution) -> Delta:
        blob = blobs[contribution.delta_hash]
        assert blake3(blob).digest() == contribution.delta_hash
        return decode_delta(blob, num_coordinates=first.accumulator.num_coordinates).to_delta()

    terms = ((load_delta(body), body.weight) for body in first.records.visible.values())
    assert Accumulator.zero(first.accumulator.num_coordinates).accumulate(terms).digest == first.accumulator.digest
    seq_counts = Counter((c.author, c.seq) for c in first.records.visible.values())
    assert set(seq_counts.values()) == {1}
    return first
