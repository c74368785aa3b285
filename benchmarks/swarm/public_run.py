"""Measure a public run, whose aggregators combine the updates of their guests.

The parts are:

    credit         how much of their work honest guests get credit for (a few minutes)
    credit_pythia  the same while they continue Pythia-14m (ten minutes or more)
    credit_slow    the same for three fast guests beside twelve slow ones (a few minutes)
    unequal        fast guests alone, and beside twelve that are ten times slower (15 minutes)
    liars          the speedup of 16 guests beside two or four keys that claim 100 times their tokens (10 minutes)
    attacks        the same with each of eleven other attacks (80 minutes)
    one_pc         a home line's aggregator of `sparse-1b`: 50 guests, a crowd of 200, a flood, a slow line (simulated)
    delay          how late the guests' work comes back with that aggregator, and how many it carries (simulated)
    year           each node's disk and a newcomer's download after a year with 200 guests (extrapolated; seconds)

All but the last three are emulated and need the books. Most cache each run in benchmarks/results/public_run. The
benchmark `speedup` measures how much honest guests learn.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.common.cache import add_rerun_option
from benchmarks.common.report import Report, run_parts
from benchmarks.swarm.public_run_parts.attacks import ATTACKS, LIARS, measure_threat
from benchmarks.swarm.public_run_parts.delay import measure_delay
from benchmarks.swarm.public_run_parts.honest import measure_credit, measure_unequal, measure_unequal_credit
from benchmarks.swarm.public_run_parts.one_pc import measure_one_pc
from benchmarks.swarm.public_run_parts.year import measure_year

PARTS: dict[str, Callable[[Report], None]] = {
    "credit": partial(measure_credit, "adamw"),
    "credit_pythia": partial(measure_credit, "transformers"),
    "credit_slow": measure_unequal_credit,
    "unequal": measure_unequal,
    "liars": partial(measure_threat, LIARS),
    "attacks": partial(measure_threat, ATTACKS),
    "one_pc": measure_one_pc,
    "delay": measure_delay,
    "year": measure_year,
}
"""Each part is a function of a module in `public_run_parts`, and has a line in the docstring above.

A part that caches its runs finds the option `--rerun` in `report.arguments.rerun`.
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="the folder with the books")
    add_rerun_option(parser)
    return run_parts(__file__, parser, PARTS)
