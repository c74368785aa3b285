"""Run the README's example with its very commands, and compare what it costs with what `plan` says.

    plan  Plan the example. It must have a slot for each of 50 guests, last for days and need at most one epoch.
    1b    One aggregator and two guests train it for ten rounds, and one guest is killed. They use `sparse-1b`, because
          three nodes of the README's preset would not fit one machine. This takes 90 minutes. Pass
          `--set train.batch_size=8` on two cores, where a step of the preset's 64 sequences fills a whole round.
    10b   A guest of the same run with `sparse-10b` takes three steps.

All nodes are real processes on this machine's CPU. A loopback server stands in for the Hub, with files of the real
shape and size. Each result lists what differs from the README. The benchmark needs Linux, 20 GB of memory and 50 GB of
free disk. Logs are in build/readme_example/PART, and so are the nodes' folders after an error or a missed target.

The measurements are cached in benchmarks/results/readme_example. After a change to `plan`, the same command thus
compares them again in seconds. This checks the benchmark itself in two minutes, although so small
a model misses targets:

    python -m benchmarks readme_example --preset nano --file-mb 20 --round-s 4
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec

from benchmarks import ROOT
from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.report import Report, run_parts
from benchmarks.model.support.processes import report_estimate
from benchmarks.swarm.readme_example_parts.computer import Computer
from benchmarks.swarm.readme_example_parts.example import Example
from benchmarks.swarm.readme_example_parts.hub import FILE_MB, NUM_FILES, serve_hub
from benchmarks.swarm.readme_example_parts.play import (
    LOOPBACK,
    ONE_SEQUENCE,
    World,
    open_world,
    play_run,
    play_steps,
    remove_homes,
)
from spikemesh.lm.plan.planner import RunPlan
from spikemesh.lm.plan.size import estimate_footprint
from spikemesh.lm.presets import Preset, load_preset, parse_overrides
from spikemesh.lm.train.device import plan_screening
from spikemesh.lm.train.memory import estimate_screening_bytes, find_card_gb
from spikemesh.run.costs.usage import DAY_S
from spikemesh.utils.system.process import treat_termination_as_interrupt

BUILD = ROOT / "build" / "readme_example"

MIN_GUESTS = 50
MIN_DAYS = 3
MIN_ROUNDS = 10
MAX_ESTIMATE_ERROR = 0.25
MIN_CREDIT = 0.85
"""The kill and the two guests' stops may each cost a round, of the 20 that they train together."""

MONTHLY_LIMIT = "--monthly-gb", "1000"
"""The example in the organizer's guide."""

GUESTS = "steady", "killed"
NUM_STEPS = 3
SHORTER_10B = "train.batch_size=4", "outer.fragments=1"
"""A whole batch would take a CPU a quarter of an hour. With one fragment, the steps are over before a cohort closes.

The machine lacks the memory for an aggregator that screens `sparse-10b` beside a guest that trains it.
"""


def read_example(report: Report, preset: str | None = None, assignments: Sequence[str] = ()) -> Example:
    """Return the README's example with these changes, and with those of the command line."""
    example = Example.from_readme().with_assignments([*assignments, *report.arguments.assignments])
    example = replace(example, round_s=report.arguments.round_s)
    preset = report.arguments.preset or preset
    return example if preset is None else example.with_option("--preset", preset)


@contextmanager
def open_hub(report: Report) -> Iterator[str]:
    with serve_hub(report.arguments.books, BUILD, report.arguments.file_mb) as url:
        yield url


def make_plan(report: Report, example: Example) -> RunPlan:
    """Return what `spikemesh plan` prints for the options of `init`."""
    with open_hub(report) as url:
        output = Computer(BUILD / "planner", url).run(example.plan)
    return msgspec.json.decode(output, type=RunPlan)


def measure(report: Report, part: str, example: Example, play: Callable[[World, int], Any], length: int) -> Any:
    """Return the measurements of `play`, which lasts for `length` rounds or steps. They may come from the cache."""

    def play_in_new_world() -> dict[str, Any]:
        with open_hub(report) as url, open_world(BUILD / part, example, url) as world:
            return play(world, length)

    inputs = {"init": example.describe(), "file_mb": report.arguments.file_mb, "length": length}
    name = ".".join(filter(None, (part, report.arguments.preset)))  # A trial must not replace an hour's measurement.
    return load_or_measure("readme_example", name, inputs, play_in_new_world, rerun=report.arguments.rerun)


