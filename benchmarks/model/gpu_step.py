"""Count what one training step of `1b` and `10b` asks of a GPU, and estimate the speed of a T4.

The benchmark has two parts, and saves each as its own result file:

    step    The trainer's own step on torch's `meta` device, with the settings that it would choose on a T4. It is
            counted both with the fused kernels and with the plain modules, which a GPU without Triton runs.
    host    How long the training loop waits for the host. Run it on an otherwise idle machine.

`support/gpu_counter.py` has the rules of counting, and `support/gpu_speed.py` the assumed rates. No figure comes from a
real GPU. With `--books`, `step` also learns each preset's tokenizer, and converts its speed to bytes of text.

`--commit` also writes the speeds of the fused step to `lm/presets/t4_speeds.json`, where `spikemesh plan` reads them.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Iterable, Mapping
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import Report
from benchmarks.model.quality_parts.corpora import Books
from benchmarks.model.support.gpu_counter import count_peak_bytes, extrapolate_costs
from benchmarks.model.support.gpu_speed import T4, Cost, add_costs, plan_for_t4
from benchmarks.model.support.host_waits import report_host_waits
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.presets import load_preset

PARTS = "step", "host"
PRESETS = "1b", "10b"
SPEEDS_PATH = ROOT / "src/spikemesh/lm/presets/t4_speeds.json"
TARGETS = {
    "1b.fused.speed": 17_000,
    "1b.fused.traffic": 140e9,
    "1b.fused.launches": 4000,
    "1b.fused.synchronizations": 3,
    "10b.fused.memory.estimate": 13e9,
}
NUM_LISTED = 10
"""The breakdown lists the operators and kernels with the most traffic, and adds up the others."""


def measure_bytes_per_token(preset: str, books: Books) -> float:
    """Learn the preset's tokenizer from the training split as `init` would, and encode the validation split."""
    tokenizer = add_tokenizer(load_preset(preset).model, ConcatenatedText(books.read("train"))).tokenizer
    chapters = books.read("valid")
    num_tokens = sum(1 + len(tokenizer.encode(chapter)) for chapter in chapters)  # Each has an end-of-text token.
    return sum(map(len, chapters)) / num_tokens


def report_preset(report: Report, preset: str, books: Books | None) -> None:
    bytes_per_token = None
    if books is not None:
        bytes_per_token = measure_bytes_per_token(preset, books)
        note = f"the validation split of the books, with {load_preset(preset).model.vocab_size:,} tokens"
        report.record(f"{preset}.bytes_per_token", bytes_per_token, "bytes per token", note=note)
    for fused in (True, False):
        report_step(report, preset, bytes_per_token, fused=fused)


def report_step(report: Report, preset: str, bytes_per_token: float | None, *, fused: bool) -> None:
    config, train_config, _ = load_preset(preset)
    plan = plan_for_t4(config, train_config, allow_fused=fused)
    prefix = f"{preset}.{'fused' if fused else 'plain'}"
    note = f"{train_config.batch_size} x {train_config.seq_len} tokens; {plan}; not a real GPU"

    def add(name: str, value: float, unit: str) -> None:
        report.at_most(f"{prefix}.{name}", value, unit, target=TARGETS.get(f"{prefix}.{name}"), note=note)

    costs = extrapolate_costs(config, train_config, plan)
    total = add_costs(costs.values())
    add("traffic", total.traffic_bytes, "bytes")
    add("traffic.uncoalesced", total.uncoalesced_bytes, "bytes")
    add("launches", math.ceil(total.launches), "launches")
    add("synchronizations", total.synchronizations, "synchronizations")
    add("flops.half", total.half_flops, "FLOP")
    add("flops.float", total.float_flops, "FLOP")
    add("memory.estimate", plan.estimate_bytes(config, train_config), "bytes")

    num_tokens = train_config.batch_size * train_config.seq_len
    products = [cost for cost in costs.values() if cost.half_flops]
    speed = num_tokens / T4.estimate_s(costs.values())
    report.at_least(f"{prefix}.speed", speed, "estimated tokens/s", target=TARGETS.get(f"{prefix}.speed"), note=note)
    if bytes_per_token is not None:
        add("speed.books", speed * bytes_per_token, "estimated bytes/s")
    if fused:
        add("speed.products_alone", num_tokens / T4.estimate_s(products), "estimated tokens/s")
        add("memory.live", count_peak_bytes(config, train_config, plan), "bytes")
        report_breakdown(report, prefix, costs)


def report_breakdown(report: Report, prefix: str, costs: Mapping[str, Cost]) -> None:
    names = sorted(costs, key=lambda name: costs[name].traffic_bytes, reverse=True)
    groups = {name: [costs[name]] for name in names[:NUM_LISTED]}
    groups["others"] = [costs[name] for name in names[NUM_LISTED:]]
    for name, group in groups.items():
        total = add_costs(group)
        note = f"{math.ceil(total.launches):,} launches; an estimated {1000 * T4.estimate_s(group):,.0f} ms"
        report.record(f"{prefix}.traffic.{name}", total.traffic_bytes, "bytes", note=note)


def format_speeds(lines: Iterable[Mapping[str, object]]) -> str:
    """Return the text of the planner's file for these results. It maps each preset to its speed in tokens/s."""
    values = {line["name"]: line["value"] for line in lines}
    speeds = {preset: values[f"{preset}.fused.speed"] for preset in PRESETS}
    return json.dumps(speeds, indent=1) + "\n"


def run_part(report: Report, part: str) -> None:
    if part == "host":
        report_host_waits(report)
        return
    folder = report.arguments.books
    for preset in PRESETS:
        report_preset(report, preset, None if folder is None else Books(folder))
    if report.arguments.commit:
        SPEEDS_PATH.write_text(format_speeds(report.lines))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, help="run only this part")
    parser.add_argument("--books", type=Path, metavar="FOLDER", help="the books of the benchmark `quality`")
    only = parser.parse_known_args()[0].part
    code = 0
    for part in (only,) if only else PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        run_part(report, part)
        code |= report.finish(part)
    return code
