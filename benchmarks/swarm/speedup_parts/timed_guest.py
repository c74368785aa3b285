"""Run the `spikemesh` command, and append to a file how late the guest's aggregates were in each round.

python -P timed_guest.py FILE join ...
"""

import sys
from pathlib import Path

from spikemesh.public.guest.rounds import DelayMeter
from spikemesh.ui import cli

if __name__ == "__main__":
    path = Path(sys.argv.pop(1))
    end_round = DelayMeter.end_round

    def end_round_and_log(*args: object) -> float:
        delay = end_round(*args)
        with path.open("a") as file:
            print(delay, file=file)
        return delay

    DelayMeter.end_round = end_round_and_log
    cli.main()