def report_command(report: Report, example: Example) -> None:
    note = "the README's" if example == Example.from_readme() else "changed from the README's"
    report.record("command", example.describe(), "text", note=note)
    dataset = f"{NUM_FILES} copies of one Parquet file of {report.arguments.file_mb} MB, which repeats 54 MB of books"
    report.record("dataset", dataset, "text", note="on loopback; the real Hub was not contacted")


def report_shortened(report: Report, *changes: str) -> None:
    everywhere = (
        f"all nodes share one machine, have one thread each, and have no relay ({shlex.join(LOOPBACK)})",
        f"guests train one sequence at a time ({shlex.join(ONE_SEQUENCE)}), and use this clone without the installer",
    )
    report.record("shortened", "; ".join((*changes, *everywhere)), "text", note="besides the command and the dataset")


def compare(report: Report, name: str, measured: float, estimate: float, note: str) -> None:
    report.record(name, measured, "bytes", note=note)
    report_estimate(report, name, measured, estimate, MAX_ESTIMATE_ERROR)


def clean_up(report: Report, part: str) -> None:
    if all(line.get("holds", True) for line in report.lines):
        remove_homes(BUILD / part)


def run_plan(report: Report) -> None:
    example = read_example(report)
    plan = make_plan(report, example)
    aggregator = plan.aggregator
    dataset = plan.scenario.dataset
    timing = plan.timing
    report_command(report, example)

    num_guests = int(example.get_option("--guests"))
    speed = f"if each guest trains {plan.inputs[0].quantity}, which is {plan.inputs[0].note}"
    report.at_most("overrides", len(example.assignments), "uses of --set", target=0, note="")
    report.at_least("guests", num_guests, "guests", target=MIN_GUESTS, note="")
    report.at_least("slots", aggregator.num_slots, "slots", target=num_guests, note=plan.scenario.link.describe())
    report.at_least("days", timing.duration_s / DAY_S, "days", target=MIN_DAYS, note=speed)
    note = f"of {dataset.train_bytes:,} bytes of text"
    report.at_most("epochs", plan.text_bytes / dataset.train_bytes, "epochs", target=1, note=note)
    report.record("repeated", plan.repeated_fraction, "of the text read", note="guests choose their text independently")
    report.record("round", timing.round_s / 60, "minutes", note=f"{plan.num_rounds} rounds")
    limited = make_plan(report, replace(example, init=(*example.init, *MONTHLY_LIMIT)))
    report.record("round.limited", limited.timing.round_s / 60, "minutes", note=f"with {shlex.join(MONTHLY_LIMIT)}")
    report_costs(report, "", plan)
    report_costs(report, "billion.", make_plan(report, example.with_option("--preset", "dense-1b")))


def report_costs(report: Report, prefix: str, plan: RunPlan) -> None:
    def record(name: str, value: float, unit: str, note: str = "") -> None:
        report.record(prefix + name, value, unit, note=note)

    aggregator = plan.aggregator
    timing = plan.timing
    record("trainable", plan.size.num_parameters / 1e6, "million")
    record("speed", plan.inputs[0].value, "tokens/s", f"of each guest: {plan.inputs[0].note}")
    record("duration", timing.duration_s / DAY_S, "days", f"{plan.num_rounds} rounds")
    record("worth", plan.speedup, "workers", "extrapolated from the measured speedups of small models")

    traffic_note = "per day in both directions together, with the dataset"
    organizer_bytes = DAY_S * (aggregator.download_bytes_per_s + aggregator.upload_bytes_per_s)
    record("organizer.card", find_card_gb(aggregator.device_bytes), "GB", "the smallest graphics card")
    record("organizer.memory", aggregator.host_bytes, "bytes", "with a GPU")
    record("organizer.disk", plan.aggregator_disk_bytes, "bytes")
    record("organizer.traffic", organizer_bytes, "bytes", traffic_note)
    record("organizer.download", DAY_S * aggregator.download_bytes_per_s, "bytes", "per day")
    record("organizer.upload", DAY_S * aggregator.upload_bytes_per_s, "bytes", "per day")
    volunteer_bytes = timing.download_bytes_per_day + timing.upload_bytes_per_day
    record("volunteer.card", plan.size.min_card_gb, "GB", "the smallest graphics card")
    record("volunteer.memory", plan.size.gpu_host_bytes, "bytes", "with a GPU")
    record("volunteer.disk", plan.disk_bytes, "bytes")
    record("volunteer.traffic", volunteer_bytes, "bytes", traffic_note)
    record("volunteer.dataset", plan.data_traffic_bytes * DAY_S / timing.round_s, "bytes", "per day")
    record("volunteer.join", plan.join_bytes, "bytes", "at the end of the run")


