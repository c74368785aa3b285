"""Count what one training step of `1b` and `10b` asks of a GPU, and estimate the speed of a T4.

The benchmark has two parts, and saves each as its own result file:

    step    The trainer's own step on torch's `meta` device, with the settings that it would choose on a T4. Its
            Triton kernels are compiled and then executed in an emulator. The baseline is GPT-2 with 124 M parameters.
    host    How long a simulated fast card waits for the real host. It takes three minutes on an idle machine.

`support/gpu_counter.py` and `support/kernel_counts.py` have the rules of counting, and `support/gpu_speed.py` has the
assumed rates. No figure comes from a real GPU. With `--books`, `step` also learns each preset's tokenizer, downloads
that of GPT-2, and converts the speeds to bytes of text.

While you work on a kernel, `--kernels fast_weights` prints only the counts of the kernels whose names start that way.

`--commit` also writes the speeds of the fused step to `lm/presets/t4_speeds.json`, where `spikemesh plan` reads them.
"""

from __future__ import annotations

import argparse
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import Report
from benchmarks.model.quality_parts.corpora import Books
from benchmarks.model.support import gpt2_step
from benchmarks.model.support.gpu_counter import (
    Costs,
    count_optimizer_flops,
    count_peak_bytes,
    count_step,
    extrapolate_costs,
)
from benchmarks.model.support.gpu_speed import T4, KernelCounts, add_costs, plan_for_t4
from benchmarks.model.support.host_waits import report_host_waits
from benchmarks.model.support.kernel_counts import Estimate, count_launch, estimate_step
from benchmarks.model.support.kernel_launches import Launch
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import TrainConfig

PARTS = "step", "host"
PRESETS = "1b", "10b"
PATHS = {"1b": ("fused", "plain", "without_triton"), "10b": ("fused", "plain")}
"""The plain modules run if the fused kernels fail their comparison. Their neurons still use Triton if that works."""
SPEEDS_PATH = ROOT / "src/spikemesh/lm/presets/t4_speeds.json"
MAX_SECTOR_RATIO = 1.25
MAX_FAST_WEIGHT_INSTRUCTIONS = 3350
TARGETS = {
    "1b.fused.speed.books": 58_000,
    "1b.fused.traffic": 140e9,
    "1b.fused.launches": 4000,
    "1b.fused.synchronizations": 3,
    "10b.fused.memory.estimate": 13e9,
}
NUM_LISTED = 8
"""The breakdown adds up the torch operators that are not among this many slowest parts of a step."""


def measure_bytes_per_token(preset: str, books: Books) -> float:
    """Learn the preset's tokenizer from the training split as `init` would, and encode the validation split."""
    tokenizer = add_tokenizer(load_preset(preset).model, ConcatenatedText(books.read("train"))).tokenizer
    chapters = books.read("valid")
    num_tokens = sum(1 + len(tokenizer.encode(chapter)) for chapter in chapters)  # Each has an end-of-text token.
    return sum(map(len, chapters)) / num_tokens


def report_kernels(report: Report, preset: str, name_prefix: str = "") -> None:
    """Report the counts of each fused kernel whose name starts with `name_prefix`."""
    config, train_config, _ = load_preset(preset)
    # One block and one micro-batch have every distinct launch. Checkpointing would only repeat some.
    plan = replace(plan_for_t4(config, train_config), checkpointing=False)
    costs = count_step(config.replace(num_layers=1), train_config.replace(batch_size=plan.micro_batch), plan).costs
    launches = [key for key in costs if isinstance(key, Launch) and key.name.startswith(name_prefix)]
    report_sectors(report, preset, launches)
    fast_weights = {launch: costs[launch].launches for launch in launches if launch.name.startswith("fast_weights.")}
    if fast_weights:
        num_token_heads = plan.micro_batch * train_config.seq_len * config.fast_weight_heads
        report_fast_weights(report, preset, fast_weights, num_token_heads)


