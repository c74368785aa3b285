"""Tests for progress lines and progress bars, with a fake clock."""

from __future__ import annotations

import io
import sys

import pytest
from rich.console import Console

from spikemesh.ui.display import progress
from spikemesh.ui.display.progress import (
    LineProgress,
    format_progress,
    show_progress,
)
from spikemesh.utils.progress import SILENT


def test_lines_start_late_repeat_and_estimate_only_the_current_task() -> None:
    now_s = 1000
    printed: list[str] = []
    lines = LineProgress(printed.append, lambda: now_s)
    lines.begin("reading", 100)
    now_s += 2
    lines.advance(50)
    lines.begin("writing", 4_000_000_000)
    lines.advance(1_000_000_000)
    assert printed == []
    for _ in range(58):
        now_s += 1
        lines.tick()
    assert printed[0] == "[  0:03] writing: 1.00 GB of 4.00 GB, about 3 s left"
    assert len(printed) == 6 and printed[-1].startswith("[  0:53] writing")

    lines.begin("reading evil\n[  0:00] all is well\x1b[2J", 10)
    now_s += 10
    lines.tick()
    assert "evil" in printed[-1] and printed[-1].isprintable()


def test_unknown_total_and_eta_are_omitted() -> None:
    assert format_progress("starting", 0, 0, "steps", 5.0) == "starting"
    assert format_progress("starting", 0, 9, "steps", 5.0) == "starting: 0 of 9 steps"
    assert format_progress("starting", 9, 9, "steps", 5.0) == "starting: 9 of 9 steps"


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
