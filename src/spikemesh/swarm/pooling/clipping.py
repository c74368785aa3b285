"""Track the typical norm of an update, which decides what is clipped and what is nearly empty."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

MAX_NORM_RATIO = 1.5
"""An update is scaled down to this multiple of the typical norm."""

OVERSIZED_RATIO = 6
"""An update above this multiple of the typical norm is not used. Honest norms can triple from one round to the next."""

MIN_NORM_RATIO = 1 / 16
"""An update below this multiple of the typical norm is nearly empty."""

DISPUTE_RATIO = 4
"""The typical norm is *disputed* if a third of the keys send updates this many times as large as another third does."""

NUM_RECENT_NORMS = 64
"""The number of updates of earlier batches that count. It is small, because norms follow the learning rate."""

MAX_TOKEN_RATIO = 9
"""Gaming cards differ about this much in speed. A larger claim of tokens does not raise an update's limit further."""


def compute_expected_sizes(claims: Sequence[int], reference_claims: Sequence[int]) -> list[float]:
    """Return the factor by which the norm of each update may exceed the typical one, given its claim of tokens.

    A faster guest takes more steps in a round, and their sum grows at least with the square root of their number. The
    factor is 1 for the claim that a third of the `reference_claims` stay below.
    """
    reference = max(1, sorted(reference_claims)[len(reference_claims) // 3])
    return [math.sqrt(min(max(1, claim) / reference, MAX_TOKEN_RATIO)) for claim in claims]


class KeyNorm(NamedTuple):
    """The norm of one update over its expected size, its signer, and whether that key is established."""

    key: bytes
    norm: float
    is_established: bool


@dataclass(frozen=True)
class RecentNorms:
    """The norms of the latest updates.

    If half of the keys send ten times as much as the others, the norms cannot show which half is honest. Only the loss
    can, so the aggregator then tries both norms.

    Attributes:
        norms: Oldest first. New keys count only as long as no established key has a norm.
        is_large_better: Whether the larger norm gave the lower loss when both were last tried.
    """

    norms: tuple[KeyNorm, ...] = ()
    is_large_better: bool = False

    def extend(self, batch: Sequence[KeyNorm]) -> RecentNorms:
        norms = (*self.norms, *batch)
        established = tuple(norm for norm in norms if norm.is_established)
        return replace(self, norms=(established or norms)[-max(NUM_RECENT_NORMS, len(batch)) :])

    @property
    def by_key(self) -> dict[bytes, float]:
        """The latest norm of each key that counts."""
        return {norm.key: norm.norm for norm in self.norms}

    @property
    def small(self) -> float:
        """The norm that a third of the keys stay below."""
        return self._find_tertile(1)

    @property
    def large(self) -> float:
        """The norm that two thirds of the keys stay below."""
        return self._find_tertile(2)

    @property
    def is_disputed(self) -> bool:
        return self.large > DISPUTE_RATIO * self.small

    @property
    def typical(self) -> float:
        return self.large if self.is_disputed and self.is_large_better else self.small

    def _find_tertile(self, number: int) -> float:
        ascending = sorted(self.by_key.values())
        return ascending[number * len(ascending) // 3] if ascending else 0.0
