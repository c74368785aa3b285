"""Tests of the demo's live table and log lines."""

from __future__ import annotations

import io

from rich.console import Console

from spikemesh.ui.demo.live import Row, SwarmDisplay, render_table
from tests.ui.demo.statistics import OTHER, make_statistics

ROWS = [
    Row("worker-1", True, make_statistics()),
    Row("worker-2", False, None),
    Row("worker-3", True, make_statistics(OTHER, loss=None, progress=0.0)),
    Row("worker-4", True, None),
]


def test_table_fits_80_columns_and_colors_digests() -> None:
    console = Console(width=80, file=io.StringIO(), record=True)
    console.print(render_table(ROWS))
    html = console.export_html(clear=False)
    _, training, offline, fresh, starting = console.export_text().splitlines()
    assert all(value in training for value in ("worker-1", "training", " 12 ", "2.741", "10.4k", "27.8k", "3f9a5b"))
    assert offline.split() == ["worker-2", "offline"] and starting.split() == ["worker-4", "starting"]
    assert "–" in fresh and "#3f9a5b" in html and "#d41e60" in html


def test_log_has_periodic_lines_and_events() -> None:
    file = io.StringIO()
    now_s = 0
    display = SwarmDisplay(Console(file=file, width=20), None, lambda: now_s)
    for _ in range(15):
        display.update(ROWS)
        now_s += 1
    display.log("worker-2 was restarted")
    summary = "3 workers · 1M of 2M tokens (50 %) · loss 2.741 bpb"
    assert file.getvalue() == f"[  0:00] {summary}\n[  0:10] {summary}\n[  0:15] worker-2 was restarted\n"
