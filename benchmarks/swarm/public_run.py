"""Measure a public run, whose sealers pool the updates of their guests.

The parts are:

    attacks      the speedup of 16 emulated guests while 16 further keys attack (an hour)
    majority     the same with 64 attacking keys, for the attack that repeats its noise (10 minutes)
    two_guests   the same with two guests, one sealer and one attacker (10 minutes)
    honest_work  the share of honest tokens that sealers use where screening is hardest (20 minutes)
    flood        established guests and honest newcomers, while 1,000 fresh keys flood their sealer (simulated)
    processes    six real guest processes and two sealers, one of which is killed
    traffic      a guest's traffic per day with `10b`, from the sizes of encoded updates and pools
    sealer       the share of a sealer's time in that swarm, and its main memory
    relaying     the lag and the traffic of that swarm, and how long a newcomer takes (simulated)
    no_relaying  the same, if nodes download and upload as in a private run
    bad_guests   a smaller swarm, in which strangers stall, lie and occupy the sealers
    one_pc       one sealer on a home line with `1b`: 50 guests, a crowd of 200, a flood, a slow line (simulated)

The first four need the books, and `honest_work` also needs the stories. They cache each run in
benchmarks/results/public_run. The benchmark `speedup` measures how much honest guests learn.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

from benchmarks.common.cache import add_rerun_option
from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts.attacks import measure_attacks, measure_majority, measure_two_guests
from benchmarks.swarm.public_run_parts.costs import measure_sealer, measure_traffic
from benchmarks.swarm.public_run_parts.flood import measure_flood
from benchmarks.swarm.public_run_parts.honest_work import measure_honest_work
from benchmarks.swarm.public_run_parts.one_pc import measure_one_pc
from benchmarks.swarm.public_run_parts.processes import measure_processes
from benchmarks.swarm.public_run_parts.relaying import measure_bad_guests, measure_no_relaying, measure_relaying

PARTS: dict[str, Callable[[Report], None]] = {
    "attacks": measure_attacks,
    "majority": measure_majority,
    "two_guests": measure_two_guests,
    "honest_work": measure_honest_work,
    "flood": measure_flood,
    "processes": measure_processes,
    "traffic": measure_traffic,
    "sealer": measure_sealer,
    "relaying": measure_relaying,
    "no_relaying": measure_no_relaying,
    "bad_guests": measure_bad_guests,
    "one_pc": measure_one_pc,
}
"""Each part is a function of a module in `public_run_parts`, and has a line in the docstring above.

A part that caches its runs finds the option `--rerun` in `report.arguments.rerun`.
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; can be repeated")
    parser.add_argument("--books", type=Path, default=Path("data/books"), help="the folder with the books")
    parser.add_argument("--stories", type=Path, default=Path("data/tinystories"), help="the folder with TinyStories")
    add_rerun_option(parser)
    arguments = parser.parse_known_args()[0]
    exit_code = 0
    for part in arguments.part or PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        PARTS[part](report)
        exit_code |= report.finish(part)
    return exit_code
