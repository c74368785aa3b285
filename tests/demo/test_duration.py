"""Tests of how the demo chooses and reports its length, and of how it tracks the baselines."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from spikemesh.demo.baselines import STALL_TIMEOUT_S, track_progress
from spikemesh.demo.duration import MAX_DURATION_S, MIN_ROUNDS, Workload, choose_length, estimate_duration_s
from spikemesh.errors import SpikemeshError
from spikemesh.report.report import format_summary_lines, read_report, show_report, write_report
from spikemesh.report.schema import Report, RunLength, meets_targets, run_checks
from spikemesh.report.wording import describe_length
from tests.report.samples import make_report

WORKLOAD = Workload(num_rounds=48, inner_steps=20, num_cores=2)


def make_shortened_report() -> Report:
    sample_report = make_report(
        length=choose_length(0.442, WORKLOAD), num_rounds=choose_length(0.442, WORKLOAD).num_rounds
    )
    return msgspec.structs.replace(
        sample_report, loss=msgspec.structs.replace(sample_report.loss, merged_nats=2.4, gap_closed=None)
    )


# Choosing the length


def test_a_fast_machine_trains_all_rounds() -> None:
    length = choose_length(0.050, WORKLOAD)
    assert (length.num_rounds, length.shortened) == (48, False)
    assert length.expected_s == length.full_s < MAX_DURATION_S


def test_estimate_matches_measured_demo() -> None:
    """With a 442 ms step on two AVX2 cores, the demo took 45 min 28 s, including installation and startup."""
    assert estimate_duration_s(0.442, 48, WORKLOAD) == pytest.approx(42 * 60, rel=0.1)


def test_slow_machine_trains_rounds_that_fit_budget() -> None:
    length = choose_length(0.442, WORKLOAD)
    assert length.shortened and MIN_ROUNDS < length.num_rounds < 48
    assert length.expected_s <= MAX_DURATION_S < estimate_duration_s(0.442, length.num_rounds + 1, WORKLOAD)


def test_full_trains_all_rounds() -> None:
    length = choose_length(0.442, WORKLOAD, full=True)
    assert length.num_rounds == 48 and not length.shortened and length.expected_s > MAX_DURATION_S


def test_very_slow_machine_trains_minimum_rounds() -> None:
    assert choose_length(60.0, WORKLOAD).num_rounds == MIN_ROUNDS
    assert choose_length(60.0, Workload(num_rounds=2, inner_steps=20, num_cores=2)).num_rounds == 2


@pytest.mark.parametrize("num_cores", [1, 2, 4, 64])
def test_more_cores_never_mean_fewer_rounds(num_cores: int) -> None:
    slower, faster = Workload(48, 20, num_cores), Workload(48, 20, num_cores + 1)
    assert choose_length(0.5, slower).num_rounds <= choose_length(0.5, faster).num_rounds
    assert choose_length(0.5, faster).num_rounds >= choose_length(0.6, faster).num_rounds


# Reporting the length


def test_expected_duration_is_described() -> None:
    assert describe_length(choose_length(0.050, WORKLOAD)) == (
        "A training step takes 50 ms on this machine, so all 48 rounds and the baselines will take about 5 min 22 s."
    )
    words = describe_length(choose_length(0.442, WORKLOAD))
    assert "all 48 rounds and the baselines would take about 42 min" in words
    assert "trains 22 rounds, in about 19 min" in words and "--full" in words


def test_shortened_report_omits_full_run_metrics(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sample_report = make_shortened_report()
    write_report(tmp_path, sample_report)
    show_report(tmp_path, sample_report)
    page, lines = (tmp_path / "report.html").read_text(), " ".join(capsys.readouterr().out.split())
    for text in (page, lines, " ".join(format_summary_lines(sample_report))):
        assert "Shortened to 22 of 48 rounds" in text
        assert "gap closed" not in text and "from single-worker to centralized" not in text
        assert "below 2.89" not in text and "6 min 00 s" not in text, "targets apply only to a full run"
    assert '<dl class="tiles">' not in page and "percent of the gap" not in page
    assert "gap to centralized" not in page and "target: 60 %" not in page
    assert read_report(tmp_path).loss.gap_closed is None and read_report(tmp_path).length == sample_report.length


def test_shortened_run_skips_length_dependent_targets() -> None:
    sample_report = make_shortened_report()
    assert meets_targets(sample_report) and len(run_checks(sample_report)) == len(run_checks(make_report())) - 4
    assert not meets_targets(msgspec.structs.replace(sample_report, nodes=[]))


def test_full_report_has_no_shortened_notice(tmp_path: Path) -> None:
    full_report = make_report(length=choose_length(0.050, WORKLOAD))
    write_report(tmp_path, full_report)
    assert "Shortened" not in (tmp_path / "report.html").read_text()
    assert format_summary_lines(full_report) == format_summary_lines(make_report())


def test_length_is_optional_in_report(tmp_path: Path) -> None:
    write_report(tmp_path, make_report())
    old = msgspec.json.decode((tmp_path / "report.json").read_bytes())
    del old["length"]
    (tmp_path / "report.json").write_bytes(msgspec.json.encode(old))
    assert read_report(tmp_path) == make_report()


# Tracking the baselines


class RecordingProgress:
    """A `Progress` that records its calls."""

    def __init__(self) -> None:
        self.calls: list[object] = []

    def begin(self, label: str, total: int, unit: str = "bytes") -> None:
        self.calls.append((label, total, unit))

    def advance(self, amount: int) -> None:
        self.calls.append(amount)


def test_baseline_progress_is_reported() -> None:
    progress, steps, waits = RecordingProgress(), iter([0, 3, 3, 10]), iter([False, False, False, False, True])
    track_progress(progress, lambda: next(steps), 10, lambda: next(waits), clock=lambda: 0.0)
    assert progress.calls == [
        ("starting the baselines", 0, "bytes"),
        ("training the baselines", 10, "steps"),
        3,
        7,
        ("evaluating the baselines", 0, "bytes"),
    ]


def test_stalled_baseline_is_an_error() -> None:
    def clock() -> Iterator[float]:
        now_s = 0.0
        while True:
            yield now_s
            now_s += STALL_TIMEOUT_S / 3

    times = clock()
    with pytest.raises(SpikemeshError, match="at step 5 of 10"):
        track_progress(RecordingProgress(), lambda: 5, 10, lambda: False, clock=lambda: next(times))


def test_length_json_keys_include_units() -> None:
    assert msgspec.to_builtins(choose_length(0.442, WORKLOAD)).keys() == {
        "step_s",
        "num_rounds",
        "full_rounds",
        "expected_s",
        "full_s",
    }
    assert isinstance(choose_length(0.1, WORKLOAD), RunLength)
