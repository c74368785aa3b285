"""The worker's side of the timing protocol in `driver.py`.

This module imports only the standard library, because it also runs in the environments of other libraries.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from typing import Any


def serve_steps(step: Callable[[], dict[str, Any] | None], info: dict[str, Any], clock: str = "cpu") -> None:
    """Print `info`, then run and time `step` once for every line on stdin.

    Each reply is a JSON line with `seconds` and the fields that `step` returns. `clock` is "cpu" or "wall".
    """
    now = time.process_time if clock == "cpu" else time.perf_counter
    print(json.dumps(info), flush=True)
    for _line in sys.stdin:
        start = now()
        fields = step()
        seconds = now() - start
        print(json.dumps({"seconds": seconds, **(fields or {})}), flush=True)
