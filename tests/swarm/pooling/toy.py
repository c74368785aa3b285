"""A sealer and its guests on a quadratic loss, with the real aggregator and codec.

Shape letters: A is the number of parameters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.codec import TOP_K, WEIGHT_ONE, Rejection, compress, encode_delta, open_delta
from spikemesh.swarm.crdt import PoolEntry, Update
from spikemesh.swarm.crdt.credit import find_active_workers
from spikemesh.swarm.pooling.aggregator import Aggregator, ClosedBatch, Submitted
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import Blob
from tests.support.deltas import decode_delta, select_top_k

Floats = npt.NDArray[np.float32]

EXPONENT = -26
TOPK = 1 / 64
ROUND_TOKENS = 100
ROUND_S = 1000.0


def make_key(index: int) -> bytes:
    return index.to_bytes(32)


def to_dense(delta: Blob, size: int) -> Floats:
    sent = decode_delta(delta, num_coordinates=size)
    values = np.zeros(size, np.float32)
    values[sent.indices] = sent.dequantize(EXPONENT)
    return values


def get_values(submitted: Submitted) -> Floats:
    """Return the changes [A] that an update sends."""
    sent = submitted.open_delta().unpack()
    values = np.zeros(sent.num_coordinates, np.float32)
    values[sent.indices] = sent.dequantize(EXPONENT)
    return values


class ToyRun:
    """A run whose loss is the mean of `theta ** 2`. Guests are numbered, and a member's weight is `1 / num_workers`.

    Attributes:
        theta: The merged weights [A].
        pools: The updates that all sealers have published.
        calls: How often the sealers have called each function of the model.
    """

    def __init__(self, size: int = 4096, seed: int = 0) -> None:
        self.rng = np.random.default_rng(seed)
        self.theta = self.rng.standard_normal(size, np.float32)
        self.pools: list[Submitted] = []
        self.calls = Counter[str]()
        self.now_s = 0.0
        self._seqs = Counter[int]()
        self.sealer = self.make_sealer()

    def make_sealer(self, **functions: Any) -> Aggregator:
        """Start a sealer that has seen all pools as another's. `functions` replace fields of its `PoolingModel`."""
        fields: dict[str, Any] = {
            "compute_gradient": self._compute_gradient,
            "compare_losses": self._compare_losses,
            "compute_weight": lambda num_workers: WEIGHT_ONE // num_workers,
            "topk_fraction": TOPK,
        }
        model = PoolingModel(**fields | functions)
        rng = np.random.default_rng(1)
        sealer = Aggregator(model, num_coordinates=len(self.theta), fixed_point_exponent=EXPONENT, rng=rng)
        for pool in self.pools:
            sealer.observe(*pool, is_own=False)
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

    def submit(self, guest: int, changes: Floats | None = None, **fields: Any) -> Submitted:
        """Return the next update of `guest`, with the largest of the `changes` [A]. By default it is honest."""
        changes = self.train() if changes is None else changes
        delta = encode_delta(compress(changes, select_top_k(changes, TOPK), TOP_K, EXPONENT))
        self._seqs[guest] += 1
        return self._wrap(make_key(guest), delta, **{"seq": self._seqs[guest]} | fields)

    def submit_all(self, guests: Iterable[int]) -> list[Submitted]:
        return [self.submit(guest) for guest in guests]

    def submit_noise(self, guests: Iterable[int]) -> list[Submitted]:
        return [self.submit(guest, 0.02 * self.draw_noise()) for guest in guests]

    def _wrap(self, signer: bytes, delta: Blob, **fields: Any) -> Submitted:
        defaults = {"weight": WEIGHT_ONE, "round": 1, "num_tokens": ROUND_TOKENS}
        update = Update(run_id=b"", signer=signer, delta_hash=b"", delta_bytes=len(delta), **defaults | fields)
        return Submitted(update, lambda: open_delta(delta, num_coordinates=len(self.theta)))

    def close(
        self,
        batch: Sequence[Submitted],
        sealer: Aggregator | None = None,
        *,
        num_workers: int = 4,
        max_tokens: int | None = None,
        after_s: float = ROUND_S,
    ) -> ClosedBatch:
        """Have a sealer close `batch`, and publish its pool. Only that sealer observes the pool.

        If the pools show fewer than `num_workers` active guests, members make up the difference.
        """
        sealer = sealer or self.sealer
        self.now_s += after_s
        guests = find_active_workers(pool.update for pool in reversed(self.pools))
        members = {b"member %d" % index for index in range(num_workers - len(guests))}
        closed = sealer.close_batch(
            batch, self.theta, active_workers=guests | members, now_s=self.now_s, max_tokens=max_tokens
        )
        if closed.entries:
            self.theta = self.theta + to_dense(closed.delta, len(self.theta))
            signer = make_key(id(sealer))
            self.pools.append(self._wrap(signer, closed.delta, seq=len(self.pools) + 1, pool=closed.entries))
            sealer.observe(*self.pools[-1], is_own=True)
        return closed

    def establish(self, guests: Iterable[int]) -> None:
        """Have the `guests` train until they are established."""
        guests = list(guests)
        for _ in range(6):
            self.close(self.submit_all(guests))
        assert all(self.get(guest).is_established for guest in guests)

    def get(self, guest: int) -> PoolEntry:
        return self.sealer.guests[make_key(guest)]

    def get_published_sum(self, closed: ClosedBatch) -> Floats:
        """Return the pool plus the remainder [A]."""
        assert self.sealer.remainder is not None
        return to_dense(closed.delta, len(self.theta)) + self.sealer.remainder.read(slice(0, len(self.theta)))


def count_used(rejections: Sequence[Rejection | None]) -> int:
    return sum(rejection is None for rejection in rejections)
