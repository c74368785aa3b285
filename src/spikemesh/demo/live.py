"""The demo's progress display: a live table on a terminal, or occasional plain lines in a log.

`render_table` and `format_log_line` are pure functions of the polled statistics. `LiveDisplay` prints their results.

Each volunteer's row shows its digest, which is a hash of its merged weights. Equal digests get the same color, so it is
easy to see when the volunteers agree. A volunteer in the state "gossip" only forwards updates and does not train.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import TypeAlias

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from spikemesh.node.statistics import NodeStatistics, VolunteerStatistics
from spikemesh.report.formatting import (
    NO_VALUE,
    assign_digest_colors,
    format_count,
    format_decimal,
    format_log_time,
    format_minutes,
    format_percent,
    sanitize_line,
)
from spikemesh.report.schema import Event
from spikemesh.units import format_bytes, format_duration, nats_to_bits

Row: TypeAlias = tuple[str, NodeStatistics | None, str]
"""A volunteer's name, its latest statistics (None if it is down), and a note.

The table normally shows the volunteer's state, such as "training". A nonempty note replaces that state.
"""

LINE_PERIOD_S = 10.0
NUM_EVENTS = 4
DIGEST_CHARS = 6
FULL_WIDTH, COMPACT_WIDTH = 111, 80
ROUND_BAR_WIDTH, HEADLINE_BAR_WIDTH = 8, 20
MIN_PROGRESS = 0.02
"""A volunteer's remaining time is estimated only after it has advanced by this fraction of the run."""

DIGEST_STYLES = (
    "black on bright_green",
    "black on bright_yellow",
    "black on bright_cyan",
    "black on bright_magenta",
    "white on blue",
    "white on red",
    "black on green",
    "black on yellow",
    "black on cyan",
    "black on magenta",
    "black on white",
    "white on bright_black",
)
STATE_STYLES = {"training": "green", "done": "bold green", "starting": "yellow", "down": "bold red"}


class EtaEstimator:
    """Estimates each volunteer's remaining time from its progress since it was first observed."""

    def __init__(self) -> None:
        self._first_seen: dict[str, tuple[float, float]] = {}

    def observe(self, rows: Sequence[Row], elapsed_s: float) -> dict[str, float]:
        """Record the current progress and return the remaining seconds by name, for volunteers with an estimate."""
        left_s = {}
        for name, statistics, _ in rows:
            if statistics is None or statistics.volunteer is None:
                continue
            progress = statistics.volunteer.progress
            start_s, start_progress = self._first_seen.setdefault(name, (elapsed_s, progress))
            if progress >= 1.0:
                left_s[name] = 0.0
            elif progress - start_progress >= MIN_PROGRESS:
                left_s[name] = (elapsed_s - start_s) * (1.0 - progress) / (progress - start_progress)
        return left_s


class LiveDisplay:
    """A context manager that displays the demo's progress.

    On a terminal, it shows a live table, which remains visible after the `with` block. If the output is a file or pipe,
    it prints a summary line every ten seconds and at the end, plus a line for each event.
    """

    def __init__(self, console: Console | None = None) -> None:
        self._console = console or Console()
        self._eta = EtaEstimator()
        self._live: Live | None = None
        self._num_events = 0
        self._next_line_s = 0.0
        self._last_line = self._printed_line = ""

    def __enter__(self) -> LiveDisplay:
        if self._console.is_terminal:
            self._live = Live(console=self._console, auto_refresh=False, vertical_overflow="crop")
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None
        elif self._last_line != self._printed_line:
            self._print(self._last_line)

    def update(self, rows: Sequence[Row], elapsed_s: float, events: Sequence[Event] = ()) -> None:
        """Refresh the display. `events` is the full history, not only the new events."""
        left_s = self._eta.observe(rows, elapsed_s)
        if self._live is not None:
            table = render_table(rows, elapsed_s, events, left_s=left_s, width=self._console.width)
            self._live.update(table, refresh=True)
            return
        for event in events[self._num_events :]:
            self._print(format_event(event))
        self._num_events = len(events)
        self._last_line = format_log_line(rows, elapsed_s, left_s=left_s)
        if elapsed_s >= self._next_line_s:
            self._print(self._last_line)
            self._printed_line = self._last_line
            self._next_line_s = elapsed_s + LINE_PERIOD_S

    def _print(self, text: str) -> None:
        self._console.print(text, markup=False, highlight=False, soft_wrap=True)
        self._console.file.flush()


def format_log_line(rows: Sequence[Row], elapsed_s: float, *, left_s: Mapping[str, float] | None = None) -> str:
    """Summarize all volunteers in one line. `left_s` maps volunteer names to their estimated remaining seconds."""
    nodes = [statistics for _, statistics, _ in rows if statistics is not None]
    training = [statistics.volunteer for statistics in nodes if statistics.volunteer is not None]
    losses = [volunteer.loss_nats for volunteer in training if volunteer.loss_nats is not None]
    num_digests = len({statistics.digest for statistics in nodes})
    left = max((left_s or {}).values(), default=None)
    parts = [
        f"{len(nodes)} of {len(rows)} volunteers",
        *([_format_round(max(training, key=lambda volunteer: volunteer.round))] if training else []),
        *([f"loss {format_decimal(nats_to_bits(sum(losses) / len(losses)))} bpb"] if losses else []),
        *([f"{format_count(sum(volunteer.tokens_per_s for volunteer in training))} tokens/s"] if training else []),
        f"received {format_bytes(sum(statistics.received_bytes for statistics in nodes))}",
        *(["digests equal" if num_digests == 1 else f"{num_digests} digests"] if nodes else []),
        *([f"{format_duration(left)} left"] if left else []),
    ]
    return f"{format_log_time(elapsed_s)} {' · '.join(parts)}"


