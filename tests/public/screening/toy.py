"""An aggregator and its guests on a quadratic loss, with the real screening and codec.

Shape letters: A is the number of parameters.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.public.fragments import split_model
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.model import Losses, ScreeningModel
from spikemesh.public.screening.screening import ClosedCohort, Screening
from spikemesh.public.signs import Selection, SignDelta
from spikemesh.swarm.codec import WEIGHT_ONE, WeightsWithDelta, open_delta
from spikemesh.swarm.crdt import AggregateEntry, Update
from spikemesh.utils.coordinates import TensorSpec, Vector
from spikemesh.utils.files.scratch import Blob

Floats = npt.NDArray[np.float32]

EXPONENT = -26
ROUND_TOKENS = 100

UNIT = 2.0**-6
"""The magnitude of the values in an update of the size 1. A sign delta encodes powers of two exactly."""

SIGNAL = 0.28
PLATEAU_SIGNAL = 0.012
"""The gradient's part in an honest update, relative to its noise. These give the top score, and about 0.6."""

BLOCK_SHAPE = (32, 48)
GAINS = slice(0, 1024)
"""These coordinates are in no matrix, so an aggregate is linear in the updates there."""


def make_key(index: int) -> bytes:
    return index.to_bytes(32)


def make_spec(name: str, *shape: int) -> TensorSpec:
    return TensorSpec(name, shape, math.prod(shape), masked=False)


def make_update(signer: bytes, **fields: Any) -> Update:
    defaults = {"seq": 1, "weight": WEIGHT_ONE, "round": 1, "num_tokens": ROUND_TOKENS}
    return Update(run_id=b"", signer=signer, delta_hash=b"", delta_bytes=0, **defaults | fields)


def to_dense(delta: Blob, size: int) -> Floats:
    return WeightsWithDelta(np.zeros(size, np.float32), open_delta(delta, num_coordinates=size), EXPONENT)[:]


def get_values(submitted: Submitted) -> Floats:
    """Return the changes [A] that an update sends."""
    return submitted.delta[:]