def report_sectors(report: Report, preset: str, launches: Sequence[Launch]) -> None:
    """Report the bytes of the sectors that each kernel touches, over the bytes that it needs."""
    unit = "bytes per needed byte"
    ratios = {}
    for name in sorted({launch.name for launch in launches}):
        variants = [count_launch(launch) for launch in launches if launch.name == name]
        worst = max(variants, key=lambda counts: counts.sector_bytes / counts.needed_bytes)
        ratios[name] = worst.sector_bytes / worst.needed_bytes
        note = f"the most wasteful of {len(variants)} distinct launches: {describe_counts(worst)}"
        report.at_most(f"{preset}.sectors.{name}", ratios[name], unit, target=MAX_SECTOR_RATIO, note=note)

    # The copy head's votes are scattered over the vocabulary, so their ratio would hide those of all other kernels.
    others = {name: ratio for name, ratio in ratios.items() if not name.startswith("copy_head.sum_votes")}
    if others:
        name = max(others, key=others.__getitem__)
        note = f"{name}, the most wasteful kernel apart from the copy head's votes"
        report.at_most(f"{preset}.sectors.without_votes", others[name], unit, target=MAX_SECTOR_RATIO, note=note)


def report_fast_weights(report: Report, preset: str, launches: Mapping[Launch, float], num_token_heads: int) -> None:
    """Report the work of one forward and one backward pass, in which each of the `launches` runs the given times."""
    for field in ("instructions", "barriers", "shuffles"):
        by_kernel: dict[str, float] = defaultdict(float)
        for launch, num_launches in launches.items():
            by_kernel[launch.name] += num_launches * getattr(count_launch(launch), field) / num_token_heads
        report.at_most(
            f"{preset}.fast_weights.{field}",
            sum(by_kernel.values()),
            f"{field} per token and head, summed over all warps",
            target=MAX_FAST_WEIGHT_INSTRUCTIONS if field == "instructions" else None,
            note="; ".join(f"{name} {value:,.1f}" for name, value in by_kernel.items()),
        )


def describe_counts(counts: KernelCounts) -> str:
    limits = ", ".join(f"{name} {1000 * time_s:.3f}" for name, time_s in T4.list_kernel_limits(counts).items())
    return (
        f"{counts.num_programs:,} programs of {counts.num_warps} warps; {counts.needed_bytes / 1e6:,.1f} MB needed; "
        f"{counts.request_bytes / counts.needed_bytes:.2f} bytes per needed byte without any cache; "
        f"{counts.instructions:,.0f} instructions, {counts.barriers:,.0f} barriers, {counts.shuffles:,.0f} shuffles; "
        f"estimated limits in ms: {limits}"
    )


def report_preset(report: Report, preset: str, books: Books | None) -> None:
    config, train_config, _ = load_preset(preset)
    bytes_per_token = None
    if books is not None:
        bytes_per_token = measure_bytes_per_token(preset, books)
        note = f"the validation split of the books, with {config.vocab_size:,} tokens"
        report.record(f"{preset}.bytes_per_token", bytes_per_token, "bytes per token", note=note)
    report_kernels(report, preset)
    for path in PATHS[preset]:
        plan = plan_for_t4(config, train_config, allow_fused=path == "fused")
        costs = extrapolate_costs(config, train_config, plan, has_triton=path != "without_triton")
        prefix = f"{preset}.{path}"
        note = f"{train_config.batch_size} x {train_config.seq_len} tokens; {plan}; not a real GPU"
        report_step(report, prefix, costs, train_config, bytes_per_token, note)
        name = f"{prefix}.memory.estimate"
        report.at_most(name, plan.estimate_bytes(config, train_config), "bytes", target=TARGETS.get(name), note=note)
        if plan.fused:
            report.record(f"{prefix}.memory.live", count_peak_bytes(config, train_config, plan), "bytes", note=note)
            total = add_costs(costs.values())
            share = count_optimizer_flops(config, train_config, plan) / (total.half_flops + total.float_flops)
            report.record(f"{prefix}.flops.optimizer_share", share, "fraction", note=note)


def report_baseline(report: Report, books: Books | None) -> None:
    """Report GPT-2's step on as many sequences and tokens as that of `1b`."""
    train_config = load_preset("1b").train
    bytes_per_token = None
    if books is not None:
        bytes_per_token = gpt2_step.measure_bytes_per_token(books.read("valid"))
        note = "the validation split of the books, with GPT-2's tokenizer"
        report.record("gpt2.bytes_per_token", bytes_per_token, "bytes per token", note=note)
    counts, micro_batch = gpt2_step.count_gpt2_step(train_config.batch_size, train_config.seq_len)
    note = f"{train_config.batch_size} x {train_config.seq_len} tokens; fp16, micro-batch {micro_batch}; not a real GPU"
    report_step(report, "gpt2", counts.costs, train_config, bytes_per_token, note)
    report.record("gpt2.memory.estimate", counts.peak_bytes, "bytes", note=f"the peak of live tensors; {note}")


