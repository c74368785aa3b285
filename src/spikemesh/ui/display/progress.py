"""Show the progress of long tasks on stderr: as a bar on a terminal, and as periodic lines otherwise.

Commands enter `show_progress`, and pass the `Progress` that it yields to the code that does the work. That code calls
`begin(label, total, unit)` for each task, with a total of 0 if it is unknown, and then `advance(amount)`.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeAlias

from spikemesh.ui.display.formatting import format_compact, format_log_time, sanitize_line
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.system.terminal import enable_escapes
from spikemesh.utils.units import format_bytes, format_duration

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress as RichProgress
    from rich.progress import TaskID

Clock: TypeAlias = Callable[[], float]

FIRST_LINE_DELAY_S = 3.0
"""The time before the first progress line is printed, so that quick commands print none."""

LINE_PERIOD_S = 10.0
TICK_S = 0.5


class LineProgress:
    """A `Progress` that writes one line after three seconds, and another every ten seconds after that.

    Call `tick` often. It writes a line if one is due, even if the task has not advanced. `tick` and `advance` are
    thread-safe. `clock` returns the current time in seconds.
    """

    def __init__(self, write: Callable[[str], None], clock: Clock = time.monotonic) -> None:
        self._write = write
        self._clock = clock
        self._lock = threading.Lock()
        self._start_s = self._label_start_s = clock()
        self._next_s = self._start_s + FIRST_LINE_DELAY_S
        self._label = ""
        self._total = 0
        self._done = 0
        self._unit = ""

    def begin(self, label: str, total: int, unit: str = "bytes") -> None:
        """Start a new task, which ends the previous one."""
        self.tick()
        with self._lock:
            self._label = sanitize_line(label)
            self._total = total
            self._done = 0
            self._unit = unit
            self._label_start_s = self._clock()

    def advance(self, amount: int) -> None:
        with self._lock:
            self._done += amount
        self.tick()

    def tick(self) -> None:
        with self._lock:
            now_s = self._clock()
            if self._label and now_s >= self._next_s:
                self._next_s = now_s + LINE_PERIOD_S
                elapsed_s = now_s - self._label_start_s
                text = format_progress(self._label, self._done, self._total, self._unit, elapsed_s)
                self._write(f"{format_log_time(now_s - self._start_s)} {text}")


def format_progress(label: str, done: int, total: int, unit: str, elapsed_s: float) -> str:
    """Format a line such as `calibrating: 3 of 12 layers, about 27 s left`, omitting unknown parts."""
    amount = format_amount(done, total, unit)
    remaining_s = elapsed_s * (total - done) / done if 0 < done < total else None
    eta = f", about {format_duration(remaining_s)} left" if remaining_s else ""
    return f"{label}{f': {amount}' if amount else ''}{eta}"


def format_amount(done: int, total: int, unit: str) -> str:
    """Format `1.20 GB of 3.40 GB` or `3 of 12 layers`. Return "" if `total` is 0, which stands for unknown."""
    if not total:
        return ""
    if unit == "bytes":
        return f"{format_bytes(done)} of {format_bytes(total)}"
    if total < 10_000:
        return f"{done} of {total} {unit}"
    return f"{format_compact(done)} of {format_compact(total)} {unit}"


class BarProgress:
    """A `Progress` that shows the current task as a progress bar."""

    def __init__(self, display: RichProgress) -> None:
        self._display = display
        self._task: TaskID | None = None

    def begin(self, label: str, total: int, unit: str = "bytes") -> None:
        """Start a new task, whose bar replaces the previous one."""
        if self._task is not None:
            self._display.remove_task(self._task)
        self._task = self._display.add_task(sanitize_line(label), total=total or None, unit=unit)

    def advance(self, amount: int) -> None:
        if self._task is not None:
            self._display.advance(self._task, amount)


@contextmanager
def show_progress(*, hidden: bool = False) -> Iterator[Progress]:
    """Show progress during the block: a bar on a terminal, lines otherwise, or nothing if `hidden`."""
    if hidden:
        yield SILENT
    elif enable_escapes(sys.stderr):
        from rich.console import Console

        # Rich would mistake a console for an old one if stdout is redirected.
        with show_progress_bars(Console(stderr=True, legacy_windows=False)) as progress:
            yield progress
    else:
        with show_progress_lines() as lines:
            yield lines


@contextmanager
def show_progress_lines() -> Iterator[LineProgress]:
    """Show progress as lines on stderr during the block, even on a terminal."""
    lines = LineProgress(lambda line: print(line, file=sys.stderr, flush=True))  # noqa: T201
    stop = threading.Event()

    def tick() -> None:
        while not stop.wait(TICK_S):
            lines.tick()

    # With a thread, the lines appear on time even if one step takes minutes.
    ticker = threading.Thread(target=tick, daemon=True)
    ticker.start()
    try:
        yield lines
    finally:
        stop.set()
        ticker.join()


@contextmanager
def show_progress_bars(console: Console, clock: Clock = time.monotonic) -> Iterator[Progress]:
    """Show progress bars on `console` during the block, and erase the bars when the block ends."""
    import rich.progress as rich_bars
    from rich.table import Column
    from rich.text import Text

    class Amount(rich_bars.ProgressColumn):
        def render(self, task: rich_bars.Task) -> Text:
            return Text(format_amount(int(task.completed), int(task.total or 0), task.fields["unit"]))

    columns = (
        rich_bars.TextColumn("{task.description}", markup=False),
        rich_bars.BarColumn(bar_width=20),
        Amount(table_column=Column(no_wrap=True, min_width=27)),
        rich_bars.TimeElapsedColumn(table_column=Column(min_width=7)),
        rich_bars.TextColumn("left"),
        rich_bars.TimeRemainingColumn(table_column=Column(min_width=7)),
    )
    # With `redirect_stdout`, Rich captures everything printed to stdout and shows it above the bar. A pipe or a file
    # connected to stdout would then receive nothing, so redirect only if stdout is a terminal.
    redirect = enable_escapes(sys.stdout)
    display = rich_bars.Progress(*columns, console=console, transient=True, redirect_stdout=redirect, get_time=clock)
    with display:
        yield BarProgress(display)
