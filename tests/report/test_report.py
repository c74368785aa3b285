"""Tests for the demo report's JSON file, its targets and its terminal summary."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path

import msgspec
import pytest

from spikemesh.errors import InvalidData, StoreError
from spikemesh.report.report import format_summary_lines, read_report, show_report, write_report
from spikemesh.report.schema import LossReport, meets_targets, run_checks
from tests.report.samples import DIGEST, make_hostile_report, make_node_report, make_report


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("report")
    write_report(path, make_report())
    return path


# The JSON file


def test_round_trip(folder: Path) -> None:
    assert read_report(folder) == make_report()


def test_json_field_names(folder: Path) -> None:
    data = json.loads((folder / "report.json").read_text())
    assert [entry["digest"] for entry in data["nodes"]] == [DIGEST] * 5
    losses = [data["loss"][key] for key in ("merged_nats", "single_worker_nats", "centralized_nats")]
    assert losses == [1.751, 1.882, 1.702]
    assert (data["wire"]["bytes_per_parameter"], data["wire"]["fp32_bytes_per_parameter"]) == (0.1834, 4.0)
    assert (data["density"], data["train_seconds"], data["peak_rss_bytes"]) == (0.0703, 212.0, 705_000_000)
    assert data["spike_rate"] == {"block0.mix": 0.1453, "block0.hidden": 0.0512}


def test_unpaired_surrogate_in_sample_is_replaced(tmp_path: Path) -> None:
    write_report(tmp_path, make_report(sample="ab\udcffc", history=[]))
    assert read_report(tmp_path).sample == "ab?c"


def test_missing_and_damaged_reports_raise_different_errors(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="There is no report"):
        read_report(tmp_path)
    for damaged in (b"{", b'{"spikemesh": 1}', b"\xff"):
        (tmp_path / "report.json").write_bytes(damaged)
        with pytest.raises(InvalidData, match="not a report"):
            read_report(tmp_path)


# Targets


def test_good_run_meets_all_targets() -> None:
    assert meets_targets(make_report())
    assert all(check.holds for check in run_checks(make_report()))


@pytest.mark.parametrize(
    ("changed", "name"),
    [
        ({"nodes": [make_node_report(1), make_node_report(2, digest="00" * 32)]}, "distinct digests at the end"),
        ({"nodes": []}, "distinct digests at the end"),
        (
            {"loss": LossReport(merged_nats=2.0, single_worker_nats=2.2, centralized_nats=1.9, gap_closed=0.7)},
            "held-out loss of the merged model",
        ),
        (
            {"loss": LossReport(merged_nats=1.85, single_worker_nats=1.9, centralized_nats=1.84, gap_closed=0.8)},
            "gain over the single-worker baseline",
        ),
        (
            {"loss": LossReport(merged_nats=1.8, single_worker_nats=1.9, centralized_nats=1.7, gap_closed=0.5)},
            "gap closed between the two baselines",
        ),
        ({"peak_rss_bytes": 1_500_000_001}, "peak memory of one volunteer"),
        ({"train_seconds": 360.1}, "training time, baselines included"),
    ],
)
def test_each_target_fails_independently(changed: dict[str, object], name: str) -> None:
    failing = [check.name for check in run_checks(make_report(**changed)) if not check.holds]
    assert failing == [name]
    assert not meets_targets(make_report(**changed))


def test_transport_size_is_required_and_encoded_size_is_not() -> None:
    wire = make_report().wire
    oversized = make_report(wire=msgspec.structs.replace(wire, bytes_per_parameter=0.25))
    assert [check.name for check in run_checks(oversized) if not check.holds] == [
        "bytes per parameter in each contribution"
    ]
    assert meets_targets(oversized)
    assert not meets_targets(make_report(wire=msgspec.structs.replace(wire, transport_bytes_per_parameter=0.41)))


def test_nan_loss_misses_targets_and_still_renders(tmp_path: Path) -> None:
    bad = make_report(
        loss=LossReport(
            merged_nats=math.nan, single_worker_nats=math.nan, centralized_nats=math.nan, gap_closed=math.nan
        )
    )
    assert not meets_targets(bad)
    write_report(tmp_path, bad)
    assert "3 of 7 targets not met" in (tmp_path / "report.html").read_text()


# The terminal summary


def test_summary_contains_every_result() -> None:
    text = "\n".join(format_summary_lines(make_report()))
    for expected in (
        "9b" * 32,
        f"volunteer-2   {DIGEST} · killed and restarted",
        f"volunteer-5   {DIGEST} · joined late, loaded a snapshot",
        "5 volunteers ended with 1 digest (hash of the weights) · target: at most 1 ✓",
        "2.526 bits per byte (bpb) for the merged model · target: below 2.89 ✓",
        "2.715 bpb for one volunteer alone; the merged model is 0.189 below that · target: at least 0.12 ✓",
        "2.455 bpb for one process with four times a volunteer's batch size",
        "72.8 % of the way from single-worker to centralized · target: at least 60 % ✓",
        "0.183 bytes per parameter in each update, 21.8 times smaller than fp32 (4 bytes)",
        "17.8 times smaller than fp32 · target: at most 0.40 ✓",
        "7.0 % of the entries",
        "block0.mix     0.145",
        "block0.hidden  0.051",
        "705 MB peak",
        "3 min 32 s of training, baselines included · target: at most 6 min 00 s ✓",
        "8 min 14 s in total",
        "│ def __init__(self):",
    ):
        assert expected in text


def test_summary_reports_a_worse_merged_model() -> None:
    worse = make_report(
        loss=LossReport(merged_nats=1.95, single_worker_nats=1.9, centralized_nats=1.84, gap_closed=-0.05 / 0.06)
    )
    assert "the merged model is 0.072 above that · target: at least 0.12 ✗" in "\n".join(format_summary_lines(worse))


def test_summary_is_sanitized_and_names_missed_targets(capsys: pytest.CaptureFixture[str]) -> None:
    show_report(Path("runs/demo"), msgspec.structs.replace(make_hostile_report(), train_seconds=1000.0))
    out = capsys.readouterr().out
    assert not re.search(
        r"[\x00-\x09\x0b-\x1f\x7f-\x9f\u202e]", out + "".join(format_summary_lines(make_hostile_report()))
    )
    assert "not met: training time, baselines included" in " ".join(out.split())
    assert "runs/demo/report.html" in out
