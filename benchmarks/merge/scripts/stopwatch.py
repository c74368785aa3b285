"""Measure wall and CPU time inside a process. Only the standard library is used, so this runs in any environment."""

import json
import resource
import time


class Stopwatch:
    """Records the time from its creation to the end of each named lap."""

    def __init__(self) -> None:
        self._wall_s = time.perf_counter()
        self._cpu_s = _read_cpu_s()
        self._laps: dict[str, dict[str, float]] = {}

    def lap(self, name: str) -> None:
        self._laps[name] = {"wall_s": time.perf_counter() - self._wall_s, "cpu_s": _read_cpu_s() - self._cpu_s}

    def print_laps(self) -> None:
        """Print the laps as one line of JSON."""
        print(json.dumps(self._laps))


def _read_cpu_s() -> float:
    """Return the CPU time of all threads and of finished child processes."""
    usages = [resource.getrusage(scope) for scope in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)
