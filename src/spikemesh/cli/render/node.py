"""What a person who joined a run sees: what happens, as sentences, and on a terminal one line of how it gets on."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Sequence

from spikemesh.cli.render.text import shown
from spikemesh.errors import SpikemeshError
from spikemesh.node import Event, Listener
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.alerts import Underway
from spikemesh.run.monitor.events import Left, Opened, line_of

CLEAR = "\r\x1b[K"
"""Back to the start of the line, and nothing on it."""

TICK_S = 1.0


class StatusLine:
    """One line under all that is printed. Any thread may use it."""

    def __init__(self, write: Callable[[str], None], num_columns: Callable[[], int]) -> None:
        self._write, self._num_columns = write, num_columns
        self._lock, self._text = threading.Lock(), ""

    def show(self, parts: Sequence[str]) -> None:
        """As many of them as fit."""
        with self._lock:
            self._text = ""
            for part in parts:
                longer = f"{self._text}, {part}" if self._text else part
                if len(longer) < self._num_columns():
                    self._text = longer
            self._write(CLEAR + self._text)

    def print(self, text: str) -> None:
        with self._lock:
            self._write(f"{CLEAR}{text}\n{self._text}")


@contextlib.contextmanager
def telling(folder: RunFolder, *, json_lines: bool, verbose: bool, quiet: bool) -> Iterator[Listener]:
    """A listener that shows the events of the node in `folder`: as lines of JSON, all of them; or as sentences, those
    that matter or, if asked for, all. How it gets on is a line a minute in a log; a terminal has it under the rest.
    """
    if json_lines:
        yield lambda event: _write(line_of(event).decode())
    elif quiet:
        yield lambda event: None
    elif sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
        with _under_way(folder) as show:
            yield lambda event: show(event) if verbose or event.matters else None
    else:
        yield lambda event: _write(_sentence(event) + "\n") if verbose or event.matters else None


@contextlib.contextmanager
def _under_way(folder: RunFolder) -> Iterator[Listener]:
    line = StatusLine(_write, lambda: shutil.get_terminal_size().columns)
    listens, over = threading.Event(), threading.Event()

    def tick() -> None:
        listens.wait()
        while not over.wait(TICK_S):
            with contextlib.suppress(OSError, SpikemeshError):  # whoever needs a disk or a terminal says what it lacks
                if (seen := folder.statistics()) is not None:
                    line.show(Underway.of(seen).parts)

    def show(event: Event) -> None:
        if isinstance(event, Left):
            end()
        if not isinstance(event, Underway):
            line.print(_sentence(event))
        if isinstance(event, Opened):
            listens.set()

    def end() -> None:
        over.set()
        listens.set()
        ticker.join()
        line.show(())

    ticker = threading.Thread(target=tick, daemon=True)
    ticker.start()
    try:
        yield show
    finally:
        end()


def _sentence(event: Event) -> str:
    return "\n".join(map(shown, str(event).split("\n")))


def _write(text: str) -> None:
    print(text, end="", flush=True)
