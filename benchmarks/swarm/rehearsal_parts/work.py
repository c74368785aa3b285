"""Count what each guest has trained, and how much of that is in the final model."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.swarm.rehearsal_parts.machines import Machine
from spikemesh.public.limits import NEGLIGIBLE_WEIGHT
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.statistics import NodeStatistics


class WorkMeter:
    """Follows a guest's own statistics across its restarts.

    Attributes:
        key: The guest's public key in hex.
        seconds: The time that its worker has spent in each state, such as "training" and "paused".
    """

    def __init__(self, guest: Machine) -> None:
        self.key = ""
        self.seconds = Counter[str]()
        self._guest = guest
        self._tokens_by_start: dict[int, int] = {}

    @property
    def num_tokens(self) -> int:
        """The tokens of all steps that the guest has taken, whether or not it has sent them."""
        return sum(self._tokens_by_start.values())

    def watch(self) -> Iterator[None]:
        """A chore that reads the statistics at each poll."""
        while True:
            start_s = time.monotonic()
            yield
            stats = self._guest.read_statistics()
            if stats is None or stats.worker is None:
                continue
            self.key = stats.id
            self._tokens_by_start[stats.num_starts] = stats.worker.num_tokens
            if self._guest.is_running:
                self.seconds[stats.worker.state] += time.monotonic() - start_s


def describe_account(stats: NodeStatistics, num_trained_tokens: int, organizer: NodeStatistics) -> dict[str, Any]:
    """Compare a guest's own sum of its tokens with the steps that it has taken, and with the organizer's credit."""
    account = stats.guest
    credit = sum(worker.num_tokens for worker in organizer.workers if worker.id == stats.id)
    return {
        "unexplained": num_trained_tokens - account.num_trained_tokens,
        "disputed": account.num_credited_tokens - credit,
        "pending": account.num_pending_tokens,
        "unused": account.unused_tokens,
    }


def count_used_tokens(run: Path) -> Counter[str]:
    """Return each guest's tokens in the model, by its key in hex.

    This is stricter than the run's credit, because it leaves out the updates that were scaled to a negligible weight.
    """
    records = read_records(run)
    used = Counter[str]()
    for record in records.iter_newest(len(records)):
        if record.share == 0:  # The aggregate was discarded after a partition.
            continue
        for entry in record.body.aggregate:
            if entry.weight >= NEGLIGIBLE_WEIGHT:
                used[entry.key.hex()] += entry.num_tokens
    return used
