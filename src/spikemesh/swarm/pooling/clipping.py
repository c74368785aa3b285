"""Track the typical norm of an update, which decides what is clipped and what is nearly empty."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

MAX_NORM_RATIO = 1.5
"""An update is scaled down to this multiple of the typical norm."""

MIN_NORM_RATIO = 1 / 16
"""An update below this multiple of the typical norm is nearly empty."""

NUM_RECENT_NORMS = 64
"""The number of updates of earlier batches that count. It is small, because norms follow the learning rate."""


class KeyNorm(NamedTuple):
    """The norm of one update, its signer, and whether that key is established."""

    key: bytes
    norm: float
    is_established: bool


@dataclass(frozen=True)
class RecentNorms:
    """The norms of the latest updates, oldest first. New keys count only as long as no established key has a norm."""

    norms: tuple[KeyNorm, ...] = ()

    def extend(self, batch: Sequence[KeyNorm]) -> RecentNorms:
        norms = (*self.norms, *batch)
        established = tuple(norm for norm in norms if norm.is_established)
        return RecentNorms((established or norms)[-max(NUM_RECENT_NORMS, len(batch)) :])

    @property
    def typical(self) -> float:
        """The norm that a third of the keys stay below. A median would fail if half of them scaled their updates up."""
        latest = sorted({norm.key: norm.norm for norm in self.norms}.values())
        return latest[len(latest) // 3] if latest else 0.0
