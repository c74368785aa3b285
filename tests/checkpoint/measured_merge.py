"""Merge the given files and print the peak private memory that the merge used, in bytes.

Usage: python -m tests.checkpoint.measured_merge OUT A B ...
"""

from __future__ import annotations

import sys
import threading
import time

import psutil

from spikemesh.checkpoint import merge


def private_bytes() -> int:
    """Return this process's anonymous resident memory, which excludes memory-mapped files."""
    memory = psutil.Process().memory_info()
    if sys.platform == "win32":
        # Wine leaves `memory.private` uninitialized. On Windows, the two are equal.
        return int(memory.pagefile)
    return int(memory.rss - memory.shared)


class Meter(threading.Thread):
    """Sample the private memory every millisecond and record its peak."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.peak = 0
        self.stopped = False

    def run(self) -> None:
        while not self.stopped:
            self.peak = max(self.peak, private_bytes())
            time.sleep(0.001)


if __name__ == "__main__":
    if any(path.endswith(".pt") for path in sys.argv):
        import torch  # noqa: F401
    before = private_bytes()
    meter = Meter()
    meter.start()
    merge(sys.argv[2:], out=sys.argv[1], num_threads=2)
    meter.stopped = True
    meter.join()
    print(meter.peak - before)  # noqa: T201
