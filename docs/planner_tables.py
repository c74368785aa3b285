"""An MkDocs hook that replaces each `<!-- planner: NAME -->` with a table of estimates for `sparse-10b`."""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from spikemesh.lm.data.estimate import estimate_plain_dataset
from spikemesh.lm.plan.planner import RunPlan, Scenario, plan_run
from spikemesh.lm.plan.speedups import MEASURED_SPEEDUPS
from spikemesh.lm.presets import load_preset
from spikemesh.run.config.link import FAST_LINK
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.utils.units import format_count, format_tokens

DATA_GB = 1000
NUM_AGGREGATORS = 3
SCENARIO = Scenario(
    num_workers=200,
    mbit=50,
    dataset=estimate_plain_dataset(DATA_GB * 10**9),
    restore_gb=NodeConfig().restore_gb,
)

COLUMNS: Mapping[str, Callable[[RunPlan], str]] = {
    "download per day (GB)": lambda plan: f"{plan.timing.download_bytes_per_day / 1e9:,.0f}",
    "round (min)": lambda plan: _format_minutes(plan.timing.round_s),
    "connection busy (%)": lambda plan: f"{100 * plan.timing.busy_s['network'] / plan.timing.round_s:.0f}",
    "time to join (min)": lambda plan: _format_minutes(plan.timing.join_s),
    "sealers may be away (min)": lambda plan: _format_minutes(plan.timing.sealers_away_s),
    "rounds": lambda plan: f"{plan.num_rounds:,}",
    "days that the budget lasts": lambda plan: f"{plan.timing.duration_s / 86_400:,.1f}",
    "bottleneck": lambda plan: plan.timing.bottleneck,
}


def on_page_markdown(markdown: str, **_: Any) -> str:
    return re.sub(r"<!-- planner: (\w+) -->", lambda marker: TABLES[marker[1]](), markdown)


def render_node() -> str:
    plan = _plan()
    rows = (
        ("Worker with a GPU", plan.size.gpu_bytes, plan.size.gpu_host_bytes, plan.disk_bytes),
        ("Worker on a CPU", 0, plan.size.train_bytes, plan.disk_bytes),
        ("Node with `--no-train`", 0, plan.size.follower_bytes, plan.follower_disk_bytes),
    )
    cells = ((name, *(f"{size / 1e9:.1f}" if size else "" for size in sizes)) for name, *sizes in rows)
    return _format_table(("node", "GPU memory (GB)", "main memory (GB)", "disk (GB)"), cells)


def render_swarm() -> str:
    plans = {f"{count:,}": _plan(num_workers=count) for count in (10, 30, 100, 300, 1000, 3000, 10_000)}
    budget = f"{format_tokens(_plan().num_tokens)} tokens from {DATA_GB:,} GB of text"
    caption = f"These runs train on {budget}, with connections of {SCENARIO.mbit:g} Mbit/s."
    return f"{caption}\n\n{_format_plans('workers', plans)}"


def render_saturation() -> str:
    limits = {mbit: _plan(mbit=mbit).timing.max_workers for mbit in (10, 20, 50, 100, 1000)}
    rows = ((f"{mbit:,}", f"{limit['network']:,}", f"{limit['merging']:,}") for mbit, limit in limits.items())
    return _format_table(("connection (Mbit/s)", "workers that saturate it", "workers that saturate a core"), rows)


def render_settings() -> str:
    small = load_preset("dense-25m")
    small_round_sequences = small.train.inner_steps * small.train.batch_size
    short = {"train.inner_steps": small_round_sequences // load_preset("sparse-10b").train.batch_size}
    dense = {"outer.topk_fraction": small.outer.topk_fraction}
    settings = {
        "`sparse-10b`": {},
        "Updates of `dense-25m`": dense,
        "Rounds of `dense-25m`": short,
        "Both": short | dense,
    }
    return _format_plans("settings", {name: _plan(overrides) for name, overrides in settings.items()})


def render_public() -> str:
    rows = []
    for count in (10, 50, 200):
        plan = _plan(num_workers=count, is_public=True, num_aggregators=NUM_AGGREGATORS, link=FAST_LINK)
        timing = plan.timing
        guest_gb = f"{timing.download_bytes_per_day / 1e9:.0f}", f"{timing.upload_bytes_per_day / 1e9:.0f}"
        aggregator_mbit = f"{8 * plan.aggregator.download_bytes_per_s / 1e6:.0f}"
        rows.append((str(count), _format_minutes(timing.round_s), f"{plan.num_rounds:,}", *guest_gb, aggregator_mbit))
    guest_headings = "guest's download per day (GB)", "its upload (GB)"
    headings = "guests", "round (min)", "rounds", *guest_headings, "aggregator's download (Mbit/s)"
    caption = f"These runs have {NUM_AGGREGATORS} aggregators, and train on {format_tokens(plan.num_tokens)} tokens."
    return f"{caption}\n\n{_format_table(headings, rows)}"


def render_speedups() -> str:
    rows = (
        (format_count(result.num_workers, result.worker), result.model, str(result.num_rounds), f"{result.speedup:.1f}")
        for result in MEASURED_SPEEDUPS
    )
    return _format_table(("swarm", "model", "rounds", "speedup"), rows)


def render_inputs() -> str:
    rows = ((item.name, item.quantity, item.origin, item.note) for item in _plan().inputs)
    return _format_table(("input", "value", "origin", "note"), rows, align="---")


TABLES = {
    "node": render_node,
    "swarm": render_swarm,
    "saturation": render_saturation,
    "settings": render_settings,
    "public": render_public,
    "speedups": render_speedups,
    "inputs": render_inputs,
}


def _plan(overrides: Mapping[str, object] = {}, **changes: float) -> RunPlan:
    return plan_run(load_preset("sparse-10b", overrides), replace(SCENARIO, **changes))


def _format_minutes(seconds: float) -> str:
    return f"{seconds / 60:,.0f}" if math.isfinite(seconds) else "never"


def _format_plans(heading: str, plans: Mapping[str, RunPlan]) -> str:
    rows = ((label, *(format_cell(plan) for format_cell in COLUMNS.values())) for label, plan in plans.items())
    return _format_table((heading, *COLUMNS), rows)


def _format_table(headings: Sequence[str], rows: Iterable[Sequence[str]], align: str = "--:") -> str:
    lines = headings, ("---", *[align] * (len(headings) - 1)), *rows
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
