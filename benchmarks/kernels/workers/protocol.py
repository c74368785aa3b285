"""The worker's side of the timing protocol in `driver.py`.

This module imports only the standard library, because it also runs in the environments of other libraries.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from typing import Any


def serve_steps(step: Callable[[], dict[str, Any]]) -> None:
    """Announce that the worker is ready, then run and time `step` once for every line on stdin.

    Each reply is a JSON line with the CPU `seconds` and the fields that `step` returns.
    """
    print(json.dumps({"ready": True}), flush=True)
    for _line in sys.stdin:
        start = time.process_time()
        fields = step()
        seconds = time.process_time() - start
        print(json.dumps({"seconds": seconds, **fields}), flush=True)