def format_event(event: Event) -> str:
    return f"{format_log_time(event.t_s)} {sanitize_line(event.text, 120)}"


def _format_round(volunteer: VolunteerStatistics) -> str:
    return f"round {volunteer.round}/{volunteer.num_rounds}"


COLUMNS = (
    ("volunteer", "volunteer", False, False),
    ("state", "state", False, False),
    ("round", "round", False, False),
    ("loss (bpb)", "bpb", True, False),
    ("tokens/s", "tok/s", True, True),
    ("spikes", "spikes", True, True),
    ("sent", "sent", True, True),
    ("received", "recv", True, True),
    ("peers", "peers", True, True),
    ("digest", "digest", False, False),
    ("left", "left", True, False),
)
"""For each table column: (header, short header, is right-aligned, is dropped on a narrow terminal)."""


def render_table(
    rows: Sequence[Row],
    elapsed_s: float,
    events: Sequence[Event] = (),
    *,
    left_s: Mapping[str, float] | None = None,
    width: int = FULL_WIDTH,
) -> RenderableType:
    """Render the volunteers as a table that is at most `width` characters wide.

    Below `FULL_WIDTH`, the cells are shortened. Below `COMPACT_WIDTH`, some columns are also dropped. `left_s` maps
    volunteer names to their estimated remaining seconds.
    """
    full, small = width >= FULL_WIDTH, width < COMPACT_WIDTH
    colors = assign_digest_colors(statistics.digest for _, statistics, _ in rows if statistics is not None)
    table = Table(box=None, padding=(0, 2 if full else 1, 0, 0), pad_edge=False, header_style="dim")
    for long_header, short_header, right, optional in COLUMNS:
        if not (small and optional):
            table.add_column(long_header if full else short_header, justify="right" if right else "left", no_wrap=True)
    for row in rows:
        cells = _render_cells(row, colors, (left_s or {}).get(row[0]), full)
        table.add_row(*(cell for cell, column in zip(cells, COLUMNS, strict=True) if not (small and column[3])))
    lines = [
        Text(format_event(event), style="dim", overflow="ellipsis", no_wrap=True) for event in events[-NUM_EVENTS:]
    ]
    return Group(_render_headline(rows, elapsed_s, left_s or {}), table, *lines)


def _render_headline(rows: Sequence[Row], elapsed_s: float, left_s: Mapping[str, float]) -> Text:
    nodes = [statistics for _, statistics, _ in rows if statistics is not None]
    progress = max((s.volunteer.progress for s in nodes if s.volunteer is not None), default=0.0)
    line = Text(no_wrap=True, overflow="ellipsis").append_text(_render_bar(progress, HEADLINE_BAR_WIDTH))
    line.append(f" {format_percent(progress, 0)}  ").append(format_duration(elapsed_s), style="bold")
    if left := max(left_s.values(), default=0.0):
        line.append(f", about {format_duration(left)} left")
    if len(nodes) == len(rows) > 1 and len({statistics.digest for statistics in nodes}) == 1:
        line.append("  ✓ digests equal", style="green")
    return line


def _render_cells(row: Row, colors: Mapping[str, int], left_s: float | None, full: bool) -> list[Text]:
    name, statistics, note = row
    volunteer = statistics.volunteer if statistics else None
    loss_nats = volunteer.loss_nats if volunteer else None
    state = note or (volunteer.state if volunteer else "gossip" if statistics else "down")
    return [
        Text(sanitize_line(name, 18 if full else 11), style="bold"),
        Text(sanitize_line(state, 12 if full else 8), style=STATE_STYLES.get(state, "yellow")),
        _render_round(volunteer, ROUND_BAR_WIDTH if full else 0),
        Text(format_decimal(None if loss_nats is None else nats_to_bits(loss_nats))),
        Text(format_count(volunteer.tokens_per_s) if volunteer else NO_VALUE),
        Text(format_percent(volunteer.spike_rate if volunteer else None)),
        Text(format_bytes(statistics.sent_bytes) if statistics else NO_VALUE),
        Text(format_bytes(statistics.received_bytes) if statistics else NO_VALUE),
        Text(str(statistics.num_peers) if statistics else NO_VALUE),
        _render_digest(statistics, colors),
        Text(NO_VALUE if left_s is None else format_minutes(left_s)),
    ]


def _render_round(volunteer: VolunteerStatistics | None, width: int) -> Text:
    if volunteer is None:
        return Text(NO_VALUE)
    bar = _render_bar(volunteer.progress, width).append(" " if width else "")
    return bar.append(f"{volunteer.round}/{volunteer.num_rounds}")


def _render_bar(progress: float, width: int) -> Text:
    filled = round(width * min(1.0, max(0.0, progress)))
    return Text().append("━" * filled, style="green").append("─" * (width - filled), style="bright_black")


def _render_digest(statistics: NodeStatistics | None, colors: Mapping[str, int]) -> Text:
    if statistics is None:
        return Text(NO_VALUE)
    return Text(
        sanitize_line(statistics.digest[:DIGEST_CHARS], DIGEST_CHARS), style=DIGEST_STYLES[colors[statistics.digest]]
    )
