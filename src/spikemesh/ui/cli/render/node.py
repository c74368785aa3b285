"""The console output of `spikemesh join`: one line per event and, on a terminal, a live status line.

An event is a `Notice` that the node passes to its listeners. The status line does not come from events: a thread
rereads the statistics in the node's folder every second.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Sequence

from spikemesh.errors import SpikemeshError
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.announcer import describe_progress
from spikemesh.run.monitor.event_log import LOG_NAME, encode_event
from spikemesh.swarm.events import Listener
from spikemesh.ui.cli.render.text import escape_lines, escape_name
from spikemesh.ui.cli.streams import NodeOutput
from spikemesh.utils.system.terminal import enable_escapes
from spikemesh.utils.units import quote_path

CLEAR_LINE = "\r\x1b[K"
"""The terminal control sequence that erases the current line."""

REFRESH_S = 1.0


class StatusLine:
    """The terminal's last line, which is redrawn in place while notices are printed above it. It is thread-safe."""

    def __init__(self, write: Callable[[str], None], num_columns: Callable[[], int]) -> None:
        self._write = write
        self._num_columns = num_columns
        self._lock = threading.Lock()
        self._text = ""

    def show(self, parts: Sequence[str]) -> None:
        """Replace the status line with `parts`, separated by commas. Omit parts that do not fit the terminal."""
        with self._lock:
            self._text = ""
            for part in parts:
                longer = f"{self._text}, {part}" if self._text else part
                if len(longer) < self._num_columns():
                    self._text = longer
            self._write(CLEAR_LINE + self._text)

    def print(self, text: str) -> None:
        """Print `text` above the status line."""
        with self._lock:
            self._write(f"{CLEAR_LINE}{text}\n{self._text}")


@contextlib.contextmanager
def print_events(folder: RunFolder, *, json_lines: bool) -> Iterator[Listener]:
    """Yield a listener that prints the events of the node in `folder`.

    By default, debug events are not printed. On a terminal, progress appears as a live status line. In a file or
    pipe, it appears as one line per minute.

    Args:
        folder: The folder from which the status line reads the node's statistics.
        json_lines: Print every event as a line of JSON.
    """

    def format_line(event: Notice) -> str:
        if json_lines:
            return encode_event(event.with_folder(folder.path)).decode()
        return _format_event(event, folder) + "\n"

    def print_line(event: Notice) -> None:
        if json_lines or event.level != "debug":
            output.write(format_line(event))

    hint = f"The events are in {LOG_NAME} in the node's folder."
    gap = Notice.warning(Code.OUTPUT_DROPPED, "some output was dropped, because nothing was reading it", hint=hint)
    output = NodeOutput(lambda: format_line(gap))
    try:
        if not json_lines and enable_escapes(sys.stdout):
            with _print_with_status_line(folder, output) as show:
                yield show
        else:
            yield print_line
    finally:
        output.finish()


@contextlib.contextmanager
def _print_with_status_line(folder: RunFolder, output: NodeOutput) -> Iterator[Listener]:
    line = StatusLine(output.write, lambda: shutil.get_terminal_size().columns)
    started = threading.Event()
    stopped = threading.Event()

    def refresh() -> None:
        started.wait()
        while not stopped.wait(REFRESH_S):
            # Ignore read errors here. The node runs into the same errors, and it reports them.
            with contextlib.suppress(OSError, SpikemeshError):
                statistics = folder.read_statistics()
                if statistics is not None:
                    line.show([*map(escape_name, describe_progress(statistics).fields["parts"])])

    def show(event: Notice) -> None:
        if event.level == "debug":
            return
        if event.code == Code.NODE_STOPPED:
            stop()
        if event.code != Code.PROGRESS_UPDATE:
            line.print(_format_event(event, folder))
        if event.code == Code.NODE_STARTED:
            started.set()

    def stop() -> None:
        stopped.set()
        started.set()  # Wake the thread if the node never started.
        refresher.join()
        line.show(())

    refresher = threading.Thread(target=refresh, daemon=True)
    refresher.start()
    try:
        yield show
    finally:
        stop()


def describe_ticket(folder: RunFolder) -> str:
    """Return the line that shows a node's ticket. Output that may end up in a log only says how to get the ticket."""
    from spikemesh.run.keys import get_current_ticket, get_shared_invite

    is_secret = get_shared_invite(folder) is not None
    if sys.stdout.isatty() or not is_secret:
        # The invite may be revoked, or the node may be about to repair its files. `spikemesh ticket` explains either.
        with contextlib.suppress(SpikemeshError):
            warning = "\n       Keep it secret: whoever has it can change the model." if is_secret else ""
            return f"ticket {get_current_ticket(folder)}{warning}"
    state = "a secret" if is_secret else "not available yet"
    return f"ticket is {state}; to print it, run `spikemesh ticket {quote_path(escape_name(folder.path))}`"


def _format_event(event: Notice, folder: RunFolder) -> str:
    text = escape_lines(str(event.with_folder(folder.path)))
    has_ticket = event.code == Code.NODE_STARTED and not folder.is_recovering
    return f"{text}\n{describe_ticket(folder)}" if has_ticket else text
