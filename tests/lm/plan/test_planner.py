"""Tests that plans follow from the protocol's rules, and of `spikemesh plan`."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from gzip import compress
from pathlib import Path

import numpy as np
import pytest

from spikemesh.lm.data.estimate import estimate_dataset, estimate_plain_dataset
from spikemesh.lm.data.listing import DataFile, Listing, Web
from spikemesh.lm.data.pieces import MAX_CACHE_BYTES
from spikemesh.lm.plan.aggregator import estimate_aggregation_memory_bytes, estimate_host_s
from spikemesh.lm.plan.planner import RunPlan, Scenario, plan_run
from spikemesh.lm.plan.size import estimate_footprint
from spikemesh.lm.plan.speedups import LATE_DELAY, LATE_SPEEDUPS, MEASURED_DELAY, MEASURED_SPEEDUPS, estimate_speedup
from spikemesh.lm.plan.usage import estimate_usage
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train.config import DevicePlan
from spikemesh.lm.train.memory import find_card_gb
from spikemesh.public.aggregator.traffic import MIN_SLOTS
from spikemesh.public.fragments import split_model
from spikemesh.public.limits import CLOSING_SHARE, MIN_UPDATES_PER_BUDGET
from spikemesh.public.screening.short_vector import BYTES_PER_VALUE
from spikemesh.run.config.link import FAST_LINK, HOME_LINK, Link
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import parse_tokens
from spikemesh.run.costs.capacity import FOLLOWER_PROCESS_BYTES, estimate_aggregator_sum_bytes
from spikemesh.swarm.codec import max_delta_bytes
from spikemesh.swarm.codec.delta import MAX_COORDINATES
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.crdt.aggregates import (
    DAYS_PER_MONTH,
    DEFAULT_FRAGMENTS,
    GOSSIP_BYTES_PER_MONTH,
    GUEST_BYTES_PER_MONTH,
    PROTOCOL_OVERHEAD,
    compute_default_round_s,
)
from spikemesh.swarm.ledger.ledger import MIN_BUDGET_DELTAS
from spikemesh.ui.cli.commands.plan import GUEST_MBIT
from spikemesh.utils.coordinates import count_chunks
from testbed import MID_PRESET
from tests.ui.cli.conftest import Run

RESULTS = Path(__file__).parents[3] / "benchmarks" / "results"

SHORT_ROUNDS = {"outer.round_s": 1141}
"""The rounds of `sparse-10b` with which the figures in these tests were measured. The default ones are longer."""

BIGRAMS = """
import spikemesh, torch

class Bigrams(spikemesh.Family):
    def build(self):
        return torch.nn.Embedding(self.vocab_size, self.vocab_size)
