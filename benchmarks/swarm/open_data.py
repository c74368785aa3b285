"""Measure how workers stream a dataset of 100 GB, and how they share a run's budget.

The parts are:

    estimates  what `init` downloads and estimates for files like those of C4 and the Pile (2 minutes)
    footprint  what `init` and a new worker download, and a worker's cache and memory (4 minutes)
    overlap    how much text 200 emulated workers read twice (4 minutes)
    restarts   how much text a worker repeats after SIGKILL, and after the budget was raised (3 minutes)
    outage     real nodes, while the server fails a third of all requests and is down for two minutes (5 minutes)
    waiting    how long a worker waits for data, at about 19,000 tokens/s (12 minutes)
    sharing    how a worker that is three times as fast shares the budget (2 minutes)
    extension  the loss of a finished run whose budget is doubled (12 minutes)

The first six use a loopback stand-in for the Hugging Face Hub. It makes its dataset of the books of the benchmark
`ladder`. Except for `estimates`, that takes a minute the first time, and leaves a file of 2 GB in build/open_data.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.corpora import Books
from benchmarks.common.report import Report
from benchmarks.swarm.open_data_parts import estimates, nodes, overlap, waiting
from benchmarks.swarm.open_data_parts.hub import MadeUpDataset
from benchmarks.swarm.support import budget

BPB = "bits per byte"
MIN_UPDATE_RATIO = 2.5
MAX_EXTENSION_GAP_BPB = 0.02


def measure_sharing(report: Report, _: MadeUpDataset) -> None:
    sharing = budget.measure_sharing()
    note = f"the workers published {sharing.num_updates} updates"
    report.at_least("update_ratio", sharing.update_ratio, "times", target=MIN_UPDATE_RATIO, note=note)
    note = "from the first worker's stop to the last one's, in rounds of the fastest"
    report.at_most("stop_spread", sharing.stop_spread_rounds, "rounds", target=1, note=note)


def measure_extension(report: Report, _: MadeUpDataset) -> None:
    extension = budget.measure_extension()
    report.record("finished.loss", extension.finished_bpb, BPB, note="at the end of the first budget")
    report.record("extended.loss", extension.extended_bpb, BPB, note="after that budget was doubled")
    report.record("planned.loss", extension.planned_bpb, BPB, note="with the doubled budget from the start")
    note = f"`nano` with {budget.NUM_EMULATED_WORKERS} emulated workers, and one seed"
    report.at_most("gap", extension.gap_bpb, BPB, target=MAX_EXTENSION_GAP_BPB, note=note)


PARTS: dict[str, Callable[[Report, MadeUpDataset], None]] = {
    "estimates": estimates.measure_estimates,
    "footprint": nodes.measure_footprint,
    "overlap": overlap.measure_overlap,
    "restarts": nodes.measure_restarts,
    "outage": nodes.measure_outage,
    "waiting": waiting.measure_waiting,
    "sharing": measure_sharing,
    "extension": measure_extension,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; can be repeated")
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="default: %(default)s")
    arguments = parser.parse_known_args()[0]
    exit_code = 0
    dataset = MadeUpDataset(Books(arguments.books), ROOT / "build" / "open_data")
    for part in arguments.part or PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        PARTS[part](report, dataset)
        exit_code |= report.finish(part)
    return exit_code
