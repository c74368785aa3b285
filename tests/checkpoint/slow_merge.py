"""Run the CLI with a merge that logs and sleeps before each tile, so that tests can interrupt it.

Usage: python -m tests.checkpoint.slow_merge SECONDS merge A B -o OUT
"""

from __future__ import annotations

import sys
import time
from typing import Any

from spikemesh.checkpoint import engine
from spikemesh.checkpoint.io import tiles
from spikemesh.ui import cli

TILE_MESSAGE = "next tile\n"

if __name__ == "__main__":
    seconds = float(sys.argv.pop(1))
    combine = engine.combine

    def combine_slowly(*args: Any, **kwargs: Any) -> Any:
        sys.stderr.write(TILE_MESSAGE)
        time.sleep(seconds)
        return combine(*args, **kwargs)

    engine.combine = combine_slowly
    tiles.usable_cores = lambda: 1  # With many cores, all tiles would start at once.
    cli.main()