"""

REMOTE = estimate_plain_dataset(10**12)


def plan(preset: str = "sparse-10b", overrides: Mapping[str, object] = {}, **changes: object) -> RunPlan:
    scenario = Scenario(**{"num_workers": 200, "mbit": 50, "keep_gb": 4, "link": FAST_LINK, **changes})
    return plan_run(load_preset(preset, overrides), scenario)


def read_results(name: str) -> dict[str, float]:
    return {line["name"]: line["value"] for line in json.loads((RESULTS / f"{name}.json").read_text())["results"]}


def test_every_node_downloads_every_other_update() -> None:
    result = plan()
    assert result.traffic_bytes == pytest.approx(199 * result.size.update_bytes * (1 + PROTOCOL_OVERHEAD))
    assert result.timing.busy_s["network"] == pytest.approx(8 * result.traffic_bytes / 50e6)
    assert plan(num_workers=1).traffic_bytes == 0


@pytest.mark.parametrize(("resource", "mbit"), [("network", 50), ("merging", 10_000)])
def test_the_bottleneck_changes_at_the_saturation_point(resource: str, mbit: float) -> None:
    limit = plan(mbit=mbit).timing.max_workers[resource]
    assert [plan(mbit=mbit, num_workers=count).timing.bottleneck for count in (limit, limit + 1)] == [
        "training",
        resource,
    ]


def test_more_workers_spend_the_budget_sooner_only_until_saturation() -> None:
    small, double, saturated, huge = (plan(num_workers=count) for count in (50, 100, 2000, 4000))
    assert double.timing.duration_s == pytest.approx(small.timing.duration_s / 2, rel=0.01)
    assert huge.timing.duration_s == pytest.approx(saturated.timing.duration_s, rel=0.05)
    assert (
        8 * small.join_bytes / 50e6 < small.timing.join_s < double.timing.join_s < saturated.timing.join_s == math.inf
    )


def test_the_budget_sets_the_duration_and_the_amount_of_text() -> None:
    options = {"tokens_per_s": 1000, "num_workers": 1, "dataset": estimate_plain_dataset(10**12)}
    result = plan("sparse-1b", {"train.budget_tokens": 10**10}, **options)
    assert result.timing.duration_s == pytest.approx(10**10 / 1000, rel=0.01)
    assert result.text_bytes == 4 * 10**10
    assert result.timing.bytes_per_s == pytest.approx(result.text_bytes / result.timing.duration_s, rel=0.001)


def test_the_dataset_adds_to_the_download_and_the_disk_of_workers_only() -> None:
    without = plan()
    listing = Listing(origin=Web(), column="", train=(DataFile("text", 10**12),))
    result = plan(dataset=estimate_dataset(listing, 2 * 10**12))
    timing = result.timing
    days = timing.duration_s / 86_400
    assert timing.upload_bytes_per_day == without.timing.upload_bytes_per_day == without.timing.download_bytes_per_day
    assert timing.upload_bytes_per_day == pytest.approx(result.traffic_bytes * 86_400 / timing.round_s)
    downloaded_bytes = 200 * days * (timing.download_bytes_per_day - timing.upload_bytes_per_day)
    assert downloaded_bytes == pytest.approx(result.text_bytes / 2 / 0.95 * (1 + PROTOCOL_OVERHEAD), rel=0.001)
    assert 0 < result.disk_bytes - without.disk_bytes <= 2e9
    assert result.follower_disk_bytes == without.follower_disk_bytes


def test_each_piece_of_a_large_parquet_file_also_downloads_its_footer() -> None:
    """A file like FineWeb-Edu's has cost 11.5 MB for each piece of 8.4 MB."""
    listing = Listing(origin=Web(), column="", train=(DataFile("a.parquet", 2_150_000_000),))
    estimate = estimate_dataset(listing, 1.7 * listing.num_bytes)
    assert estimate.epoch_download_bytes / listing.num_bytes == pytest.approx(11.5 / 8.4, rel=0.05)


def test_large_gzip_files_are_downloaded_repeatedly_and_small_datasets_once() -> None:
    gzip = estimate_dataset(Listing(origin=Web(), column="", train=(DataFile("a.jsonl.gz", 320 * 10**6),)), 864e6)
    assert gzip.estimate_download_bytes(2 * gzip.train_bytes) == 2 * 3 * gzip.file_bytes
    small = estimate_plain_dataset(10**8)
    assert small.estimate_download_bytes(5 * small.train_bytes) == small.cache_bytes == 10**8


@pytest.mark.parametrize(("num_workers", "epochs"), [(200, 0.1), (200, 1), (1, 0.9), (1, 2.5), (3, 1.5), (3, 7.5)])
def test_the_text_that_is_read_twice_matches_a_simulation(num_workers: int, epochs: float) -> None:
    num_pieces = 30_000
    rng = np.random.default_rng(0)
    reads = []
    for _ in range(num_workers):
        num_left = round(epochs * num_pieces / num_workers)
        while num_left:  # Each epoch of a worker has a new order.
            reads.append(rng.choice(num_pieces, min(num_left, num_pieces), replace=False))
            num_left -= len(reads[-1])
    read = np.concatenate(reads)
    dataset = estimate_plain_dataset(10**9)
    expected = dataset.estimate_repeated_fraction(epochs * dataset.train_bytes, num_workers)
    assert expected == pytest.approx(1 - len(np.unique(read)) / len(read), abs=0.01)


def test_the_assumed_size_of_a_token_grows_with_the_vocabulary() -> None:
    plans = [plan("tiny", {"model.vocab_size": size}) for size in (257, 500, 1024, 10_000, 65_536)]
    sizes = [result.text_bytes / result.num_tokens for result in plans]
    assert sizes[0] == 1 and sizes == sorted(set(sizes)) and sizes[-1] < 5


