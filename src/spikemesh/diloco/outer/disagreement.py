"""Detect that a worker pulls the model another way than the other workers, and cancel that part of its updates.

With different data, most of an update undoes what the other workers have just done, and they undo it in turn. The
merged model then depends on who has published last. As in SCAFFOLD (Karimireddy et al. 2020), each worker therefore
tracks its *drift*, which is the lasting difference between its own updates and the mean update:

    drift        = drift + DRIFT_RATE * (sent - mean update)
    local_update = local_update - drift, limited to the range from 0 to 2 * local_update

Unlike in SCAFFOLD, the drift can only rescale a change. A worker thus moves no parameter in a direction in which its
own training has not moved it. The limit is symmetric, because one that only shrinks changes slows learning down.
One worker's evidence turns the correction on for all, because a worker without it would take over the model.

`local_update` is `outer.live - outer.merged`: the weights in training minus the merged weights. `DriftCorrection` uses
`AgreementMeter` in every round, and keeps a `Drift` only while some worker disagrees.

Shape letters: A is the number of trainable parameters, and S the number of them that are sampled.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from spikemesh.diloco.outer.file_vector import FileVector
from spikemesh.diloco.outer.optimizer import Floats, OuterOptimizer
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.swarm.codec import WEIGHT_ONE, open_delta
from spikemesh.utils.coordinates import CHUNK_COORDINATES, Vector, count_chunks, iter_tiles

MIN_AGREEMENT = 0.3
"""A worker disagrees if the cosine between the sum of its updates and the sum of the others' is below this."""

DRIFT_RATE = 0.3
"""The step size with which the drift follows each round's difference."""
MAX_SAMPLED_CHUNKS = 16
"""The agreement is measured on this many evenly spaced chunks, each of 65,536 consecutive parameters."""


class AgreementMeter:
    """Sums this worker's changes and the others' on a sample of the parameters, over the rounds in which both train.

    The noise of single rounds averages out in these sums, whereas a difference in the data does not. Call `measure`
    before each `OuterOptimizer.compute_update`, and `record_update` after it.
    """

    def __init__(self, outer: OuterOptimizer) -> None:
        self._outer = outer
        size = outer.num_coordinates
        chunks = np.linspace(0, count_chunks(size) - 1, min(count_chunks(size), MAX_SAMPLED_CHUNKS)).round()
        starts = [int(chunk) * CHUNK_COORDINATES for chunk in chunks]
        self._spans = [slice(start, min(start + CHUNK_COORDINATES, size)) for start in starts]
        self._cosine: float | None = None
        self._expected = self._sample(outer.merged)  # [S]: What the merged weights would be if nobody else had trained.
        self._own_sum = np.zeros_like(self._expected)
        self._others_sum = np.zeros_like(self._expected)

    def measure(self, *, have_others_trained: bool) -> bool | None:
        """At the end of a round, return whether this worker disagrees, or None if it has never trained with others.

        Args:
            have_others_trained: Whether another worker's update has reached the merged weights during this round.
        """
        merged = self._sample(self._outer.merged)
        if have_others_trained:
            self._own_sum += self._sample(self._outer.live) - merged
            self._others_sum += merged - self._expected
            norms = np.linalg.norm(self._own_sum) * np.linalg.norm(self._others_sum)
            self._cosine = float(self._own_sum @ self._others_sum / norms) if 0 < norms < np.inf else None
        self._expected = merged
        return None if self._cosine is None else self._cosine < MIN_AGREEMENT

    def record_update(self, result: RoundResult) -> None:
        """Note what this worker has sent, so that it is not taken for the others' work when it is merged."""
        sent = np.concatenate([*_iter_sent_values(self._outer, result, self._spans)])
        self._expected += sent * np.float32(result.weight / WEIGHT_ONE)

    def _sample(self, vector: Vector) -> Floats:
        return np.concatenate([vector[span] for span in self._spans])


class Drift:
    """One worker's drift [A]. It is zero at the end of the round in which it is created.

    Call `record_update` after each `OuterOptimizer.compute_update`. In the later rounds, call `cancel` before it.

    Args:
        scratch_folder: Where the drift and the last merged weights are kept in temporary files, if they are large.
    """

    def __init__(self, outer: OuterOptimizer, scratch_folder: Path | None) -> None:
        self._outer = outer
        self._values = FileVector(outer.num_coordinates, scratch_folder)
        self._last_merged = FileVector(outer.num_coordinates, scratch_folder)
        self._last_merged.copy_(outer.merged)

    def cancel(self, total_weight: float) -> None:
        """Subtract the drift from the local update. A worker that did not would take over the model.

        Args:
            total_weight: The sum of the weights, each at most 1, of the updates that have reached the merged weights
                since the last round ended. That includes this worker's own update.
        """
        outer = self._outer
        for span in iter_tiles(outer.num_coordinates):
            merged = outer.merged[span]
            local_update = outer.live[span] - merged
            mean_update = (merged - self._last_merged.values[span]) / np.float32(total_weight or 1.0)
            # Limit its norm. Otherwise one huge, possibly malicious update would dominate the drift for a long time.
            max_norm = float(np.linalg.norm(local_update))
            norm = float(np.linalg.norm(mean_update))
            if norm > max_norm:
                mean_update *= np.float32(max_norm / norm)

            drift = self._add(span, -DRIFT_RATE * mean_update)
            limit = np.abs(local_update)
            canceled = np.clip(drift, -limit, limit)
            outer.live[span] = merged + (local_update - canceled)
            self._last_merged[span] = merged

    def record_update(self, result: RoundResult) -> None:
        """Add what this worker has sent."""
        spans = [*iter_tiles(self._outer.num_coordinates)]
        for span, sent in zip(spans, _iter_sent_values(self._outer, result, spans), strict=True):
            self._add(span, DRIFT_RATE * sent)

    def _add(self, span: slice, values: Floats) -> Floats:
        """Add `values` to the coordinates `span` of the drift, and return the sum."""
        total = self._values.values[span] + values
        self._values[span] = total
        return total


def _iter_sent_values(outer: OuterOptimizer, result: RoundResult, spans: Sequence[slice]) -> Iterator[Floats]:
    """Yield the changes that an update sends for each of the `spans`, with zeros where it sends none."""
    delta = open_delta(result.delta, num_coordinates=outer.num_coordinates, max_buffer_bytes=len(result.delta))
    for span in spans:
        sent = delta.get_tile(span).unpack()
        values = np.zeros(span.stop - span.start, np.float32)
        values[sent.indices] = sent.dequantize(outer.fixed_point_exponent)
        yield values
