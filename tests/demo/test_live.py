"""Tests of the demo's live table and log lines."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from spikemesh.demo.live import COMPACT_WIDTH, FULL_WIDTH, EtaEstimator, LiveDisplay, Row, format_log_line, render_table
from spikemesh.node import NodeStatistics, VolunteerStatistics
from spikemesh.report.schema import Event

EQUAL, OTHER = "3f9a5b" + "0" * 58, "d41e60" + "0" * 58
HOSTILE = "[red]x[/red]\x1b[2J\u202e<b>"


def make_statistics(digest: str = EQUAL, *, progress: float = 0.5, loss: float | None = 1.9) -> NodeStatistics:
    return NodeStatistics(
        time_s=0.0,
        id="0" * 64,
        run_id="1" * 64,
        digest=digest,
        set_digest=digest,
        num_parameters=1000,
        num_records=50,
        num_contributions=48,
        num_own_contributions=12,
        num_authors=4,
        num_peers=3,
        num_diverged=0,
        num_rejected=0,
        num_deltas_fetched=36,
        sent_bytes=3_456_789,
        received_bytes=987_654_321,
        stored_bytes=1,
        peak_rss_bytes=7 * 10**8,
        num_starts=1,
        started_from_snapshot=False,
        volunteer=VolunteerStatistics(
            state="training",
            round=int(24 * progress),
            num_rounds=24,
            step=240,
            num_tokens=10**6,
            tokens_per_s=10_432.0,
            loss_nats=loss,
            spike_rate=0.093,
            progress=progress,
        ),
    )


ROWS: list[Row] = [
    ("volunteer-1", make_statistics(), ""),
    ("volunteer-2", None, "killed"),
    ("volunteer-3", make_statistics(OTHER), ""),
    ("volunteer-4", make_statistics(loss=None, progress=0.0), ""),
]


def render_text(rows: list[Row], width: int, events: list[Event] | None = None) -> str:
    console = Console(width=width, file=io.StringIO(), record=True)
    console.print(render_table(rows, 130.0, events or [], left_s={"volunteer-1": 75.0}, width=width))
    return console.export_text()


@pytest.mark.parametrize("width", [COMPACT_WIDTH, FULL_WIDTH, 160])
def test_all_columns_fit_in_80_characters(width: int) -> None:
    text = render_text(ROWS, width)
    assert "…" not in text
    row = next(line for line in text.splitlines() if line.startswith("volunteer-1"))
    for value in ("training", "12/24", "2.741", "10.4k", "9.3 %", "3.46 MB", "988 MB", " 3 ", "3f9a5b", "1:15"):
        assert value in row
    assert max(len(line.rstrip()) for line in text.splitlines()) <= width
    assert ("━" in row) == (width >= FULL_WIDTH)


def test_a_small_terminal_keeps_the_essentials() -> None:
    text = render_text(ROWS, 60)
    assert "…" not in text
    for value in ("training", "12/24", "2.741", "3f9a5b", "1:15", "killed"):
        assert value in text
    assert "988 MB" not in text


def test_missing_values_are_shown_as_dashes() -> None:
    lines = render_text(ROWS, FULL_WIDTH).splitlines()
    assert next(line for line in lines if "volunteer-2" in line).split() == ["volunteer-2", "killed", *["–"] * 9]
    assert "–" in next(line for line in lines if "volunteer-4" in line)
    assert "down" in render_text([("volunteer-2", None, "")], FULL_WIDTH)


def test_digests_are_colored_by_value() -> None:
    console = Console(width=FULL_WIDTH, file=io.StringIO(), force_terminal=True, color_system="truecolor", record=True)
    console.print(render_table(ROWS, 1.0, width=FULL_WIDTH))
    styled = console.export_text(styles=True)
    styles = [part.rsplit("\x1b[", 1)[1] for part in styled.split("3f9a5b")[:-1]]
    other = styled.split("d41e60")[0].rsplit("\x1b[", 1)[1]
    assert styles[0] == styles[1] != other


def test_headline_shows_equal_digests() -> None:
    assert "digests equal" not in render_text(ROWS, FULL_WIDTH)
    assert "digests equal" not in render_text([ROWS[0], ROWS[1]], FULL_WIDTH)
    assert "digests equal" in render_text([ROWS[0], ROWS[3]], FULL_WIDTH)


def test_untrusted_text_is_sanitized() -> None:
    rows: list[Row] = [(HOSTILE, make_statistics(HOSTILE), HOSTILE)]
    text = render_text(rows, 160, [Event(t_s=3.0, text=HOSTILE)]) + format_log_line(rows, 3.0)
    assert "\x1b" not in text and "\u202e" not in text
    assert "[red]x[/red]" in text


def test_log_line_summarizes_swarm() -> None:
    line = format_log_line(ROWS, 130.0, left_s={"volunteer-1": 75.0})
    assert line == (
        "[  2:10] 3 of 4 volunteers · round 12/24 · loss 2.741 bpb · 31.3k tokens/s · received 2.96 GB · "
        "2 digests · 1 min 15 s left"
    )
    assert format_log_line([("volunteer-1", None, "")], 0.0) == "[  0:00] 0 of 1 volunteers · received 0 B"


def test_log_has_periodic_event_and_final_lines() -> None:
    file = io.StringIO()
    events = [Event(t_s=0.0, text="4 volunteers started")]
    with LiveDisplay(Console(file=file, width=40)) as display:
        for tenth in range(0, 251, 5):
            if tenth == 120:
                events.append(Event(t_s=12.0, text="volunteer-2 killed"))
            display.update(ROWS, tenth / 10, events)
    lines = file.getvalue().splitlines()
    assert [line[:8] for line in lines] == ["[  0:00]", "[  0:00]", "[  0:10]", "[  0:12]", "[  0:20]", "[  0:25]"]
    assert [line[9:] for line in (lines[0], lines[3])] == ["4 volunteers started", "volunteer-2 killed"]
    assert "\x1b" not in file.getvalue()


def test_cursor_is_restored_after_ctrl_c() -> None:
    file = io.StringIO()
    console = Console(file=file, width=120, force_terminal=True)
    with pytest.raises(KeyboardInterrupt), LiveDisplay(console) as display:
        display.update(ROWS, 5.0, [])
        raise KeyboardInterrupt
    assert "volunteer-3" in file.getvalue()
    assert file.getvalue().rindex("\x1b[?25h") > file.getvalue().rindex("\x1b[?25l")


def test_eta_uses_progress_since_first_observation() -> None:
    """A resumed run starts partway through, so its earlier progress does not indicate its speed."""
    estimator = EtaEstimator()

    def left_at(elapsed_s: float, progress: float) -> dict[str, float]:
        return estimator.observe([("volunteer-1", make_statistics(progress=progress), "")], elapsed_s)

    assert left_at(10.0, 0.5) == {}
    assert left_at(20.0, 0.501) == {}
    assert left_at(60.0, 0.75)["volunteer-1"] == pytest.approx(50.0)
    assert left_at(110.0, 1.0) == {"volunteer-1": 0.0}
