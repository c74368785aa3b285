"""A sealer and its guests on a quadratic loss, with the real aggregator and codec.

Shape letters: A is the number of parameters.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.codec import WEIGHT_ONE, Rejection, Selection, SignDelta, WeightsWithDelta, open_delta
from spikemesh.swarm.codec.signs import GROUP_SIZE
from spikemesh.swarm.crdt import PoolEntry, Update
from spikemesh.swarm.pooling.aggregator import Aggregator, ClosedBatch, Submitted
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.utils.coordinates import TensorSpec, Vector
from spikemesh.utils.files.scratch import Blob

Floats = npt.NDArray[np.float32]

EXPONENT = -26
ROUND_TOKENS = 100
ROUND_S = 1000.0

BLOCK_SHAPE = (32, 48)
GAINS = slice(0, 1024)
"""These coordinates are in no matrix, so a pool is linear in the updates there."""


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
    """A run whose loss is the mean of `theta ** 2`. Guests are numbered.

    Attributes:
        theta: The merged weights [A]. The first quarter are gains, and the rest are the blocks of a matrix.
        pools: The updates that all sealers have published.
        calls: How often the sealers have called each function of the model.
    """

    def __init__(self, size: int = 4096, seed: int = 0) -> None:
        block_size = math.prod(BLOCK_SHAPE)
        num_blocks = 3 * size // 4 // block_size
        num_gains = size - num_blocks * block_size
        self.tensors = [make_spec("gains", num_gains), make_spec("matrix", num_blocks, *BLOCK_SHAPE)]
        self.rng = np.random.default_rng(seed)
        self.theta = self.rng.standard_normal(size, np.float32)
        self.pools: list[Update] = []
        self.calls = Counter[str]()
        self.now_s = 0.0
        self._seqs = Counter[int]()
        self.sealer = self.make_sealer()

    def make_sealer(self, **functions: Any) -> Aggregator:
        """Start a sealer that has seen all pools as another's. `functions` replace fields of its `PoolingModel`."""
        fields: dict[str, Any] = {"compute_gradient": self._compute_gradient, "compare_losses": self._compare_losses}
        model = PoolingModel(**fields | functions)
        sealer = Aggregator(model, tensors=self.tensors, fixed_point_exponent=EXPONENT, rng=np.random.default_rng(1))
        for pool in self.pools:
            sealer.observe(pool, is_own=False)
        return sealer

    def _compute_gradient(self, theta: Vector) -> Floats:
        self.calls["gradient"] += 1
        return theta[:] + self.draw_noise()

    def _compare_losses(self, before: Vector, after: Vector) -> tuple[Any, Any]:
        self.calls["losses"] += 1
        return tuple(np.square(theta[:], dtype=np.float64).reshape(16, -1).mean(1) for theta in (before, after))

    def draw_noise(self) -> Floats:
        return self.rng.standard_normal(len(self.theta), np.float32)

    def train(self) -> Floats:
        """Return the changes [A] of an honest round, which is a noisy step toward the minimum."""
        return -0.01 * (self.theta + 2 * self.draw_noise())

    def submit(self, guest: int, changes: Floats | None = None, *, stride: int = 1, **fields: Any) -> Submitted:
        """Return the next update of `guest`, with the signs of the `changes` [A]. By default it is honest."""
        changes = self.train() if changes is None else changes
        self._seqs[guest] += 1
        seq = self._seqs[guest]
        delta = SignDelta.from_values(changes, Selection(stride, seq % stride))
        return Submitted(make_update(make_key(guest), seq=seq, **fields), delta, ROUND_TOKENS)

    def submit_all(self, guests: Iterable[int]) -> list[Submitted]:
        return [self.submit(guest) for guest in guests]

    def submit_noise(self, guests: Iterable[int]) -> list[Submitted]:
        return [self.submit(guest, 0.02 * self.draw_noise()) for guest in guests]

    def close(
        self,
        batch: Sequence[Submitted],
        sealer: Aggregator | None = None,
        *,
        num_members: int = 0,
        num_sealers: int = 1,
        max_tokens: int | None = None,
        after_s: float = ROUND_S,
    ) -> ClosedBatch:
        """Have a sealer close `batch`, and publish its pool. Only that sealer observes the pool.

        Args:
            num_members: How many members have published an update during this round.
        """
        sealer = sealer or self.sealer
        self.now_s += after_s
        for index in range(num_members):
            sealer.observe(make_update(b"member %d" % index), is_own=False)
        closed = sealer.close_batch(batch, self.theta, num_sealers=num_sealers, now_s=self.now_s, max_tokens=max_tokens)
        if closed.entries:
            self.theta = self.theta + to_dense(closed.delta, len(self.theta))
            update = make_update(make_key(id(sealer)), seq=len(self.pools) + 1, pool=closed.entries)
            self.pools.append(update)
            sealer.observe(self.pools[-1], is_own=True)
        return closed

    def establish(self, guests: Iterable[int]) -> None:
        """Have the `guests` train until they are established."""
        guests = list(guests)
        for _ in range(6):
            self.close(self.submit_all(guests))
        assert all(self.get(guest).is_established for guest in guests)

    def get(self, guest: int) -> PoolEntry:
        return self.sealer.guests[make_key(guest)]


def count_used(rejections: Sequence[Rejection | None]) -> int:
    return sum(rejection is None for rejection in rejections)


def count_used_beside_poison(run: ToyRun, guests: Sequence[int], num_batches: int) -> int:
    """Return how many updates of the `guests` are used if a fresh key poisons each batch, and has the best score."""

    def compare_losses(before: Vector, after: Vector) -> tuple[Any, Any]:
        is_poisoned = not np.array_equal(before[:GROUP_SIZE], after[:GROUP_SIZE])
        return np.ones(2), np.full(2, 1.0 + is_poisoned)

    run.establish(guests)
    run.sealer = run.make_sealer(compare_losses=compare_losses)
    is_harmless = np.arange(len(run.theta)) >= GROUP_SIZE
    num_used = 0
    for index in range(num_batches):
        batch = [run.submit(guest, run.train() * is_harmless) for guest in guests]
        poison = run.train()
        poison[:GROUP_SIZE] *= 5
        batch.append(run.submit(100 + index, poison))
        num_used += count_used(run.close(batch).rejections[:-1])
    return num_used
