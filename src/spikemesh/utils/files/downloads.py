"""Count what this process downloads of datasets, in any thread, for a node's monthly limit of traffic."""

from __future__ import annotations

import threading


class ByteCounter:
    """A number of bytes to which several threads may add."""

    def __init__(self) -> None:
        self.num_bytes = 0
        self._lock = threading.Lock()

    def add(self, num_bytes: int) -> None:
        with self._lock:
            self.num_bytes += num_bytes


DATASET_DOWNLOADS = ByteCounter()
"""Training, scoring and screening each open their datasets themselves, so one counter for the process misses none."""
