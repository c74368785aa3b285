"""Default rounds keep a guest within its monthly traffic, and give a slot to each guest that is expected."""

from __future__ import annotations

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import spikemesh
from spikemesh.lm.plan.default_round import FLOOR_S
from spikemesh.lm.plan.planner import RunPlan, Scenario, plan_run
from spikemesh.lm.plan.speedups import MIN_ROUNDS
from spikemesh.lm.presets import load_preset
from spikemesh.public.aggregator.traffic import MIN_SLOTS, SERVED_COPIES, AggregatorTraffic
from spikemesh.public.signs import Selection
from spikemesh.run.config.link import HOME_LINK, Link
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.crdt import Settings
from spikemesh.swarm.crdt.aggregates import (
    GOSSIP_BYTES_PER_MONTH,
    GUEST_BYTES_PER_MONTH,
    MIN_ROUND_S,
    MONTH_S,
    compute_aggregate_fraction,
    compute_round_s,
    estimate_delta_bytes,
)
from tests.ui.cli.conftest import Run


def plan(preset: str, num_guests: int, link: Link = HOME_LINK, *, round_s: float = 0, tokens: int = 10**13) -> RunPlan:
    configs = load_preset(preset, {"outer.round_s": round_s, "train.budget_tokens": tokens})
    return plan_run(configs, Scenario(num_workers=num_guests, mbit=10, is_public=True, link=link))


@pytest.mark.parametrize("num_coordinates", [10**6, 10**9])
@pytest.mark.parametrize("num_aggregators", [1, 2, 3, 10])
def test_a_guest_uses_its_monthly_traffic_with_any_number_of_aggregators(
    num_coordinates: int, num_aggregators: int
) -> None:
    genesis = SimpleNamespace(num_coordinates=num_coordinates, min_round_s=3.0)
    round_s = compute_round_s(SimpleNamespace(genesis=genesis, settings=Settings(), sealers=range(num_aggregators)))
    received_bytes = num_aggregators * estimate_delta_bytes(
        num_coordinates, compute_aggregate_fraction(num_aggregators)
    )
    sent_bytes = 1.15 * received_bytes + Selection().count_bytes(num_coordinates)
    monthly_bytes = 1.1 * (received_bytes + sent_bytes) * MONTH_S / round_s + GOSSIP_BYTES_PER_MONTH
    assert monthly_bytes == pytest.approx(GUEST_BYTES_PER_MONTH, rel=1e-4)


def test_one_home_pc_has_slots_for_a_large_swarm() -> None:
    assert plan("sparse-1b", 200, round_s=300).num_waiting == 0
    large = plan("sparse-10b", 150)
    assert large.num_waiting == 0 and large.timing.round_s <= 50 * 60


def test_an_aggregators_upload_does_not_grow_with_its_guests() -> None:
    traffic = AggregatorTraffic(num_coordinates=10**8, num_aggregators=1, round_s=300)
    assert traffic.estimate_bytes(200).upload_bytes == traffic.estimate_bytes(SERVED_COPIES).upload_bytes


@pytest.mark.parametrize("link", [Link(10, 10), Link(100, 1), Link(100, 20, monthly_gb=500)])
def test_rounds_are_just_long_enough_for_the_expected_guests(link: Link) -> None:
    result = plan("sparse-1b", 80, link)
    assert result.num_waiting == 0
    assert plan("sparse-1b", 80, link, round_s=0.99 * result.timing.round_s).num_waiting > 0


def test_rounds_leave_a_slow_aggregator_its_time() -> None:
    """A member's round sets the size of the aggregator's sample."""
    configs = load_preset("sparse-1b", {"train.inner_steps": 8192})
    aggregator = plan_run(configs, Scenario(num_workers=50, mbit=10, is_public=True)).aggregator
    assert not aggregator.is_stretched and aggregator.round_s > plan("sparse-1b", 50).aggregator.round_s


def test_a_tiny_model_has_short_rounds_only_in_a_short_run() -> None:
    assert plan("tiny", 50).timing.round_s == FLOOR_S
    assert plan("tiny", 50, tokens=10**6).timing.round_s == MIN_ROUND_S


@pytest.mark.parametrize("tokens", [2 * 10**9, 3 * 10**9, 5 * 10**9])
def test_rounds_below_the_floor_are_short_enough_for_the_budget(tokens: int) -> None:
    timing = plan("tiny", 8, tokens=tokens).timing
    assert MIN_ROUND_S < timing.round_s < FLOOR_S
    assert timing.duration_s / timing.round_s >= MIN_ROUNDS


@pytest.mark.parametrize("round_s", [30, 300, 600, 3000])
def test_an_aggregator_keeps_its_monthly_limit_in_any_rounds(round_s: float) -> None:
    traffic = AggregatorTraffic(num_coordinates=10**8, num_aggregators=1, round_s=round_s)
    num_slots = traffic.count_slots(Link(100, 20, monthly_gb=1000))
    assert sum(traffic.estimate_bytes(num_slots)) * MONTH_S / round_s + GOSSIP_BYTES_PER_MONTH <= 1000e9
    assert MIN_SLOTS <= traffic.count_slots(HOME_LINK) > num_slots


def test_init_chooses_the_rounds_that_plan_shows_and_steering_overrides_them(run: Run, tmp_path: Path) -> None:
    options = "--public", "--preset", "tiny", "--guests", "200", "--link", "50/10", "--monthly-gb", "40"
    planned = json.loads(run("plan", *options, "--json")[1])["aggregator"]
    (tmp_path / "text.txt").write_text(Path(__file__).read_text() * 20)
    code, out, _ = run("init", tmp_path / "run", *options, "--data", tmp_path / "text.txt", "--accept-data")
    assert code == 0 and f"slots for {planned['num_slots']} guests" in out

    created = spikemesh.open(tmp_path / "run")
    assert created.settings().round_s == planned["round_s"] > FLOOR_S
    assert RunFolder(created.path).read_config().choose_link(has_relays=False) == Link(50, 10, monthly_gb=40)
    created.steer(round_s=5)
    assert created.settings().round_s == 5


@pytest.mark.parametrize(
    "options",
    [
        ("--guests", "5"),
        ("--monthly-gb", "100"),
        ("--public", "--monthly-gb", "1"),
        ("--public", "--link", "fast"),
        ("--public", "--guests", "5", "--set", "outer.round_s=60"),
    ],
)
def test_init_refuses_limits_that_are_invalid_or_unused(run: Run, tmp_path: Path, options: tuple[str, ...]) -> None:
    assert run("init", tmp_path / "run", "--preset", "tiny", *options)[0] == 2
    assert not (tmp_path / "run").exists()


def test_plan_shows_what_a_monthly_limit_costs(run: Run) -> None:
    command = "plan", "--public", "--preset", "sparse-1b", "--tokens", "60B", "--monthly-gb", "1500"
    out = run(*command)[1]
    unlimited, limited = re.search(r"without the limit .* about ([\d.]+) instead of ([\d.]+)", out).groups()
    assert float(unlimited) > float(limited) and "would wait" not in out

    num_slots, assignment = re.search(r"with shorter rounds +(\d+) guests .*--set (\S+)\)", out).groups()
    assert f"{50 - int(num_slots)} guests would wait" in run(*command, "--set", assignment)[1]
    code, _, err = run(*command, "--set", "outer.round_s=10")
    assert code == 2 and "slot" in err
