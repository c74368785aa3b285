"""Measure a public run, whose aggregators combine the updates of their guests.

The parts are:

    attacks      the speedup of 16 emulated guests while 16 further keys attack (an hour)
    majority     the same with 64 attacking keys, for the three worst attacks (25 minutes)
    one_pc       one aggregator on a home line with `1b`: 50 guests, a crowd of 200, a flood, a slow line (simulated)
    delay        how late the guests' work comes back with that aggregator, and how many it carries (simulated)

The first two need the books, and cache each run in benchmarks/results/public_run. The benchmark `speedup` measures how
much honest guests learn.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

from benchmarks.common.cache import add_rerun_option
from benchmarks.common.report import Report, run_parts
from benchmarks.swarm.public_run_parts.attacks import measure_attacks, measure_majority
from benchmarks.swarm.public_run_parts.delay import measure_delay
from benchmarks.swarm.public_run_parts.one_pc import measure_one_pc

PARTS: dict[str, Callable[[Report], None]] = {
    "attacks": measure_attacks,
    "majority": measure_majority,
    "one_pc": measure_one_pc,
    "delay": measure_delay,
}
"""Each part is a function of a module in `public_run_parts`, and has a line in the docstring above.

A part that caches its runs finds the option `--rerun` in `report.arguments.rerun`.
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="the folder with the books")
    add_rerun_option(parser)
    return run_parts(__file__, parser, PARTS)