def run_example(report: Report) -> None:
    example = read_example(report, "sparse-1b")
    raw = measure(report, "1b", example, play_run, report.arguments.rounds)
    report_command(report, example)
    num_rounds = len(raw["rounds"])
    report_shortened(report, f"two guests train on the CPU, and are stopped after {num_rounds} rounds")
    report_training(report, raw)

    # Plan a run with as many guests and rounds. With so small a budget, an update counts for one round of the preset.
    preset = load_preset(example.get_option("--preset"), parse_overrides(example.assignments))
    budget_tokens = num_rounds * len(GUESTS) * preset.train.round_tokens
    plan = make_plan(report, example.with_option("--guests", len(GUESTS)).with_option("--tokens", budget_tokens))
    assert plan.num_rounds == num_rounds
    report_memory(report, raw, plan, preset)
    report_disk(report, raw, plan, preset)
    report_traffic(report, raw, plan)
    clean_up(report, "1b")


def report_training(report: Report, raw: dict[str, Any]) -> None:
    rounds = raw["rounds"]
    at_kill = raw["at_kill"]
    at_stop = raw["at_stop"]
    report.record("minutes", raw["minutes"], "minutes", note="from `init` to the final loss")
    report.at_least("rounds", len(rounds), "rounds", target=MIN_ROUNDS, note="with aggregates")
    report.record("round", (rounds[-1]["time_s"] - rounds[0]["time_s"]) / (len(rounds) - 1), "s", note="the mean")
    digests = {raw["at_end"][name]["digest"] for name in ("organizer", *GUESTS, "newcomer")}
    report.at_most("digests", len(digests), "distinct", target=1, note="of the aggregator, both guests and a newcomer")
    num_failures = sum(map(bool, raw["exit_codes"].values()))
    report.at_most("failed_stops", num_failures, "nodes", target=0, note="that did not exit with 0")

    # A worker counts its tokens from its latest start.
    trained_tokens = at_kill["killed"]["tokens"] + sum(at_stop[name]["tokens"] for name in GUESTS)
    report.record("trained", trained_tokens, "tokens", note="in all steps of both guests")
    note = "in the model with more than a negligible weight, despite the kill and the unfinished last round"
    report.at_least("credit", sum(raw["used_tokens"].values()) / trained_tokens, "share", target=MIN_CREDIT, note=note)
    # The next two lists of credit may still have fragments from before the kill.
    key = at_kill["killed"]["key"]
    second_list = [snapshot for snapshot in rounds if snapshot["time_s"] > at_kill["time_s"]][1]
    before, after = (snapshot["organizer"]["credited_tokens"].get(key, 0) for snapshot in (second_list, at_stop))
    report.at_least(
        "resumed", after - before, "tokens", target=1, note="credited to the killed guest after its restart"
    )

    first_tokens, first_loss = raw["curve"][0]
    report.record(
        "loss.first", first_loss, "bits per byte", note=f"the curve's first point, at {first_tokens:,} tokens"
    )
    report.at_most("loss.last", raw["loss"], "bits per byte", target=round(first_loss - 0.01, 3), note="validation set")


def report_memory(report: Report, raw: dict[str, Any], plan: RunPlan, preset: Preset) -> None:
    memory = raw["peak_memory"]
    compare(report, "guest.memory", max(memory[name] for name in GUESTS), plan.size.train_bytes, "peak private memory")
    family, train, _ = preset
    on_cpu = plan_screening(family, train, device="cpu", precision="auto", is_training=False)
    estimate = plan.aggregator.host_bytes + estimate_screening_bytes(family, train, on_cpu) + plan.size.scoring_bytes
    note = f"peak private memory. `plan` assumes a GPU, so the estimate adds the node's own for screening on {on_cpu}"
    compare(report, "aggregator.memory", memory["organizer"], estimate, note)
    compare(report, "newcomer.memory", memory["newcomer"], plan.size.follower_bytes, "peak private memory; no training")


