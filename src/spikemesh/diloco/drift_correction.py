"""Keep a worker whose data differs from overwriting what the other workers have trained. Only `attach` uses this.

A worker *disagrees* if the sum of its updates points another way than the sum of the others', and says so in its
updates. While nobody disagrees, nothing is corrected. Otherwise every worker subtracts its *drift* from its updates,
which is the lasting difference between its own updates and the mean update. `outer.disagreement` has the equations.

The `Learner` calls `correct_local_update` before it compresses a round, and `record_update` afterward.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.diloco.outer.disagreement import AgreementMeter, Drift
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.codec import WEIGHT_ONE
from spikemesh.swarm.crdt import RecordSet, Term, iter_terms
from spikemesh.swarm.node import Node

MAX_LONE_ROUNDS = 20
"""A worker forgets its drift after this many rounds in a row without an update from anybody else.

The drift of a lone worker no longer changes. That protects the others' work while they are briefly away, but it would
keep this worker from learning its own data forever.
"""


class DriftCorrection:
    """Compares one worker's updates with the others', and limits them while the two point in different directions.

    Args:
        scratch_folder: Where the drift is kept in a temporary file, if it is large.
    """

    def __init__(self, node: Node, outer: OuterOptimizer, scratch_folder: Path) -> None:
        self._node = node
        self._scratch_folder = scratch_folder
        self._outer = outer
        self.reset()

    def reset(self) -> None:
        """Forget all that was learned from other workers' updates."""
        records = self._node.ledger.records
        self._records = records  # Those at the end of the last round.
        latest = records.get_latest(self._node.id)
        self._disagrees = latest is not None and latest.disagrees
        self._num_lone_rounds = 0
        self._meter = AgreementMeter(self._outer)
        self._drift: Drift | None = None  # It takes disk space, and so exists only while it is being canceled.

    def correct_local_update(self, records: RecordSet) -> None:
        """Before `OuterOptimizer.compute_update`, cancel the drift if any worker disagrees with the others.

        Args:
            records: The records that make up the merged weights.
        """
        arrivals = self._find_arrivals(records)
        if arrivals is None:
            self.reset()
            arrivals = []
        self._records = records

        have_others_trained = any(update.signer != self._node.id for update, _ in arrivals)
        self._num_lone_rounds = 0 if have_others_trained else self._num_lone_rounds + 1
        disagrees = self._meter.measure(have_others_trained=have_others_trained)
        if disagrees is not None:
            self._disagrees = disagrees
        does_anyone_disagree = self._disagrees or self._do_others_disagree(records)

        if not does_anyone_disagree or self._num_lone_rounds > MAX_LONE_ROUNDS:
            self._drift = None
        elif self._drift is None:
            self._drift = Drift(self._outer, self._scratch_folder)
        else:
            self._drift.cancel(total_weight=sum(weight for _, weight in arrivals) / WEIGHT_ONE)

    def record_update(self, result: RoundResult) -> RoundResult:
        """Note what this worker sends. Return the update with a flag that tells the others whether it disagrees."""
        self._meter.record_update(result)
        if self._drift is not None:
            self._drift.record_update(result)
        return replace(result, disagrees=self._disagrees)

    def _do_others_disagree(self, records: RecordSet) -> bool:
        """Return whether the latest update of another member disagrees, even if that member has left."""
        keys = (key for key in records.counts if key != self._node.id and records.is_member(key))
        return any(update is not None and update.disagrees for update in map(records.get_latest, keys))

    def _find_arrivals(self, records: RecordSet) -> list[Term] | None:
        """Return the updates that have arrived since the last round, with their weights.

        Return None if an earlier update has lost weight. It was either removed, and may be poison, or averaged after a
        partition, which would look as if the others had trained against it.
        """
        try:
            terms = list(iter_terms(self._records, records))
        except (BlobMissing, StoreCorrupt):  # After a race between sealers, the old history may be gone.
            return None
        return None if any(weight < 0 for _, weight in terms) else terms
