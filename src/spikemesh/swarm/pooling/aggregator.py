"""Turn a batch of guests' updates into one pool.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from spikemesh.swarm.codec import PackedDelta, Rejection
from spikemesh.swarm.crdt import PoolEntry, Update
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import Blob


class Submitted(NamedTuple):
    """A guest's update whose signature and delta have been validated. `open_delta` may read the delta from disk."""

    update: Update
    open_delta: Callable[[], PackedDelta]


@dataclass(frozen=True, kw_only=True)
class ClosedBatch:
    """What has become of a batch.

    Attributes:
        entries: The entries of the pool, by ascending key. If there are none, there is no pool to publish.
        delta: The encoded delta of the pool, whose weight is 1.
        loss_change: The loss with the pool minus the loss without it, on the sealer's sample.
        rejections: For each update of the batch in order, why it was not used, or None if it was.
    """

    entries: tuple[PoolEntry, ...]
    delta: Blob
    loss_change: float | None
    rejections: tuple[Rejection | None, ...]


class Aggregator:
    """One sealer's remainder, and what it knows about its guests. One thread at a time may call its methods."""

    def __init__(
        self,
        model: PoolingModel,
        *,
        num_coordinates: int,
        fixed_point_exponent: int,
        rng: np.random.Generator,
        scratch_folder: Path | None = None,
    ) -> None:
        raise NotImplementedError

    def observe(self, update: Update, open_delta: Callable[[], PackedDelta] | None, *, is_own: bool) -> None:
        """Learn from an update that counts in the run: the reputations in a pool, and the delta, to know its copies.

        Call this for each new update, oldest first. After a start, call it for the newest ones of the history.
        """
        raise NotImplementedError

    @property
    def guests(self) -> Mapping[bytes, PoolEntry]:
        """The `reputation` and `is_established` of each known key. This snapshot is safe to read from any thread."""
        raise NotImplementedError

    def close_batch(
        self, batch: Sequence[Submitted], theta: Vector, *, num_workers: int, now_s: float, max_tokens: int | None
    ) -> ClosedBatch:
        """Screen, clip, weight and add up `batch`, and compress the sum.

        Args:
            theta: The merged weights [A].
            num_workers: The number of active workers that the run's records show.
            now_s: A monotonic time, which limits how fast keys become established.
            max_tokens: What is left of the run's budget, or None if it has none.
        """
        raise NotImplementedError

    def clear_remainder(self) -> None:
        """Forget the part of earlier batches that no pool has published yet."""
        raise NotImplementedError
