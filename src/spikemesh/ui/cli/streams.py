"""Handle standard streams that are closed, on a full disk, no longer read, or not in UTF-8."""

from __future__ import annotations

import _thread
import contextlib
import errno
import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from pathlib import Path

from spikemesh.errors import SpikemeshError
from spikemesh.utils.files.os_errors import from_os_error
from spikemesh.utils.system.process import wait_interruptibly
from spikemesh.utils.system.terminal import is_broken_pipe, use_utf8_streams

WRITE_TIMEOUT_S = 2.0


class _Stdout(io.TextIOWrapper):
    """A stdout wrapper that sets the `filename` of each `OSError` to "standard output", for use in error messages.

    Only the first failed write raises. Later output is discarded, so that printing cannot interrupt the shutdown that
    follows.
    """

    def write(self, text: str) -> int:
        # Click probes the stream with an empty write and ignores any error. This class raises only once, so an error
        # in that probe would never be reported. Skip the empty write.
        if text == "":
            return 0
        with self._fail_once():
            return super().write(text)

    def flush(self) -> None:
        with self._fail_once():
            super().flush()

    @contextlib.contextmanager
    def _fail_once(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            discard_output(self.fileno())
            if is_broken_pipe(error):
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            error.filename = "standard output"
            raise


def write_with_timeout(write: Callable[[], object]) -> Future[object]:
    """Call `write` in another thread, and wait only briefly, because a full pipe blocks until somebody reads it."""
    result: Future[object] = Future()

    def run() -> None:
        try:
            result.set_result(write())
        except Exception as error:  # noqa: BLE001 (The caller gets it.)
            result.set_exception(error)

    _thread.start_new_thread(run, ())  # Unlike `threading`, this takes no lock, so a signal handler may call it.
    wait([result], WRITE_TIMEOUT_S)
    return result


class NodeOutput:
    """Prints to stdout, but drops text while nobody reads it, so that the node keeps running. It is thread-safe.

    Args:
        describe_gap: Returns the line that stands in for dropped text.
    """

    def __init__(self, describe_gap: Callable[[], str]) -> None:
        self._describe_gap = describe_gap
        self._lock = threading.Lock()
        self._blocked: Future[object] | None = None
        self._has_gap = False

    def write(self, text: str) -> None:
        """Print all of `text` or none of it. Raise the `OSError` of this write, or of one that was blocked."""
        with self._lock:
            if self._blocked is not None and not self._blocked.done():
                self._has_gap = True
                return
            self.finish()
            if self._has_gap:
                text = self._describe_gap() + text
                self._has_gap = False
            self._blocked = write_with_timeout(lambda: print(text, end="", flush=True))
            if self._blocked.done():
                self.finish()

    def finish(self) -> None:
        """Wait for the last write, and raise its error. Unlike with a flush, signals are handled meanwhile."""
        last_write = self._blocked
        self._blocked = None
        if last_write is not None:
            wait_interruptibly(last_write)
            last_write.result()


def discard_output(fd: int) -> None:
    """Send all further output on the file descriptor `fd` to /dev/null."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, fd)
    os.close(devnull)


def prepare_streams() -> None:
    """Make it safe to print any text, even if a standard stream is closed or cannot encode the text.

    A closed stream is reopened on /dev/null so that training continues. Reopening also occupies the stream's file
    descriptor. If the descriptor stayed free, the next file to be opened, such as the node's state file, would get it,
    and printed output could overwrite that file.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open(mode, encoding="utf-8"))  # noqa: SIM115  It stays open until the process exits.
    use_utf8_streams()
    stdout = sys.stdout
    if isinstance(stdout, io.TextIOWrapper) and stdout is sys.__stdout__:  # False if other code replaced sys.stdout.
        encoding = stdout.encoding
        line_buffering = stdout.line_buffering
        write_through = stdout.write_through
        raw = stdout.detach()
        sys.stdout = _Stdout(
            raw, encoding, "backslashreplace", newline="\n", line_buffering=line_buffering, write_through=write_through
        )


def can_print(text: str) -> bool:
    """Return whether the encoding of stdout can represent `text`."""
    try:
        text.encode(sys.stdout.encoding or "ascii")
    except UnicodeEncodeError:
        return False
    return True


def translate_os_error(error: BaseException) -> SpikemeshError | None:
    """Convert an `OSError`, possibly inside an exception group, to a `SpikemeshError`. Return None for other errors.

    A broken pipe gets an empty message, because it is normal for a reader such as `head` to exit early.
    """
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            known = translate_os_error(inner)
            if known is not None:
                return known
        return None
    if isinstance(error, BrokenPipeError):
        return SpikemeshError()
    if isinstance(error, OSError):
        return from_os_error(error, "using", Path(os.fsdecode(error.filename or Path.cwd())))
    return None
