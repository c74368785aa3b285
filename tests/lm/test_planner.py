"""Tests that plans follow from the protocol's rules, and of `spikemesh plan`."""

from __future__ import annotations

import json
import math
import re
import subprocess
import sys
from collections.abc import Mapping

import pytest

from spikemesh.lm.planner import PROTOCOL_OVERHEAD, RunPlan, Scenario, plan_run
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train.speed import T4, guess_costs
from spikemesh.swarm.codec import max_delta_bytes
from spikemesh.swarm.ledger.ledger import MIN_BUDGET_DELTAS
from spikemesh.swarm.roles.sealer import SEAL_DELTAS
from tests.ui.cli.conftest import Run, run  # noqa: F401  a command in this process


def plan(preset: str = "10b", overrides: Mapping[str, object] = {}, **changes: float) -> RunPlan:
    scenario = Scenario(**{"num_workers": 200, "mbit": 50, "data_gb": 100, "keep_gb": 4, **changes})
    return plan_run(load_preset(preset, overrides), scenario)


def test_every_node_downloads_every_other_update() -> None:
    result = plan()
    assert result.traffic_bytes == pytest.approx(199 * result.size.update_bytes * (1 + PROTOCOL_OVERHEAD))
    assert result.busy_s["network"] == pytest.approx(8 * result.traffic_bytes / 50e6)
    assert plan(num_workers=1).traffic_bytes == 0


@pytest.mark.parametrize(("resource", "mbit"), [("network", 50), ("merging", 10_000)])
def test_the_bottleneck_changes_at_the_saturation_point(resource: str, mbit: float) -> None:
    limit = plan(mbit=mbit).max_workers[resource]
    assert [plan(mbit=mbit, num_workers=count).bottleneck for count in (limit, limit + 1)] == ["training", resource]


def test_more_workers_help_only_until_saturation() -> None:
    small, double, saturated, huge = (plan(num_workers=count) for count in (50, 100, 2000, 4000))
    assert double.duration_s == pytest.approx(small.duration_s / 2, rel=0.01)
    assert huge.duration_s == pytest.approx(saturated.duration_s, rel=0.05)
    assert 8 * small.join_bytes / 50e6 < small.join_s < double.join_s < saturated.join_s == math.inf


def test_the_admin_may_be_away_until_the_budget_is_full() -> None:
    result = plan()
    bytes_per_s = 200 * result.size.update_bytes / result.round_s
    spare_bytes = (MIN_BUDGET_DELTAS - SEAL_DELTAS - 1) * max_delta_bytes(result.size.num_parameters)
    assert result.sealers_away_s == pytest.approx(spare_bytes / bytes_per_s)
    assert plan(keep_gb=30).sealers_away_s - plan(keep_gb=20).sealers_away_s == pytest.approx(10e9 / bytes_per_s)


@pytest.mark.parametrize("preset", ["1b", "1b-deep", "10b"])
def test_large_presets_suit_200_workers_at_home(preset: str) -> None:
    """On a slow connection, they still suit 100."""
    assert plan(preset, mbit=20).max_workers["network"] > 100
    assert plan(preset, mbit=40).bottleneck == "training"
    assert plan(preset, {"outer.topk_fraction": 0.25}, mbit=20).bottleneck == "network"


@pytest.mark.parametrize("preset", ["25m", "1b", "1b-deep", "10b"])
def test_the_formula_is_close_to_the_counted_speed(preset: str) -> None:
    config, train_config, _ = load_preset(preset)
    guessed = train_config.batch_size * train_config.seq_len / T4.estimate_s(guess_costs(config, train_config))
    assert guessed == pytest.approx(plan(preset).inputs[0].value, rel=0.25)


def test_the_listed_counts_and_rates_bound_the_speed() -> None:
    """A step takes at least as long as its scarcest resource needs, and at most as long as all of them in turn."""
    value = {item.name: item.value for item in plan("1b").inputs}
    times_s = [
        value["memory traffic"] / value["memory bandwidth"],
        value["fp16 products"] / value["fp16 speed"] / 1e3,
        value["kernel launches"] * value["time per launch"] / 1e6,
    ]
    assert max(times_s) < 64 * 256 / value["training speed"] < sum(times_s)


def test_command_prints_a_plan_and_marks_its_inputs(run: Run) -> None:  # noqa: F811
    command = "plan", "--preset", "10b", "--workers", "5000", "--data-gb", "100"
    code, out, _ = run(*command)
    words = " ".join(out.split())
    assert code == 0 and "bottleneck network" in words and "never catches up" in words
    assert "training speed estimated" in words and "memory traffic counted" in words
    assert "raise train.inner_steps" in words

    result = json.loads(run(*command, "--set", "train.inner_steps=4096", "--tokens-per-s", "900", "--json")[1])
    assert result["bottleneck"] == "training" and result["num_rounds"] == 1
    assert (result["inputs"][0]["value"], result["inputs"][0]["origin"]) == (900, "measured")
    assert run("plan", "--mbit", "nan")[0] == run("plan", "--mbit", "0")[0] == 2


def test_command_needs_no_optional_package() -> None:
    block = "import sys; sys.modules.update(torch=None, iroh=None, cryptography=None)"
    script = f"{block}; from spikemesh.ui.cli import main; main()"
    out = subprocess.check_output([sys.executable, "-c", script, "plan", "--preset", "10b"], text=True)
    assert re.search(r"memory traffic +assumed .* from a formula; install torch to count", out)
