"""Plans count what audits download and compute, and what assigned text costs a guest."""

from __future__ import annotations

import numpy as np
import pytest

from spikemesh.lm.assigned.plan import ReadingPlan
from spikemesh.lm.data.estimate import DatasetEstimate, estimate_dataset, estimate_plain_dataset
from spikemesh.lm.data.listing import PIECE_BYTES, DataFile, Folder, Listing
from spikemesh.lm.data.pieces import MAX_MEMORY_BYTES
from spikemesh.lm.plan.planner import RunPlan, Scenario, plan_run
from spikemesh.lm.presets import load_preset
from spikemesh.public.aggregator.traffic import ROUNDS_PER_AUDIT
from spikemesh.public.screening.audit import STAGES, count_window_tokens
from spikemesh.public.screening.proofs import AuditLottery, Proof
from spikemesh.run.config.link import HOME_LINK, Link
from spikemesh.swarm.crdt.aggregates import MONTH_S
from tests.ui.cli.conftest import Run

REMOTE = estimate_plain_dataset(10**12)
LOCAL = estimate_dataset(Listing(origin=Folder("/text"), column="", train=(DataFile("a.txt", 10**12),)), 1e12)


def plan(
    preset: str, num_guests: int, dataset: DatasetEstimate | None, *, round_s: float = 0, **fields: object
) -> RunPlan:
    configs = load_preset(preset, {"outer.round_s": round_s, "train.budget_tokens": 10**13})
    return plan_run(configs, Scenario(num_workers=num_guests, mbit=10, is_public=True, dataset=dataset, **fields))


def test_the_lottery_audits_as_often_as_a_plan_expects() -> None:
    lottery = AuditLottery(8, np.random.default_rng(0))
    keys = [bytes([index]) for index in range(20)]
    proofs = dict.fromkeys(keys, Proof(is_established=True, proven_tokens=10**6, speed=1, steps=()))
    num_audits = 0
    for cohort in range(8 * 200):
        for key, chance in lottery.draw(dict.fromkeys(keys, 1), proofs, cohort / 8).chances.items():
            proofs[key] = proofs[key].after_pass(1, chance, cohort / 8)
            num_audits += 1
    assert 200 * len(keys) / num_audits == pytest.approx(ROUNDS_PER_AUDIT, rel=0.08)


@pytest.mark.parametrize("name", ["nano", "dense-25m", "sparse-1b"])
def test_an_audit_downloads_the_pieces_that_its_windows_need(name: str) -> None:
    audit = plan(name, 50, REMOTE).audit
    train = load_preset(name).train
    sizes = {"batch_size": train.batch_size, "seq_len": train.seq_len, "span_sequences": train.tbptt_sequences}
    reading = ReadingPlan(**sizes, num_pieces=1000, num_text_bytes=1000 * PIECE_BYTES, bytes_per_token=4.0)
    window_tokens = count_window_tokens(train.round_tokens + audit.momentum_tokens, audit.num_parameters)
    num_steps = STAGES[-1].num_pairs * window_tokens / reading.step_tokens
    places = reading.draw_places(range(train.inner_steps), num_steps, np.random.default_rng(0))
    assert audit.download_bytes == len({place.visit for place in places}) * PIECE_BYTES


@pytest.mark.parametrize("dataset", [LOCAL, estimate_plain_dataset(MAX_MEMORY_BYTES), None])
def test_a_local_or_small_dataset_costs_audits_time_but_no_traffic(dataset: DatasetEstimate | None) -> None:
    audited = plan("sparse-1b", 50, dataset)
    believed = plan("sparse-1b", 50, dataset, can_audit_dataset=False)
    assert audited.aggregator.download_bytes_per_s == believed.aggregator.download_bytes_per_s
    assert audited.aggregator.time_share > believed.aggregator.time_share
    assert audited.delay.total_s > believed.delay.total_s


def test_audits_leave_one_home_pc_its_slots() -> None:
    crowd = plan("sparse-1b", 200, REMOTE, round_s=300)
    assert crowd.num_waiting == 0 and not crowd.aggregator.is_stretched
    large = plan("sparse-10b", 150, REMOTE)
    assert large.num_waiting == 0 and large.timing.round_s <= 50 * 60


@pytest.mark.parametrize("link", [HOME_LINK, Link(100, 20, monthly_gb=1000)])
def test_the_default_round_of_a_small_model_has_room_for_its_audits(link: Link) -> None:
    result = plan("nano", 100, REMOTE, link=link)
    aggregator = result.aggregator
    assert result.num_waiting == 0 and not aggregator.is_stretched
    assert aggregator.round_s > plan("nano", 100, None, link=link).aggregator.round_s
    assert aggregator.audits_bytes_per_s > 0.5 * aggregator.download_bytes_per_s
    assert not link.monthly_gb or MONTH_S * aggregator.download_bytes_per_s <= 1e9 * link.monthly_gb
    assert plan("nano", 100, REMOTE, link=link, round_s=aggregator.round_s / 4).num_waiting > 0


def test_assigned_text_costs_a_guest_more_disk_space_and_traffic() -> None:
    assigned = plan("sparse-1b", 50, REMOTE)
    streamed = plan("sparse-1b", 50, REMOTE, can_audit_dataset=False)
    assert assigned.disk_bytes > streamed.disk_bytes
    assert assigned.data_traffic_bytes > streamed.data_traffic_bytes


def test_plan_shows_what_audits_download(run: Run) -> None:
    command = "plan", "--public", "--preset", "sparse-1b"
    assert "8.39 MB of the dataset each" in run(*command, "--data-gb", "1000")[1]
    assert "not included" in run(*command)[1]
