"""Tests of the demo's live table and log lines."""

from __future__ import annotations

import io

from msgspec.structs import replace
from rich.console import Console
from rich.live import Live

from spikemesh.ui.demo.live import Row, SwarmDisplay, render_table
from tests.ui.demo.statistics import OTHER, make_statistics

ROWS = [
    Row("organizer", True, replace(make_statistics(OTHER), worker=None, num_aggregator_rounds=7)),
    Row("alice", True, replace(make_statistics(), num_own_tokens=27_800)),
    Row("bob", False, None),
    Row("carol", True, None),
]


def test_table_fits_80_columns_and_colors_digests() -> None:
    console = Console(width=80, file=io.StringIO(), record=True)
    console.print(render_table(ROWS))
    html = console.export_html(clear=False)
    _, organizer, training, offline, starting = console.export_text().splitlines()
    assert all(value in training for value in ("training", " 12 ", "10.4k", "27.8k", "3f9a5b"))
    assert offline.split() == ["bob", "offline"] and starting.split() == ["carol", "starting"]
    assert "screening" in organizer and "#3f9a5b" in html and "#d41e60" in html


def test_terminal_shows_the_table_and_the_progress() -> None:
    file = io.StringIO()
    console = Console(file=file, width=80, force_terminal=True, color_system=None)
    with Live(console=console, auto_refresh=False) as live:
        SwarmDisplay(console, live).update(ROWS)
    assert "carol" in file.getvalue() and "1M of 2M tokens" in file.getvalue()


def test_log_has_periodic_lines_and_events() -> None:
    file = io.StringIO()
    now_s = 0
    display = SwarmDisplay(Console(file=file, width=20), None, lambda: now_s)
    for _ in range(15):
        display.update(ROWS)
        now_s += 1
    display.log("bob was restarted")
    summary = "1 guest · round 7 · 1M of 2M tokens (50 %) · loss 2.741 bpb"
    assert file.getvalue() == f"[  0:10] {summary}\n[  0:15] bob was restarted\n"
