"""Run the `spikemesh` command, and append the time of each start and end of a round to a file.

A second file, FILE.delays, gets the delay that the guest has measured in each round.

python -P timed_guest.py FILE join ...
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any


def log_calls(owner: type, name: str, path: Path) -> None:
    original = getattr(owner, name)

    def call_and_log(*args: Any) -> None:
        original(*args)
        with path.open("a") as file:
            print(name, time.monotonic(), file=file)

    setattr(owner, name, call_and_log)


def log_results(owner: type, name: str, path: Path) -> None:
    original = getattr(owner, name)

    def call_and_log(*args: Any) -> Any:
        result = original(*args)
        with path.open("a") as file:
            print(result, file=file)
        return result

    setattr(owner, name, call_and_log)


if __name__ == "__main__":
    from spikemesh.diloco.rounds.guest import DelayMeter
    from spikemesh.diloco.rounds.worker import Worker
    from spikemesh.ui import cli

    log_path = Path(sys.argv.pop(1))
    log_calls(Worker, "start_round", log_path)
    log_calls(Worker, "end_round", log_path)
    log_results(DelayMeter, "end_round", Path(f"{log_path}.delays"))
    cli.main()
