"""Play a public run from a first trial to a second, larger model, with only the commands of the guides.

All nodes are real processes with default settings, in an emulated network. The organizer has one PC behind a NAT, and
approves seven guests, who type the two commands on the run's page. One runs under Wine, one is slow, one attacks, and
three come or go. One of those has the stand-in for a GPU, and adds `--device cuda`. The data server fails, and 100 keys
flood the run. The organizer's PC sleeps, and later loses its disk. A second aggregator joins, and the network is split.
The organizer raises the budget, lowers the learning rate, exports the model, and grows it in a second run.

One AdamW worker then trains until it reaches the swarm's test loss. The validation split chooses its settings.

    short   Train `nano` on 2 million tokens.
    long    Train it on 8 million tokens, for which the guests need some 300 rounds. `plan` asks for at least 200.

The first rehearsal also builds the wheels and installs them seven times, which takes 15 minutes and 15 GB in
build/rehearsal. The logs, the page and the exported models stay in build/rehearsal/VERSION. It needs root, iproute2,
nftables, g++, micromamba, and the packages that `make test-windows` asks for. The swarm and the lone worker's runs are
cached in benchmarks/results/rehearsal, so `--rerun swarm` plays the rehearsal again.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.corpora import Stories
from benchmarks.common.report import Report
from benchmarks.model.ladder_parts.lab import BPB
from benchmarks.swarm.rehearsal_parts.baseline import make_lone_curve, score_splits
from benchmarks.swarm.rehearsal_parts.installer import serve_installer
from benchmarks.swarm.rehearsal_parts.script import NUM_FLOOD_KEYS, Plan, Rehearsal
from benchmarks.swarm.rehearsal_parts.work import count_used_tokens, describe_account
from benchmarks.swarm.rehearsal_parts.world import World
from benchmarks.swarm.speedup_parts.runs import Result
from spikemesh.public.limits import get_round_s
from spikemesh.run.merged_weights import read_records
from spikemesh.utils.system.process import treat_termination_as_interrupt
from testbed.network.lab import find_missing_requirement

CACHE = ROOT / "build" / "rehearsal"
PRESET = "nano"
TOKENS_BY_VERSION = {"short": 2_000_000, "long": 8_000_000}
MIN_USED_SHARE = 0.95
MIN_EFFICIENCY = 0.6
MAX_GROWTH_CHANGE = 0.001


def play(plan: Plan, output: Path, *, installs: bool) -> dict[str, Any]:
    """Play the rehearsal in the folder `output`, and return what it has measured."""
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    with ExitStack() as stack:
        host = stack.enter_context(serve_installer(CACHE)) if installs else None
        data_files = [plan.stories / "train.jsonl.gz", plan.stories / "valid.jsonl.gz"]
        world = World(stack, CACHE, output, data_files, has_wine=installs)
        rehearsal = Rehearsal(world, plan, host)
        rehearsal.play()

    organizer = rehearsal.final["organizer"]
    used = count_used_tokens(output / "run")
    guest_keys = {meter.key for meter in rehearsal.meters.values()}
    return {
        "losses": score_splits(output / "run", plan.stories),
        "digests": {name: stats.digest for name, stats in rehearsal.final.items()},
        "round_s": get_round_s(read_records(output / "run")),
        "aggregates": {
            "all": organizer.num_aggregates,
            "averaged": organizer.num_averaged,
            "discarded": organizer.num_discarded,
        },
        "flood_tokens": sum(num_tokens for key, num_tokens in used.items() if key not in guest_keys),
        "accounts": {
            guest.name: describe_account(rehearsal.final[guest.name], meter.num_tokens, organizer)
            for guest, meter in rehearsal.meters.items()
            if guest.name in rehearsal.final
        },
        "grown": rehearsal.grown,
        "guests": {
            guest.name: {"trained": meter.num_tokens, "used": used[meter.key], "seconds": meter.seconds}
            for guest, meter in rehearsal.meters.items()
        },
    }


def report_run(report: Report, result: Result) -> None:
    digests = result["digests"]
    report.at_most("digests", len(set(digests.values())), "digests", target=1, note=f"among {', '.join(digests)}")
    report.record("round", result["round_s"], "s", note="the default, which a busy aggregator stretches")
    aggregates = result["aggregates"]
    note = f"the partition averaged {aggregates['averaged']} and discarded {aggregates['discarded']}"
    report.record("aggregates", aggregates["all"], "aggregates", note=note)
    report.record("flood", result["flood_tokens"], "tokens", note=f"were used of what {NUM_FLOOD_KEYS} keys claimed")
    report.record("loss", result["losses"]["test"], BPB, note="test split")
    report.record("loss.valid", result["losses"]["valid"], BPB, note="compare the swarm's settings only by this")


def report_accounts(report: Report, accounts: Result) -> None:
    """Report whether the guests that were running at the end know what has become of each of their tokens."""
    errors = {name: abs(account["unexplained"]) + abs(account["disputed"]) for name, account in accounts.items()}
    note = f"that a guest's sum lacks, or whose credit the organizer sees otherwise: {errors}"
    report.at_most("unaccounted", sum(errors.values()), "tokens", target=0, note=note)
    unused = sum((Counter(account["unused"]) for account in accounts.values()), Counter())
    report.record("unused", unused.total(), "tokens", note=f"by their reason: {dict(unused)}")


def report_growth(report: Report, grown: Result) -> None:
    note = f"of the organizer and two guests, in the second run with {grown['parameters']:,} parameters"
    report.at_most("grown.digests", len(set(grown["digests"])), "digests", target=1, note=note)
    change = abs(grown["first_loss"] - grown["old_loss"])
    report.at_most("grown.loss_change", change, BPB, target=MAX_GROWTH_CHANGE, note="before the second run has trained")


def report_work(report: Report, guests: Result) -> int:
    """Report how much of the honest guests' work was used, and return the tokens that were spent on the model."""
    honest = {name: guest for name, guest in guests.items() if name != "attacker"}
    for name, guest in honest.items():
        note = f"of {guest['trained']} tokens; it was paused for {guest['seconds'].get('paused', 0):.0f} s"
        report.record(f"used.{name}", guest["used"] / guest["trained"], "share", note=note)
    speeds = [guest["trained"] / guest["seconds"]["training"] for guest in honest.values()]
    report.record("inequality", max(speeds) / min(speeds), "times", note="the fastest guest's speed / the slowest's")
    num_trained = sum(guest["trained"] for guest in honest.values())
    num_used = sum(guest["used"] for guest in honest.values())
    note = f"of the {num_trained} tokens that the honest guests trained on"
    report.at_least("used", num_used / num_trained, "share", target=MIN_USED_SHARE, note=note)
    # The attacker trains honestly at first, and the model keeps that work.
    return num_trained + guests["attacker"]["used"]


