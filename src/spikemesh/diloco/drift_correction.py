"""Keep a worker whose data differs from overwriting what the other workers have trained. Only `attach` uses this.

A worker *disagrees* if the sum of its updates points another way than the sum of the others', and says so in its
updates. While nobody disagrees, nothing is corrected. Otherwise one of two rules applies:

- While others train, every worker shrinks its updates by its *drift*, the lasting difference between its own updates
  and the mean update. `outer.disagreement` has the equations.
- Once the others have left, nobody would undo the remaining worker's drift. That worker then trains a *solo round*,
  which lasts until another worker returns, the loop ends, or the round is half as long as the whole run before it. As
  in federated averaging, the update's weight follows the round's share of the run's steps. A worker that stays alone
  thus keeps learning, but takes over slowly.

The `Learner` calls `correct_local_update` before it compresses a round, and `record_update` afterward.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.diloco.outer.disagreement import AgreementMeter, Drift
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec import WEIGHT_ONE
from spikemesh.swarm.crdt import RecordSet, Update
from spikemesh.swarm.node import Node

SOLO_GAIN = 1.25
"""The weight of a solo round over its share of the run's steps. A worker that ends last has been outvoted so far."""

MAX_SOLO_WEIGHT = SOLO_GAIN / 3
"""A solo round ends when it reaches this weight, at a third of the run's steps."""


class DriftCorrection:
    """Compares one worker's updates with the others', and limits them while the two point in different directions.

    Args:
        scratch_folder: Where the drift is kept in a temporary file, if it is large.
    """

    def __init__(self, node: Node, outer: OuterOptimizer, scratch_folder: Path) -> None:
        self._node = node
        self._scratch_folder = scratch_folder
        self._outer = outer
        self._has_warned = False
        self._had_peers = False  # Whether a peer was training when the last round ended.
        self.reset()

    def reset(self) -> None:
        """Forget all that was learned from other workers' updates."""
        records = self._node.ledger.records
        self._records = records  # Those at the end of the last round.
        latest = records.get_latest(self._node.id)
        self._disagrees = latest is not None and latest.disagrees
        self._does_anyone_disagree = self._disagrees or self._do_others_disagree(records)
        self._meter = AgreementMeter(self._outer)
        self._drift: Drift | None = None  # It takes disk space, and so exists only while it is being canceled.

    # --- In the loop's thread

    def find_solo_weight(self, *, round_steps: int, own_steps: int, usual_steps: int) -> float | None:
        """Return the weight that the current round would get as a solo round, or None if it is not one.

        Args:
            round_steps: The steps of this round so far.
            own_steps: All steps of this worker, including those.
            usual_steps: The usual length of a round, from which the other workers' steps are estimated.
        """
        if not self._is_solo():
            return None
        if round_steps >= usual_steps and not self._has_warned:
            self._has_warned = True
            text = (
                "nobody else is training, and the workers' updates have pointed in different directions. So as not to "
                "overwrite the others' work, this worker will publish less often and with a lower weight"
            )
            self._node.events.emit(Notice.warning(Code.SOLO_ROUND_STARTED, text))
        run_steps = own_steps + usual_steps * self._count_others(self._records)
        return SOLO_GAIN * round_steps / run_steps

    @staticmethod
    def may_end_round(solo_weight: float | None) -> bool:
        """Return whether a round that has the usual number of steps ends now. A solo round is longer."""
        return solo_weight is None or solo_weight >= MAX_SOLO_WEIGHT

    def _is_solo(self) -> bool:
        node = self._node
        if not self._does_anyone_disagree or node.role == "guest" or not self._count_others(self._records):
            return False
        if self._has_training_peers():
            return False
        if self._had_peers:
            return True
        # A worker that uses a bucket is not a peer, and shows itself only through its updates.
        return self._count_others(node.ledger.records) <= self._count_others(self._records)

    def _has_training_peers(self) -> bool:
        return any(peer.is_training for peer in self._node.find_members())

    def _count_others(self, records: RecordSet) -> int:
        """Return the number of updates in the model that other workers have trained."""
        return records.num_visible - records.counts.get(self._node.id, 0)

    # --- In the thread that publishes a round

    def correct_local_update(self, records: RecordSet, *, is_solo: bool) -> None:
        """Before `OuterOptimizer.compute_update`, cancel the drift if any worker disagrees with the others.

        Args:
            records: The records that make up the merged weights.
            is_solo: Whether this is a solo round, whose weight limits it instead.
        """
        arrivals = self._find_arrivals(records)
        if arrivals is None:
            self.reset()
            arrivals = []
        self._records = records

        have_others_trained = any(update.worker != self._node.id for update in arrivals)
        disagrees = self._meter.measure(have_others_trained=have_others_trained)
        if disagrees is not None:
            self._disagrees = disagrees
        self._does_anyone_disagree = self._disagrees or self._do_others_disagree(records)

        if is_solo or not self._does_anyone_disagree:
            self._drift = None
        elif self._drift is None:
            self._drift = Drift(self._outer, self._scratch_folder)
        else:
            self._drift.cancel(total_weight=sum(update.weight for update in arrivals) / WEIGHT_ONE)

    def record_update(self, result: RoundResult) -> RoundResult:
        """Note what this worker sends. Return the update with a flag that tells the others whether it disagrees."""
        self._had_peers = self._has_training_peers()
        self._meter.record_update(result)
        if self._drift is not None:
            self._drift.record_update(result)
        return replace(result, disagrees=self._disagrees)

    def _do_others_disagree(self, records: RecordSet) -> bool:
        """Return whether the latest update of another member disagrees, even if that member has left."""
        keys = (key for key in records.counts if key != self._node.id and records.is_member(key))
        return any(update is not None and update.disagrees for update in map(records.get_latest, keys))

    def _find_arrivals(self, records: RecordSet) -> list[Update] | None:
        """Return what has arrived since the last round, or None if an update was removed, which may be poison."""
        try:
            if any(self._records.iter_gained(records)):  # Updates that counted then, and no longer do.
                return None
            return [record.body for record in records.iter_gained(self._records)]
        except (BlobMissing, StoreCorrupt):  # After a race between sealers, the old history may be gone.
            return None
