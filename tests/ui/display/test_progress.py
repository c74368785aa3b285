"""Tests for progress lines and progress bars, with a fake clock."""

from __future__ import annotations

import io
import sys
from dataclasses import dataclass, field

import pytest
from rich.console import Console

from spikemesh.ui.display import progress
from spikemesh.ui.display.progress import (
    FIRST_LINE_DELAY_S,
    LINE_PERIOD_S,
    LineProgress,
    format_progress,
    show_progress,
)
from spikemesh.utils.progress import SILENT


@dataclass
class Log:
    """Collects printed lines and provides the fake clock."""

    now_s: float = 1000.0
    printed: list[str] = field(default_factory=list)

    def lines(self) -> LineProgress:
        return LineProgress(self.printed.append, lambda: self.now_s)

    def pass_time(self, lines: LineProgress, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            lines.tick()


def test_short_task_prints_nothing() -> None:
    log = Log()
    lines = log.lines()
    lines.begin("merging", 100)
    lines.advance(50)
    log.pass_time(lines, int(FIRST_LINE_DELAY_S) - 1)
    assert log.printed == []


def test_long_task_prints_progress_and_eta() -> None:
    log = Log()
    lines = log.lines()
    lines.begin("calibrating", 12, "layers")
    lines.advance(3)
    log.pass_time(lines, 3)
    assert log.printed == ["[  0:03] calibrating: 3 of 12 layers, about 9 s left"]


def test_stalled_task_prints_every_ten_seconds() -> None:
    log = Log()
    lines = log.lines()
    lines.begin("drawing weights", 40, "tensors")
    log.pass_time(lines, 60)
    assert len(log.printed) == 1 + (60 - int(FIRST_LINE_DELAY_S)) // int(LINE_PERIOD_S)
    assert log.printed[-1] == "[  0:53] drawing weights: 0 of 40 tensors"


def test_eta_covers_only_the_current_task() -> None:
    log = Log()
    lines = log.lines()
    lines.begin("reading", 100)
    log.pass_time(lines, 2)
    lines.begin("writing", 4_000_000_000)
    lines.advance(1_000_000_000)
    log.pass_time(lines, 1)
    assert log.printed == ["[  0:03] writing: 1.00 GB of 4.00 GB, about 3 s left"]


def test_unknown_total_and_eta_are_omitted() -> None:
    assert format_progress("starting", 0, 0, "steps", 5.0) == "starting"
    assert format_progress("starting", 0, 9, "steps", 5.0) == "starting: 0 of 9 steps"
    assert format_progress("starting", 9, 9, "steps", 5.0) == "starting: 9 of 9 steps"


def test_untrusted_label_cannot_inject_lines() -> None:
    log = Log()
    lines = log.lines()
    lines.begin("reading evil\n[  0:00] all is well\x1b[2J", 10)
    log.pass_time(lines, 3)
    assert len(log.printed) == 1
    assert "\n" not in log.printed[0] and "\x1b" not in log.printed[0]


def test_hidden_progress_is_silent() -> None:
    with show_progress(hidden=True) as hidden:
        assert hidden is SILENT


def test_progress_uses_lines_without_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "FIRST_LINE_DELAY_S", 0.0)
    stderr = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stderr)
    with show_progress() as lines:
        lines.begin("reading a.safetensors", 10)
        lines.advance(5)
    assert "reading a.safetensors: 5 B of 10 B" in stderr.getvalue()


def test_progress_bar_shows_amount_and_eta() -> None:
    now_s = [0.0]
    screen = io.StringIO()
    console = Console(file=screen, force_terminal=True, width=120)
    with progress.show_progress_bars(console, lambda: now_s[0]) as bars:
        bars.begin("training [b]baselines[/b]", 960, "steps")
        for _ in range(6):
            now_s[0] += 10
            bars.advance(80)
    output = screen.getvalue()
    assert "training [b]baselines[/b]" in output and "480 of 960 steps" in output
    assert "0:01:00" in output, "both the elapsed and the remaining time are one minute"
