"""Run the `spikemesh` command, and append to a file how late the guest's aggregates were in each round.

python -P timed_guest.py FILE join ...
"""

import sys
from pathlib import Path

from spikemesh.public.guest.sending import DelayMeter
from spikemesh.ui import cli

if __name__ == "__main__":
    path = Path(sys.argv.pop(1))
    end_round = DelayMeter.end_round

    def end_round_and_log(meter: DelayMeter) -> None:
        end_round(meter)
        with path.open("a") as file:
            print(meter.delay, file=file)

    DelayMeter.end_round = end_round_and_log
    cli.main()
