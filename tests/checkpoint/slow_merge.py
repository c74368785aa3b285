"""Run the CLI with a merge that logs and sleeps before each tile, so that tests can interrupt it.

Usage: python -m tests.checkpoint.slow_merge SECONDS merge A B -o OUT
"""

from __future__ import annotations

import os
import signal
import sys
import time
from typing import Any

from spikemesh.checkpoint import engine
from spikemesh.checkpoint.io import tiles
from spikemesh.ui import cli
from spikemesh.utils.system.process import HANGUP_SIGNAL

TILE_MESSAGE = "next tile\n"
SIGNAL_VARIABLE = "SLOW_MERGE_SIGNAL"
"""Holds the number of a signal that the process raises at its first tile."""


if __name__ == "__main__":
    # Background jobs ignore SIGINT, and `nohup` ignores SIGHUP.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(HANGUP_SIGNAL, signal.SIG_DFL)
    seconds = float(sys.argv.pop(1))
    combine = engine.combine

    def combine_slowly(*args: Any, **kwargs: Any) -> Any:
        sys.stderr.write(TILE_MESSAGE)
        if number := os.environ.pop(SIGNAL_VARIABLE, None):
            signal.raise_signal(int(number))
        time.sleep(seconds)
        return combine(*args, **kwargs)

    engine.combine = combine_slowly
    tiles.usable_cores = lambda: 1  # With many cores, all tiles would start at once.
    cli.main()
