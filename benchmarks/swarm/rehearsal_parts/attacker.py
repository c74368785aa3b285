"""Run the `spikemesh` command, but reverse every update once a file exists. It runs in the attacker's installation.

python -P attacker.py FILE join TICKET
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.ui import cli


def reverse_updates_after(trigger: Path) -> None:
    iter_honest_update = OuterOptimizer._iter_local_update

    def iter_local_update(optimizer: OuterOptimizer) -> Iterator[tuple[slice, Any]]:
        sign = -1 if trigger.exists() else 1
        for span, values in iter_honest_update(optimizer):
            yield span, sign * values

    OuterOptimizer._iter_local_update = iter_local_update
    # The worker's own checks would withhold such updates.
    OuterOptimizer._check_scale = lambda *_: None
    OuterOptimizer.check_loss = lambda *_: None


if __name__ == "__main__":
    reverse_updates_after(Path(sys.argv.pop(1)))
    cli.main()
