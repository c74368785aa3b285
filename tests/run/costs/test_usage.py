"""Tests that a new node's statement agrees with `spikemesh plan`, which benchmarks compare with real processes."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import spikemesh
from spikemesh.lm.data.estimate import estimate_dataset
from spikemesh.lm.data.listing import DataFile, Listing, Web
from spikemesh.lm.plan.planner import Scenario, plan_run
from spikemesh.lm.plan.usage import estimate_usage
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.capacity import TYPICAL_AGGREGATORS
from spikemesh.run.costs.usage import describe_usage
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.crdt import Settings
from spikemesh.swarm.crdt.aggregates import GOSSIP_BYTES_PER_DAY
from spikemesh.utils.units import format_bytes

LISTING = Listing(origin=Web(), column="text", train=tuple(DataFile(f"{n}.parquet", 2 * 10**9) for n in range(50)))
DATASET = estimate_dataset(LISTING, 1.7 * LISTING.num_bytes)


@pytest.mark.parametrize(
    ("name", "num_workers", "is_public", "round_s"),
    [("sparse-10b", 200, True, 0), ("sparse-10b", 200, True, 3000), ("sparse-1b", 2, False, 0)],
)
def test_statement_agrees_with_the_planner(name: str, num_workers: int, is_public: bool, round_s: float) -> None:
    # The statement holds for any budget, because the admin can raise that.
    preset = load_preset(name, {"train.budget_tokens": 10**12, "outer.round_s": round_s})
    num_parameters = preset.model.layout.num_parameters
    genesis = SimpleNamespace(
        num_coordinates=num_parameters,
        init_bytes=4 * num_parameters,
        outer=preset.outer.to_dict(),
        budget_tokens=preset.train.budget_tokens,
        round_tokens=preset.train.round_tokens,
        is_public=is_public,
        min_round_s=60.0,
        num_fragments=8 if is_public else 1,
    )
    settings = Settings(round_s=round_s or None, round_tokens=preset.train.round_tokens)
    roster = SimpleNamespace(genesis=genesis, settings=settings, sealers=range(TYPICAL_AGGREGATORS))
    config = NodeConfig()
    device = DevicePlan(device="cuda", precision="fp16", micro_batch=1, checkpointing=True)
    usage = estimate_usage(preset.family, preset.train, device, DATASET, num_threads=0, has_mirror=not is_public)
    notice = describe_usage(Path("folder"), roster, config, usage)
    scenario = Scenario(
        num_workers=num_workers,
        mbit=100,
        dataset=DATASET,
        tokens_per_s=usage.tokens_per_s,
        keep_gb=config.keep_gb,
        restore_gb=config.restore_gb,
        is_public=is_public,
        num_aggregators=TYPICAL_AGGREGATORS,
    )
    plan = plan_run(preset, scenario)
    # The statement has room for the history of a year, and the plan for that of its budget.
    growth_bytes = notice.fields["growth_bytes"]
    assert 0 < plan.history_bytes < growth_bytes
    assert notice.fields["disk_bytes"] - growth_bytes == pytest.approx(plan.disk_bytes - plan.history_bytes, rel=0.05)
    assert notice.fields["memory_bytes"] == plan.size.gpu_host_bytes

    if is_public:  # A volunteer reads this before anything else.
        assert not re.search(r"\b(admin|aggregator|guest|member|node|relay|round|worker)", notice.text)

    units = {"MB": 1e6, "GB": 1e9}
    planned = {"down": plan.timing.download_bytes_per_day, "up": plan.timing.upload_bytes_per_day}
    for direction, planned_bytes in planned.items():
        number, unit = re.search(rf"([\d.]+) (\w+) {direction} ", notice.text).groups()
        assert float(number) * units[unit] - GOSSIP_BYTES_PER_DAY == pytest.approx(planned_bytes, rel=0.1)
    if is_public and not round_s:
        data_bytes = format_bytes(30 * notice.fields["data_bytes"])
        assert re.search(f"a month +about 600 GB .*, and {data_bytes} for the dataset", notice.text)
    assert "dataset" not in describe_usage(Path("node"), roster, config, None).text


def test_a_short_run_announces_what_it_needs_until_its_end(tmp_path: Path) -> None:
    def announce(num_tokens: int) -> str:
        run = spikemesh.create(tmp_path / str(num_tokens), preset="tiny", tokens=num_tokens, public=True)
        preset = load_preset("tiny")
        usage = estimate_usage(
            preset.family, preset.train, DevicePlan(micro_batch=1), DATASET, num_threads=1, has_mirror=False
        )
        usage = replace(usage, tokens_per_s=1000.0, cache_bytes=0, data_bytes_per_day=0.0)
        return describe_usage(tmp_path, read_records(run.path).roster, NodeConfig(), usage).text

    assert re.match(r".* 8 min 00 s,\nwith about [\d.]+ MB of disk space and [\d.]+ MB of traffic", announce(480_000))
    assert announce(10**10).startswith("spikemesh will use")