def test_the_admin_may_be_away_until_the_budget_is_full() -> None:
    result = plan()
    bytes_per_s = 200 * result.size.update_bytes / result.timing.round_s
    spare_bytes = (MIN_BUDGET_DELTAS // 2 - 1) * max_delta_bytes(result.size.num_parameters)
    assert result.timing.sealers_away_s == pytest.approx(spare_bytes / bytes_per_s)
    assert plan(keep_gb=30).timing.sealers_away_s - plan(keep_gb=20).timing.sealers_away_s == pytest.approx(
        10e9 / bytes_per_s
    )


@pytest.mark.parametrize("preset", ["sparse-1b", "sparse-deep", "sparse-10b"])
def test_large_presets_suit_200_workers_at_home(preset: str) -> None:
    """On a slow connection, they still suit 100."""
    assert plan(preset, mbit=20).timing.max_workers["network"] > 100
    assert plan(preset, mbit=40).timing.bottleneck == "training"
    assert plan(preset, {"outer.topk_fraction": 0.25}, mbit=20).timing.bottleneck == "network"


@pytest.mark.parametrize(("name", "device", "tokens_per_s"), [("nano", "cpu", 13_000), ("sparse-10b", "cuda", 2400)])
def test_the_plan_and_a_new_node_share_one_rule_of_thumb(name: str, device: str, tokens_per_s: int) -> None:
    family, train, _ = load_preset(name)
    dataset = estimate_plain_dataset(10**9)
    usage = estimate_usage(family, train, DevicePlan(device=device, micro_batch=1), dataset, num_threads=4)
    speed = plan(name).inputs[0]
    assert speed.value == usage.tokens_per_s == tokens_per_s
    assert "rule of thumb" in speed.note


def test_an_aggregator_needs_main_memory_for_a_copy_of_the_model() -> None:
    result = plan(is_public=True)
    assert result.size.scoring_bytes == pytest.approx(4 * result.size.num_parameters, rel=0.05)
    assert result.aggregator.host_bytes > result.size.follower_bytes + result.size.scoring_bytes


def test_command_prints_a_plan_and_marks_its_inputs(run: Run) -> None:
    command = "plan", "--preset", "sparse-10b", "--workers", "5000", "--tokens", "20B", "--data-gb", "100"
    code, out, _ = run(*command)
    words = " ".join(out.split())
    assert code == 0 and "bottleneck network" in words and "never catches up" in words
    assert "training speed assumed" in words
    assert "raise train.inner_steps" in words

    result = json.loads(run(*command, "--set", "train.inner_steps=4096", "--tokens-per-s", "900", "--json")[1])
    assert result["timing"]["bottleneck"] == "training" and result["num_rounds"] == 1
    assert (result["inputs"][0]["value"], result["inputs"][0]["origin"]) == (900, "measured")
    assert run(*command, "--data", ".")[0] == 2
    assert run("plan", "--mbit", "nan")[0] == run("plan", "--mbit", "0")[0] == 2


def test_a_guests_traffic_stays_within_its_limit_in_any_swarm() -> None:
    few = plan(is_public=True, num_workers=3, num_aggregators=3)
    huge = plan(is_public=True, num_workers=2000, num_aggregators=32)
    daily_bytes = [result.timing.download_bytes_per_day + result.timing.upload_bytes_per_day for result in (few, huge)]
    limit_bytes = (GUEST_BYTES_PER_MONTH - GOSSIP_BYTES_PER_MONTH) / DAYS_PER_MONTH
    assert daily_bytes[0] < daily_bytes[1] <= limit_bytes
    assert daily_bytes[1] == pytest.approx(limit_bytes, rel=0.01)
    assert plan(is_public=True, mbit=0.5).timing.join_s == math.inf


def test_a_guests_round_is_set_by_time() -> None:
    options = {"is_public": True, "num_aggregators": 3}
    default = plan(tokens_per_s=2000, **options)
    fast = plan(tokens_per_s=8000, **options)
    assert default.timing.round_s == fast.timing.round_s == compute_default_round_s(default.size.num_parameters, 3)
    assert fast.round_tokens == pytest.approx(4 * default.round_tokens)
    assert plan("sparse-10b", {"train.inner_steps": 7}, tokens_per_s=2000, **options).timing == default.timing

    longer = plan("sparse-10b", {"outer.round_s": 2 * default.timing.round_s}, tokens_per_s=2000, **options)
    assert longer.num_rounds == pytest.approx(default.num_rounds / 2, abs=1)
    assert longer.timing.download_bytes_per_day == pytest.approx(default.timing.download_bytes_per_day / 2)

    stretched = plan("sparse-10b", {"outer.round_s": 10}, **options)
    assert stretched.aggregator.is_stretched and not default.aggregator.is_stretched
    assert stretched.aggregator.time_share == CLOSING_SHARE and stretched.timing.round_s > 10


def test_a_guest_trains_on_no_more_than_an_update_may_claim() -> None:
    capped = plan(
        "sparse-10b", {"train.budget_tokens": 4_000_000 * MIN_UPDATES_PER_BUDGET}, is_public=True, tokens_per_s=9000
    )
    assert capped.is_capped and capped.round_tokens == 4_000_000
    assert not plan(is_public=True).is_capped


@pytest.mark.parametrize("num_workers", [8, 200])
@pytest.mark.parametrize("options", [(), ("--public", "--aggregators", "3", "--set", "outer.round_s=1141")])
def test_following_the_warning_of_too_few_rounds_ends_it(run: Run, num_workers: int, options: tuple[str, ...]) -> None:
    def print_plan(workers: object, tokens: object, *more: str) -> str:
        return run(
            "plan", "--preset", "sparse-10b", "--workers", str(workers), "--tokens", str(tokens), *options, *more
        )[1]

    budget = num_workers * 250_000_000
    warning = re.search(r"wasted.* to about (\S+) tokens.* at most (\d+) workers", print_plan(num_workers, budget))
    needed_tokens = parse_tokens(warning[1])
    useful_workers = int(warning[2])
    assert "wasted" not in print_plan(num_workers, round(1.01 * needed_tokens))
    assert "wasted" in print_plan(num_workers, round(0.98 * needed_tokens))
    assert "wasted" not in print_plan(useful_workers, budget)
    assert "wasted" in print_plan(useful_workers + 1, budget)
    assert "wasted" not in print_plan(1, 10_000_000)


def test_the_quoted_speedups_are_those_of_the_benchmark() -> None:
    for quoted in MEASURED_SPEEDUPS:
        part = {20: "short", 240: quoted.model}[quoted.num_rounds]
        measured = read_results(f"speedup.{part}")[f"{quoted.worker}s{quoted.num_workers}.speedup"]
        assert quoted.speedup == round(measured, 1), quoted
    for quoted in LATE_SPEEDUPS:
        part = {20: "short", 240: quoted.model}[quoted.num_rounds]
        measured = read_results(f"speedup.{part}.late")[f"guests{quoted.num_workers}_late.speedup"]
        assert quoted.speedup == round(measured, 1), quoted


def test_long_rounds_lower_the_estimate_to_their_measured_speedup() -> None:
    measured = read_results("speedup.long_rounds")["guests16_lone_rate.speedup"]
    estimates = [estimate_speedup(16, 60, MEASURED_DELAY, num_batches) for num_batches in (0, 11, 30, 64, 1000)]
    assert estimates[0] == estimates[1] > estimates[2] > estimates[3] == estimates[4]
    assert estimates[3] == pytest.approx(round(measured, 1))
    lone = read_results("speedup.long_rounds")["guests1_lone_rate.speedup"]
    assert estimate_speedup(1, 60, MEASURED_DELAY, 64) == pytest.approx(round(lone, 2))


def test_the_speedups_were_measured_with_the_simulated_delay() -> None:
    emulated = json.loads((RESULTS / "speedup" / "spiking.guests32.json").read_text())["inputs"]
    simulated = read_results("public_run.delay")
    assert (emulated["aggregators"], emulated["fragments"]) == (1, simulated["1b_50.fragments"])
    assert simulated["1b_50.delay"] <= emulated["delay"] == MEASURED_DELAY <= 1.2 * simulated["1b_50.delay"]


def test_the_estimated_speedup_passes_through_the_measured_ones_and_never_exceeds_them() -> None:
    early = [result for result in MEASURED_SPEEDUPS if (result.worker, result.model) == ("guest", "spiking")]
    for results, delay in ((early, MEASURED_DELAY), (LATE_SPEEDUPS, LATE_DELAY)):
        for result in results:
            assert estimate_speedup(result.num_workers, result.num_rounds, delay) == pytest.approx(result.speedup)
    assert estimate_speedup(10**6, 10**6, 0.0) <= max(result.speedup for result in early) + 1e-9
    assert estimate_speedup(10, 100, 100.0) >= 1


@pytest.mark.parametrize(
    ("row", "preset"), [("1b_50", "sparse-1b"), ("1b_200", "sparse-1b"), ("10b_150", "sparse-10b")]
)
def test_the_estimated_delay_matches_the_simulator(row: str, preset: str) -> None:
    """If this fails after the benchmark has run again, fit the constants of `lm/plan/delay.py` to it."""
    measured = read_results("public_run.delay")
    round_s = 60 * measured[f"{row}.round"]
    overrides = {"outer.round_s": round_s, "outer.fragments": int(measured[f"{row}.fragments"])}
    num_guests = int(measured[f"{row}.guests"])
    result = plan(
        preset, overrides, is_public=True, num_workers=num_guests, mbit=GUEST_MBIT, link=HOME_LINK, dataset=REMOTE
    )
    assert result.delay.total_s / round_s == pytest.approx(measured[f"{row}.delay"], rel=0.2)


def test_fragments_and_faster_uplinks_shorten_the_delay_and_raise_the_speedup() -> None:
    def plan_1b(num_fragments: int, mbit: float) -> RunPlan:
        overrides = {"outer.round_s": 300, "outer.fragments": num_fragments, "train.budget_tokens": 10**11}
        return plan("sparse-1b", overrides, is_public=True, num_workers=50, mbit=mbit, link=HOME_LINK)

    slow = plan_1b(1, 10)
    for better in (plan_1b(8, 10), plan_1b(1, 50)):
        assert better.delay.total_s < slow.delay.total_s and better.speedup > slow.speedup


def test_one_aggregator_is_enough_for_a_few_guests_of_a_small_model() -> None:
    assert plan("nano", is_public=True, num_workers=3, tokens_per_s=700, link=HOME_LINK).num_waiting == 0


def test_guests_without_a_slot_do_not_shorten_a_run() -> None:
    crowded = plan("sparse-10b", SHORT_ROUNDS, is_public=True, link=Link(10, 10))
    num_slots = crowded.aggregator.num_slots
    assert crowded.num_waiting == 200 - num_slots > 0 and crowded.aggregator.slowdown == 1
    assert (
        crowded.timing
        == plan("sparse-10b", SHORT_ROUNDS, is_public=True, link=Link(10, 10), num_workers=num_slots).timing
    )


@pytest.mark.parametrize("slow", [{"link": Link(16, 1)}, {"link": Link(1, 16)}, {"mbit": 0.5}])
def test_a_connection_that_cannot_keep_up_lengthens_a_public_run(slow: dict[str, object]) -> None:
    options = {"overrides": SHORT_ROUNDS, "is_public": True, "num_workers": MIN_SLOTS}
    assert plan(**options, **slow).timing.duration_s > 2 * plan(**options).timing.duration_s


def test_the_plan_of_one_pc_matches_the_simulator() -> None:
    aggregator = plan(
        "sparse-1b", {"outer.round_s": 300}, is_public=True, num_workers=50, link=HOME_LINK, dataset=REMOTE
    ).aggregator
    assert 200 <= aggregator.num_slots == read_results("public_run.one_pc")["crowd.slots"]
    measured = read_results("public_run.delay")
    download_gb = measured["1b_50.download"] * (1 - measured.get("1b_50.audits_share", 0))  # Version 3 had audits.
    assert 86_400 * aggregator.download_bytes_per_s / 1e9 == pytest.approx(download_gb, rel=0.15)
    assert 86_400 * aggregator.upload_bytes_per_s / 1e9 == pytest.approx(measured["1b_50.upload"], rel=0.15)
    assert 86_400 * aggregator.relay_bytes_per_s / 1e9 == pytest.approx(measured["1b_50.relay"], rel=0.15)


def test_the_plan_of_a_small_run_matches_the_real_processes() -> None:
    measured = read_results("readme_example.1b")
    budget_tokens = 2 * round(measured["rounds"]) * load_preset("sparse-1b").train.round_tokens
    result = plan("sparse-1b", {"train.budget_tokens": budget_tokens}, is_public=True, num_workers=2, link=HOME_LINK)
    aggregator = result.aggregator
    # The measured run never held two large sealed sums at once.
    sum_bytes = estimate_footprint(load_preset("sparse-1b")).as_aggregate(1).estimate_snapshot_bytes(result.num_rounds)
    estimates = {
        "guest.upload": result.upload_bytes,
        "aggregator.upload": aggregator.round_s * aggregator.upload_bytes_per_s,
        "aggregator.disk": result.aggregator_disk_bytes - sum_bytes,
        "newcomer.memory": result.size.follower_bytes,
        "join": result.join_bytes,
    }
    assert estimates == pytest.approx({name: measured[name] for name in estimates}, rel=0.25)


def test_following_the_advice_on_capacity_and_on_a_short_budget_ends_the_warnings(run: Run) -> None:
    command = "plan", "--public", "--preset", MID_PRESET, "--workers", "50", "--set", "outer.round_s=5"
    out = run(*command)[1]
    assert (
        "would wait" in out and "would wait" not in run(*command, "--set", re.search(r"outer.round_s=\d+", out)[0])[1]
    )
    assert "is spent after" not in run(*command, "--tokens", re.search(r"a day takes (\S+)", out)[1])[1]


def test_the_plan_of_a_public_run_matches_the_simulator() -> None:
    result = plan("sparse-10b", SHORT_ROUNDS, is_public=True, num_aggregators=3)
    assert result.timing.download_bytes_per_day / 1e9 == pytest.approx(27.0, rel=0.1)
    assert 86_400 * result.aggregator.download_bytes_per_s / 1e9 == pytest.approx(532, rel=0.15)


def test_an_aggregators_costs_are_near_those_that_were_measured() -> None:
    overrides = {**SHORT_ROUNDS, "outer.fragments": 1}
    whole_model = plan("sparse-10b", overrides, is_public=True, num_aggregators=3)
    assert whole_model.aggregator.time_share == pytest.approx(0.212, rel=0.15)
    assert estimate_host_s(1, 1, 0) == pytest.approx(91e-9, rel=0.15)
    # That aggregator had its sums, the remainder, the gradient, its trials and its cohorts on disk.
    preset = load_preset("sparse-10b")
    memory_bytes = FOLLOWER_PROCESS_BYTES + estimate_aggregation_memory_bytes(preset, cohort_updates=0)
    memory_bytes -= estimate_aggregator_sum_bytes(preset.family.num_parameters)
    held_bytes = (2 * 2 + 4 * 6 / 8) * preset.family.num_parameters
    assert FOLLOWER_PROCESS_BYTES < memory_bytes - held_bytes < 845e6


def test_a_billion_trainable_parameters_fit_the_computers_of_guests_and_organizer() -> None:
    config = NodeConfig()
    result = plan("dense-1b", is_public=True, num_workers=50, mbit=20, link=HOME_LINK, restore_gb=config.restore_gb)
    aggregator = result.aggregator
    assert result.size.num_parameters > 1.08e9 and result.scenario.keep_gb == config.keep_gb
    assert result.size.gpu_host_bytes <= 12e9
    assert result.disk_bytes - result.cache_bytes + MAX_CACHE_BYTES <= 40e9
    assert aggregator.cohort_updates == 50 and not aggregator.is_stretched and aggregator.slowdown == 1
    assert aggregator.host_bytes + BYTES_PER_VALUE * result.size.num_parameters <= 20e9  # A momentum would fit too.
    assert find_card_gb(aggregator.device_bytes) <= 12
    assert 10 * 365 * aggregator.written_bytes_per_day <= 300e12  # The rated endurance of a 500 GB SSD.


def test_the_formats_have_room_for_a_billion_parameters() -> None:
    family = load_preset("dense-1b").family
    fragments = split_model(family.tensors, DEFAULT_FRAGMENTS)
    assert [spec.shape for fragment in fragments for spec in fragment.tensors] == [
        spec.shape for spec in family.tensors
    ]
    assert max(fragment.num_coordinates for fragment in fragments) < 1.1 * family.num_parameters / DEFAULT_FRAGMENTS
    assert family.num_parameters < MAX_COORDINATES
    assert 64 * count_chunks(family.num_parameters) < MAX_MANIFEST_BYTES / 2  # A chunk's hash and size take less.


def test_command_plans_a_public_run(run: Run) -> None:
    command = "plan", "--preset", "sparse-10b", "--workers", "200"
    code, out, _ = run(*command, "--public", "--link", "1/1", "--set", "outer.round_s=1141")
    assert code == 0 and "Each aggregator" in out and "cannot keep up" in out
    assert "inner_steps" not in out
    result = json.loads(run(*command, "--public", "--json")[1])
    assert result["aggregator"]["num_aggregators"] == 1
    for link in ("100", "0/20", "nan/1", "1/2/3"):
        assert run(*command, "--public", "--link", link)[0] == 2
    assert run(*command, "--aggregators", "3")[0] == 2


def test_command_measures_a_local_dataset(run: Run, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("a" * 1000)
    (tmp_path / "b.txt.gz").write_bytes(compress(b"b" * 3000))
    result = json.loads(run("plan", "--preset", "tiny", "--tokens", "1M", "--data", tmp_path, "--json")[1])
    assert result["scenario"]["dataset"]["file_bytes"] < result["scenario"]["dataset"]["train_bytes"] == 0.95 * 4000
    assert result["data_traffic_bytes"] == 0 and result["repeated_fraction"] > 0.99


def test_command_says_how_to_measure_an_unknown_speed(run: Run) -> None:
    code, out, _ = run("plan", "--set", "train.batch_size=2")
    assert code == 0 and "doctor --bench --preset nano --set train.batch_size=2`" in out
    assert "doctor --bench" not in run("plan", "--tokens-per-s", "100")[1]


def test_command_plans_a_dense_model_from_its_file(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "bigrams.py"
    path.write_text(BIGRAMS)
    code, out, _ = run("plan", "--model", path, "--set", "model.vocab_size=300", "--public")
    assert code == 0 and "90,000 parameters" in out
    assert "doctor --bench --model" in out and "trainable" not in out and "neurons" not in out
    assert "would send 12.8 times as much" in run("plan", "--preset", "sparse-1b")[1]

    broken = tmp_path / "broken.py"
    broken.write_text(BIGRAMS.replace("Embedding", "Linear"))
    code, _, err = run("plan", "--model", broken)
    assert code != 0 and "family 'broken' has failed" in err


@pytest.mark.parametrize(("tokens", "is_warned"), [("100k", True), ("100B", False)])
def test_init_repeats_the_warning_of_too_few_rounds(
    run: Run, tmp_path: Path, text: Path, tokens: str, is_warned: bool
) -> None:
    options = ("--public", "--preset", "tiny", "--tokens", tokens)
    planned = re.findall("Warning: the budget lasts only.*", run("plan", *options, "--workers", "5")[1])

    code, output, *_ = run("init", tmp_path / "run", *options, "--guests", "5", "--data", text)

    assert code == 0 and len(planned) == is_warned
    assert re.findall("Warning: the budget lasts only.*", output) == planned


@pytest.mark.parametrize(("num_steps", "extrapolates"), [(64, False), (500, True)])
def test_plan_says_if_its_rounds_are_longer_than_the_measured_ones(
    run: Run, num_steps: int, extrapolates: bool
) -> None:
    output = run("plan", "--preset", "nano", "--set", f"train.inner_steps={num_steps}")[1]

    assert (f"extrapolates: a round has {num_steps} batches" in " ".join(output.split())) == extrapolates
    assert "times as large" not in output and "times as large" in run("plan", "--preset", "dense-25m")[1]
