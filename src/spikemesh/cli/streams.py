"""Standard output and its two companions: closed, full, left by who read them, or without some letters."""

from __future__ import annotations

import contextlib
import io
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from spikemesh.errors import SpikemeshError
from spikemesh.files.os_errors import from_os_error


class Output(io.TextIOWrapper):
    """Standard output that takes any letter, and whose error names it, as the errors of files do.

    It fails once: what is said later, while a node leaves in order, goes nowhere.
    """

    def write(self, text: str) -> int:
        if text == "":  # click tries whether it can write nothing, and hides the error
            return 0
        with self._failing_once():
            return super().write(text)

    def flush(self) -> None:
        with self._failing_once():
            super().flush()

    @contextlib.contextmanager
    def _failing_once(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self.fileno())
            os.close(nowhere)
            error.filename = "standard output"
            raise


def prepare_streams() -> None:
    """Whatever is printed from here on can be. A stream that was closed is a silence: who trains goes on.

    Its number must not stay free either: the next file that is opened, such as the node's database, would get it.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open(mode))  # noqa: SIM115  for as long as the process lives
    given = sys.stdout
    if isinstance(given, io.TextIOWrapper) and given is sys.__stdout__:  # and not what a test or a program put there
        letters, lines, at_once = given.encoding, given.line_buffering, given.write_through
        raw = given.detach()
        sys.stdout = Output(raw, letters, "backslashreplace", line_buffering=lines, write_through=at_once)


def can_say(text: str) -> bool:
    """Some terminals know few letters."""
    try:
        text.encode(sys.stdout.encoding or "ascii")
    except UnicodeEncodeError:
        return False
    return True


def system_error(error: BaseException) -> SpikemeshError | None:
    """What the operating system refused, in our words. None for any other error.

    Without words where who read our output has left, as `head` does: that is no news to anybody.
    """
    if isinstance(error, BaseExceptionGroup):
        return next((known for inner in error.exceptions if (known := system_error(inner)) is not None), None)
    if isinstance(error, BrokenPipeError):
        return SpikemeshError()
    if isinstance(error, OSError):
        return from_os_error(error, "using", Path(os.fsdecode(error.filename or Path.cwd())))
    return None
