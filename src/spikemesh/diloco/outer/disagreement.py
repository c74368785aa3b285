"""Detect that a worker pulls the model another way than the other workers, and cancel that part of its updates.

With different data, most of an update undoes what the other workers have just done, and they undo it in turn. The
merged model then depends on who has published last. As in SCAFFOLD (Karimireddy et al. 2020), each worker therefore
tracks its *drift*, which is the lasting difference between its own updates and the mean update:

    drift        = drift + DRIFT_RATE * (sent - mean update)
    local_update = local_update - drift, limited to the range from 0 to local_update

Unlike in SCAFFOLD, the drift can only shrink a change. A worker thus publishes nothing that its own training has not
produced. Decision 060 has the experiments.

Shape letters: A is the number of trainable parameters, and S the number of them that are sampled.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import numpy as np

from spikemesh.diloco.outer.optimizer import Floats, OuterOptimizer
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.swarm.codec import WEIGHT_ONE, PackedDelta, open_delta
from spikemesh.utils.coordinates import CHUNK_COORDINATES, Vector, count_chunks, iter_tiles
from spikemesh.utils.files.scratch import Scratch

MIN_AGREEMENT = 0.3
"""A worker disagrees if the cosine between the sum of its updates and the sum of the others' is below this."""

DRIFT_RATE = 0.3
MAX_SAMPLED_CHUNKS = 16
DRIFT_BYTES = 4
"""The disk space of the drift, per parameter."""


class Arrivals(NamedTuple):
    """The updates that have reached the merged weights since this worker's last round ended, including its own.

    Attributes:
        total_weight: The sum of their weights. A weight is at most 1.
        has_others: Whether one of them is from another worker.
    """

    total_weight: float
    has_others: bool


class Disagreement:
    """One worker's disagreement with the others. To forget it, for example after a retraction, create a new one.

    Before each `OuterOptimizer.compute_update`, call `measure`, and then `cancel_drift` or `forget_drift`. After it,
    call `record_update`.

    Args:
        scratch_folder: Where a large drift is kept (see `Scratch`).
    """

    def __init__(self, outer: OuterOptimizer, *, fixed_point_exponent: int, scratch_folder: Path | None) -> None:
        self._outer = outer
        self._exponent = fixed_point_exponent
        self._scratch_folder = scratch_folder
        self._meter = _AgreementMeter(outer.merged)
        self._drift: _DiskVector | None = None
        self._last_merged: Vector | None = None  # This holds on to an old accumulator, so only a drift keeps it.

    @property
    def agreement(self) -> float | None:
        """The cosine between this worker's updates and the others', or None if they have not trained together."""
        return self._meter.cosine

    def measure(self, arrivals: Arrivals) -> bool | None:
        """At the end of a round, return whether this worker disagrees, or None if it has never trained with others."""
        self._meter.end_round(self._outer.live, self._outer.merged, has_others=arrivals.has_others)
        return None if self.agreement is None else self.agreement < MIN_AGREEMENT

    def cancel_drift(self, arrivals: Arrivals) -> None:
        """Shrink the local update. All workers must do so, or those that do not would take over the model."""
        if self._drift is None or self._last_merged is None:
            self._drift = _DiskVector(self._outer.num_coordinates, self._scratch_folder)
        else:
            self._subtract_drift(self._drift, self._last_merged, arrivals)
        self._last_merged = self._outer.merged

    def _subtract_drift(self, drift: _DiskVector, last_merged: Vector, arrivals: Arrivals) -> None:
        outer = self._outer
        for span in iter_tiles(outer.num_coordinates):
            merged = outer.merged[span]
            local_update = outer.live[span] - merged
            mean_update = (merged - last_merged[span]) / np.float32(arrivals.total_weight or 1.0)
            # Otherwise one huge update, which may be poison, would decide for a long time what this worker publishes.
            _limit_norm_(mean_update, float(np.linalg.norm(local_update)))
            values = drift.add(span, -DRIFT_RATE * mean_update)
            canceled = np.clip(values, np.minimum(local_update, 0), np.maximum(local_update, 0))
            outer.live[span] = merged + (local_update - canceled)

    def forget_drift(self) -> None:
        self._drift = None
        self._last_merged = None

    def record_update(self, result: RoundResult) -> None:
        """Note what this worker has sent."""
        outer = self._outer
        delta = open_delta(result.delta, num_coordinates=outer.num_coordinates, max_buffer_bytes=len(result.delta))
        sample = np.concatenate([self._decode(delta, span) for span in self._meter.spans])
        self._meter.record_own_update(sample * np.float32(result.weight / WEIGHT_ONE))
        if self._drift is not None:
            for span in iter_tiles(outer.num_coordinates):
                self._drift.add(span, DRIFT_RATE * self._decode(delta, span))

    def _decode(self, delta: PackedDelta, span: slice) -> Floats:
        sent = delta.get_tile(span).unpack()
        values = np.zeros(span.stop - span.start, np.float32)
        values[sent.indices] = sent.dequantize(self._exponent)
        return values


class _AgreementMeter:
    """Sums this worker's changes and the others' on a sample of the parameters, over the rounds in which both train.

    The noise of single rounds averages out in these sums, whereas a difference in the data does not.
    """

    def __init__(self, merged: Vector) -> None:
        size = merged.shape[0]
        chunks = np.linspace(0, count_chunks(size) - 1, min(count_chunks(size), MAX_SAMPLED_CHUNKS)).round()
        starts = [int(chunk) * CHUNK_COORDINATES for chunk in chunks]
        self.spans = [slice(start, min(start + CHUNK_COORDINATES, size)) for start in starts]
        self.cosine: float | None = None
        self._expected = self._sample(merged)  # [S]: What the merged weights would be if nobody else had trained.
        self._own_sum = np.zeros_like(self._expected)
        self._others_sum = np.zeros_like(self._expected)

    def end_round(self, live: Vector, merged: Vector, *, has_others: bool) -> None:
        sample = self._sample(merged)
        if has_others:
            self._own_sum += self._sample(live) - sample
            self._others_sum += sample - self._expected
            norms = np.linalg.norm(self._own_sum) * np.linalg.norm(self._others_sum)
            self.cosine = float(self._own_sum @ self._others_sum / norms) if 0 < norms < np.inf else None
        self._expected = sample

    def record_own_update(self, weighted_sample: Floats) -> None:
        self._expected += weighted_sample

    def _sample(self, vector: Vector) -> Floats:
        return np.concatenate([vector[span] for span in self.spans])


class _DiskVector:
    """A float32 vector that starts at zero, and is on disk if it is large."""

    def __init__(self, size: int, folder: Path | None) -> None:
        self._scratch = Scratch(DRIFT_BYTES * size, folder)
        for span in iter_tiles(size):
            self._scratch.write(DRIFT_BYTES * span.start, bytes(DRIFT_BYTES * (span.stop - span.start)))

    def add(self, span: slice, values: Floats) -> Floats:
        """Add `values` to the coordinates `span`, and return the sum."""
        offset = DRIFT_BYTES * span.start
        total = np.frombuffer(self._scratch.read(offset, values.nbytes), np.float32) + values
        self._scratch.write(offset, total.data)
        return total


def _limit_norm_(values: Floats, max_norm: float) -> None:
    norm = float(np.linalg.norm(values))
    if norm > max_norm:
        values *= np.float32(max_norm / norm)