def report_speedup(report: Report, guests: Result, lone_tokens: float) -> None:
    """Compare with a lone worker that is as fast as the busiest guest, and never waits."""
    busiest = max(guests.values(), key=lambda guest: guest["trained"])
    training_s = busiest["seconds"]["training"]
    duration_s = training_s + busiest["seconds"]["paused"]
    tokens_per_s = busiest["trained"] / training_s
    report.record("duration", duration_s / 60, "minutes", note="of training, including the pauses")
    note = f"over one worker with {tokens_per_s:.0f} tokens/s, the busiest guest's speed on this shared machine"
    report.record("speedup", lone_tokens / tokens_per_s / duration_s, "times", note=note)
    num_workers = sum(guest["trained"] for guest in guests.values()) / busiest["trained"]
    report.record("workers", num_workers, "workers", note="the tokens of all guests / those of the busiest")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", nargs="?", choices=TOKENS_BY_VERSION, default="short")
    parser.add_argument("--stories", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    parser.add_argument("--no-install", action="store_true", help="let all nodes use this clone, and none use Wine")
    add_rerun_option(parser)
    report = Report(__file__, parser=parser, silent=True)
    arguments = report.arguments
    missing = find_missing_requirement()
    if missing is not None:
        sys.exit(f"The rehearsal cannot run, because this machine {missing}.")
    try:
        Stories(arguments.stories).read("train")
    except ValueError as error:
        parser.error(str(error))
    treat_termination_as_interrupt()  # The emulated network and its processes are then removed.

    num_tokens = TOKENS_BY_VERSION[arguments.version]
    plan = Plan(preset=PRESET, num_tokens=num_tokens, stories=arguments.stories.resolve())
    output = CACHE / arguments.version
    installs = not arguments.no_install
    inputs = {"preset": PRESET, "num_tokens": num_tokens, "installs": installs, "admission": "approval"}
    play_once = partial(play, plan, output, installs=installs)
    result = load_or_measure("rehearsal", f"swarm.{arguments.version}", inputs, play_once, rerun=arguments.rerun)
    report_run(report, result)
    report_accounts(report, result["accounts"])
    report_growth(report, result["grown"])
    swarm_tokens = report_work(report, result["guests"])

    curve = make_lone_curve(plan, arguments.rerun)
    lone_tokens = curve.find_tokens(result["losses"]["test"])
    for point in curve.points:
        report.record(f"alone.tokens{point.num_tokens}", point.loss, BPB, note=str(point.setting))
    note = f"the tokens that one tuned AdamW worker needs for that loss / the swarm's {swarm_tokens}"
    report.at_least("efficiency", lone_tokens / swarm_tokens, "share", target=MIN_EFFICIENCY, note=note)
    report_speedup(report, result["guests"], lone_tokens)
    return report.finish(arguments.version)