class ToyRun:
    """A run whose loss has the same shape around the merged weights in every round. Guests are numbered.

    Attributes:
        theta: The merged weights [A]. The first quarter are gains, and the rest are the blocks of a matrix.
        downhill: The negative gradient [A] at the merged weights.
        curvature: The weight of a step's squared size in the loss.
        walls: Further directions [A] in which the loss is curved. A step's squared projection on each adds to it.
        aggregates: The updates that all aggregators have published.
        calls: How often the aggregators have called each function of the model.
    """

    def __init__(self, size: int = 4096, seed: int = 0, num_fragments: int = 1) -> None:
        block_size = math.prod(BLOCK_SHAPE)
        num_blocks = 3 * size // 4 // block_size
        num_gains = size - num_blocks * block_size
        self.tensors = [make_spec("gains", num_gains), make_spec("matrix", num_blocks, *BLOCK_SHAPE)]
        self.fragments = split_model(self.tensors, num_fragments)
        self.rng = np.random.default_rng(seed)
        self.theta = np.zeros(size, np.float32)
        self.downhill = self.draw_noise()
        self.curvature = 0.0
        self.walls: list[Floats] = []
        self.aggregates: list[Update] = []
        self.calls = Counter[str]()
        self._seqs = Counter[int]()
        self.aggregator = self.make_aggregator()

    def make_aggregator(self, **functions: Any) -> Screening:
        """Start a screening that takes all aggregates for another node's. `functions` replace those of its model."""
        fields: dict[str, Any] = {
            "compute_gradient": self.compute_gradient,
            "compare_losses": self.compare_losses,
            "estimate_change": lambda progress: UNIT * (1 - progress),
            "round_tokens": ROUND_TOKENS,
        }
        model = ScreeningModel(**fields | functions)
        aggregator = Screening(model, fragments=self.fragments, fixed_point_exponent=EXPONENT)
        for aggregate in self.aggregates:
            aggregator.observe(aggregate, is_own=False)
        return aggregator

    def compute_gradient(self, theta: Vector) -> Floats:
        """Return a multiple of the gradient [A]."""
        self.calls["gradient"] += 1
        step = (theta[:] - self.theta) / np.float32(UNIT)
        return 2 * self.curvature * step + sum(2 * np.mean(wall * step) * wall for wall in self.walls) - self.downhill

    def compare_losses(self, thetas: Sequence[Vector]) -> list[Losses]:
        self.calls["losses"] += 1
        return [np.full(4, self._compute_loss(theta)) for theta in thetas]

    def _compute_loss(self, theta: Vector) -> float:
        step = (theta[:] - self.theta) / UNIT
        rise = self.curvature * np.mean(step**2) + sum(np.mean(wall * step) ** 2 for wall in self.walls)
        return 10 + float(rise - np.mean(self.downhill * step))

    def draw_noise(self) -> Floats:
        return self.rng.standard_normal(len(self.theta), np.float32)

    def train(self, size: float = 1.0, signal: float = SIGNAL) -> Floats:
        """Return the changes [A] of a round. A `signal` of 0 gives noise, and a negative one goes uphill."""
        return np.float32(size * UNIT) * np.sign(signal * self.downhill + self.draw_noise())

    def submit(self, guest: int, changes: Floats | None = None, *, stride: int = 1, **fields: Any) -> Submitted:
        """Return the next update of `guest`, with the signs of the `changes` [A]. By default it is honest."""
        changes = self.train() if changes is None else changes
        fragment = self.fragments[fields.get("fragment", 0)]
        self._seqs[guest] += fragment.index == 0
        seq = self._seqs[guest]
        delta = SignDelta.from_values(changes[fragment.span], Selection(stride, seq % stride))
        update = make_update(make_key(guest), **{"seq": seq} | fields)
        return Submitted(update, delta, update.num_tokens)

    def submit_all(
        self, guests: Iterable[int], size: float = 1.0, signal: float = SIGNAL, **fields: Any
    ) -> list[Submitted]:
        return [self.submit(guest, self.train(size, signal), **fields) for guest in guests]

    def close(
        self,
        cohort: Sequence[Submitted],
        aggregator: Screening | None = None,
        *,
        num_members: int = 0,
        num_aggregators: int = 1,
        progress: float = 0.0,
        unlimited_keys: Set[bytes] = frozenset(),
    ) -> ClosedCohort:
        """Have an aggregator close `cohort`, and publish its aggregate. Only that aggregator observes the aggregate.

        Args:
            num_members: How many members have published an update during this round.
        """
        aggregator = aggregator or self.aggregator
        if not cohort:
            aggregator.end_round()
            return ClosedCohort(rejections=())
        for index in range(num_members):
            aggregator.observe(make_update(b"member %d" % index), is_own=False)
        closed = aggregator.close_cohort(
            cohort, self.theta, num_aggregators=num_aggregators, progress=progress, unlimited_keys=unlimited_keys
        )
        if cohort[0].update.fragment == len(self.fragments) - 1:
            aggregator.end_round()
        if closed.entries:
            self.theta = self.theta + to_dense(closed.delta, len(self.theta))
            update = make_update(make_key(id(aggregator)), seq=len(self.aggregates) + 1, aggregate=closed.entries)
            self.aggregates.append(update)
            aggregator.observe(self.aggregates[-1], is_own=True)
        return closed

    def find_step(self, cohort: Sequence[Submitted], **options: Any) -> Floats:
        """Close `cohort` without an earlier remainder, and return the whole outer step [A]."""
        self.aggregator.clear_remainder()
        closed = self.close(cohort, **options)
        remainder = self.aggregator.get_remainder(0)
        assert remainder is not None
        return to_dense(closed.delta, len(self.theta)) + remainder[:]

    def establish(self, guests: Iterable[int]) -> None:
        """Have the `guests` train until they are established, and have a reputation."""
        guests = list(guests)
        for _ in range(3):
            self.close(self.submit_all(guests))
        assert all(self.get(guest).is_established for guest in guests)

    def get(self, guest: int) -> AggregateEntry:
        return self.aggregator.guests[make_key(guest)]


def count_used(rejections: Sequence[Rejection | None]) -> int:
    return sum(rejection is None for rejection in rejections)


def get_sizes(closed: ClosedCohort) -> list[float]:
    """Return the size with which each used update is in the aggregate, by ascending key."""
    return [entry.weight * entry.size for entry in closed.entries if entry.num_updates]


def get_tokens(closed: ClosedCohort) -> list[int]:
    return [entry.num_tokens for entry in closed.entries]


def measure_size(changes: Floats) -> float:
    return math.sqrt(np.mean(changes**2)) / UNIT
