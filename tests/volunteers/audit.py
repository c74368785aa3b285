"""What volunteers that have left hold, computed again from their records and deltas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np
from blake3 import blake3

from spikemesh.codec import decode_delta, run_id
from spikemesh.crdt import Contribution, Delta, Replica
from spikemesh.node import Ledger
from spikemesh.store import Store
from tests.volunteers.crew import Crewman


def audit(members: Sequence[Crewman]) -> Replica:
    """Open every folder again, and compute the sum from its records and everybody's deltas, each once."""
    replicas, blobs = [], {}
    for member in members:
        genesis = member.folder.genesis()
        start = np.zeros(genesis.num_coordinates, np.float32)  # a sum is what was added to it
        with Store.open(member.folder.path, create=False) as store:
            replicas.append(Ledger.open(store, genesis, run_id(genesis), start).replica)
            blobs.update({digest: store.blobs.get(digest) for digest in store.blobs.hashes()})
    first = replicas[0]
    counts = [{author.hex()[:8]: count for author, count in r.records.num_visible.items()} for r in replicas]
    assert len({(r.records.digest, r.sum.digest) for r in replicas}) == 1, f"they differ; by author they count {counts}"
    for member in members:
        lost = set(member.acknowledged()) - set(first.records.visible)
        assert not lost, f"{member.name}: {len(lost)} of {len(member.acknowledged())} acknowledged ones are lost"

    def delta(contribution: Contribution) -> Delta:
        blob = blobs[contribution.delta_hash]
        assert blake3(blob).digest() == contribution.delta_hash
        return decode_delta(blob, num_coordinates=first.sum.num_coordinates).to_delta()

    again = Replica.empty(first.sum.num_coordinates, first.records.retractors).insert(first.records, delta)
    assert again.sum.digest == first.sum.digest
    numbers = Counter((c.author, c.seq) for c in first.records.visible.values())
    assert set(numbers.values()) == {1}
    return first