def report_disk(report: Report, raw: dict[str, Any], plan: RunPlan, preset: Preset) -> None:
    """Compare the folders with the plan, without the second copy that only a longer run has.

    A node has two sealed sums while it replaces one. Ten rounds have only one large seal, so `billion` measures that.
    """
    disk = raw["peak_disk"]
    footprint = estimate_footprint(preset).as_aggregate(num_aggregators=1)
    sum_bytes = footprint.estimate_snapshot_bytes(plan.num_rounds)
    note = "peak, without restore points and the dataset's cache. The estimate omits the second sealed sum"
    estimate = plan.aggregator_disk_bytes - plan.restore_bytes - sum_bytes
    compare(report, "aggregator.disk", disk["organizer"], estimate, note)
    estimate = plan.disk_bytes - plan.restore_bytes - plan.cache_bytes - sum_bytes
    compare(report, "guest.disk", max(disk[name] for name in GUESTS), estimate, note)
    for name, num_bytes in raw["slow_folders"].items():
        report.record(f"guest.{name}", num_bytes, "bytes", note="at the end. It grows in a longer or faster run")


def report_traffic(report: Report, raw: dict[str, Any], plan: RunPlan) -> None:
    # The first round has the guests' download of the model, and the last one the newcomer's.
    rounds = raw["rounds"][1:-1]

    def count_per_round(name: str, counter: str) -> float:
        return (rounds[-1][name][counter] - rounds[0][name][counter]) / (len(rounds) - 1)

    received_bytes = count_per_round("organizer", "received_bytes")
    note = "what the aggregator receives per guest and round, with gossip and the protocol's overhead"
    compare(report, "update", received_bytes / len(GUESTS), plan.update_bytes, note)

    note = "per round, without the dataset"
    compare(report, "guest.download", count_per_round("steady", "received_bytes"), plan.traffic_bytes, note)
    sent_bytes = fmean(count_per_round(name, "sent_bytes") for name in GUESTS)  # They need not relay equally.
    compare(report, "guest.upload", sent_bytes, plan.upload_bytes, note)
    aggregator = plan.aggregator
    estimate = aggregator.round_s * aggregator.download_bytes_per_s
    compare(report, "aggregator.download", received_bytes, estimate, note)
    estimate = aggregator.round_s * aggregator.upload_bytes_per_s
    compare(report, "aggregator.upload", count_per_round("organizer", "sent_bytes"), estimate, note)
    compare(report, "join", raw["at_join"]["newcomer"]["received_bytes"], plan.join_bytes, "in the last round")


def run_10b(report: Report) -> None:
    example = read_example(report, "sparse-10b", SHORTER_10B)
    raw = measure(report, "10b", example, play_steps, NUM_STEPS)
    report_command(report, example)
    report_shortened(report, "one guest trains on the CPU, and is stopped before it sends its first update")
    first, *_, last = raw["steps"]
    report.record("minutes", raw["minutes"], "minutes", note="from `init` to the last step")
    report.at_least("slots", raw["slots"], "slots", target=1, note=f"taken by a node with the role {raw['role']}")
    report.at_least(
        "steps", last["steady"]["step"], "steps", target=NUM_STEPS, note=f"{last['steady']['tokens']} tokens"
    )
    report.record("step", (last["time_s"] - first["time_s"]) / (NUM_STEPS - 1), "s", note="on one core")
    report.record("loss", last["steady"]["loss"], "nats per byte", note="the moving average of the training loss")
    estimate = make_plan(report, example).size.train_bytes
    compare(report, "guest.memory", raw["peak_memory"]["steady"], estimate, "peak private memory")
    report.record("guest.disk", raw["peak_disk"]["steady"], "bytes", note="peak, before any aggregate")
    report.record("join", first["steady"]["received_bytes"], "bytes", note="at the start of the run")
    clean_up(report, "10b")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="default: %(default)s")
    parser.add_argument("--preset", help="a preset to use instead of both large ones")
    help_text = "override a value of the preset; can be repeated"
    parser.add_argument("--set", dest="assignments", action="append", default=[], metavar="NAME=VALUE", help=help_text)
    parser.add_argument("--round-s", type=float, help="the length of a round (default: the run's)")
    parser.add_argument("--file-mb", type=int, default=FILE_MB, help="the size of each file (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=MIN_ROUNDS, help="at least 6 (default: %(default)s)")
    add_rerun_option(parser)
    treat_termination_as_interrupt()
    return run_parts(__file__, parser, {"plan": run_plan, "1b": run_example, "10b": run_10b})