def report_step(
    report: Report, prefix: str, costs: Costs, train_config: TrainConfig, bytes_per_token: float | None, note: str
) -> None:
    """Report the counts and the speed of a step that has these `costs`."""

    def add_count(name: str, value: float, unit: str) -> None:
        report.at_most(f"{prefix}.{name}", value, unit, target=TARGETS.get(f"{prefix}.{name}"), note=note)

    def add_speed(name: str, value: float, unit: str) -> None:
        report.at_least(f"{prefix}.{name}", value, unit, target=TARGETS.get(f"{prefix}.{name}"), note=note)

    estimates = estimate_step(costs)
    total = add_costs(costs.values())
    add_count("traffic", sum(estimate.traffic_bytes for estimate in estimates.values()), "bytes")
    add_count("traffic.uncoalesced", total.uncoalesced_bytes, "bytes")
    add_count("launches", math.ceil(total.launches), "launches")
    add_count("synchronizations", total.synchronizations, "synchronizations")
    add_count("flops.half", total.half_flops, "FLOP")
    add_count("flops.float", total.float_flops, "FLOP")

    num_tokens = train_config.batch_size * train_config.seq_len
    speed = num_tokens / sum(estimate.time_s for estimate in estimates.values())
    add_speed("speed", speed, "estimated tokens/s")
    if bytes_per_token is not None:
        add_speed("speed.books", speed * bytes_per_token, "estimated bytes/s")
    products = [cost for cost in costs.values() if cost.half_flops]
    add_speed("speed.products_alone", num_tokens / T4.estimate_s(products), "estimated tokens/s")
    report_breakdown(report, prefix, estimates)


def report_breakdown(report: Report, prefix: str, estimates: Mapping[str, Estimate]) -> None:
    """Report the time of each of our kernels and of the slowest operators."""
    names = sorted(estimates, key=lambda name: estimates[name].time_s, reverse=True)
    groups: dict[str, list[Estimate]] = defaultdict(list)
    for rank, name in enumerate(names):
        is_kernel = "." in name
        groups[name if is_kernel or rank < NUM_LISTED else "others"].append(estimates[name])
    for name, group in groups.items():
        total = Estimate(*map(sum, zip(*group, strict=True)))
        note = f"{math.ceil(total.launches):,} launches; {total.traffic_bytes / 1e9:,.1f} GB of traffic"
        report.record(f"{prefix}.time.{name}", 1000 * total.time_s, "estimated ms", note=note)


def format_speeds(lines: Iterable[Mapping[str, object]]) -> str:
    """Return the text of the planner's file for these results. It maps each preset to its speed in tokens/s."""
    values = {line["name"]: line["value"] for line in lines}
    speeds = {preset: values[f"{preset}.fused.speed"] for preset in PRESETS}
    return json.dumps(speeds, indent=1) + "\n"


def run_part(report: Report, part: str) -> None:
    if part == "host":
        report_host_waits(report)
        return
    books = None if report.arguments.books is None else Books(report.arguments.books)
    for preset in PRESETS:
        report_preset(report, preset, books)
    report_baseline(report, books)
    if report.arguments.commit:
        SPEEDS_PATH.write_text(format_speeds(report.lines))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, help="run only this part")
    parser.add_argument("--books", type=Path, metavar="FOLDER", help="the books of the benchmark `quality`")
    parser.add_argument("--kernels", nargs="?", const="", metavar="PREFIX", help="only count these kernels, or all")
    arguments = parser.parse_known_args()[0]
    if arguments.kernels is not None:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        if report.arguments.commit:
            parser.error("--kernels gives only a part of the results. To save them all, use --part step --commit.")
        for preset in PRESETS:
            report_kernels(report, preset, arguments.kernels)
        return report.finish()
    only = arguments.part
    code = 0
    for part in (only,) if only else PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        run_part(report, part)
        code |= report.finish(part)
    return code
