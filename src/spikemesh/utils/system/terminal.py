"""The standard streams, and quoting for the user's shell."""

from __future__ import annotations

import contextlib
import errno
import glob
import io
import os
import re
import select
import selectors
import shlex
import stat
import sys
import time
from typing import TextIO

if sys.platform == "win32":
    import msvcrt

    from spikemesh.utils.system import windows

POLL_S = 0.1


def quote_argument(text: str) -> str:
    """Quote an argument of a command that the user may copy. On Windows, it suits both cmd and PowerShell."""
    if sys.platform != "win32":
        return shlex.quote(text)
    if re.fullmatch(r"[\w.:/\\~+-]+", text):
        return text
    # A backslash would escape the closing quote, unless it is doubled.
    return '"' + re.sub(r"(\\+)$", r"\1\1", text) + '"'


def expand_argument(text: str, *, is_path: bool) -> list[str]:
    """Expand `~/` in an argument, and wildcards in a path, if the shell has not. Those of Windows do neither."""
    if sys.platform != "win32":
        return [text]
    if text.startswith(("~/", "~\\")):
        text = os.path.expanduser(text)  # noqa: PTH111  It never raises.
    if not is_path or not re.search(r"[*?]", text):
        return [text]
    pattern = text.replace("[", "[[]")  # Unlike the wildcards, a bracket may be part of a name.
    return sorted(glob.glob(pattern)) or [text]  # noqa: PTH207  `Path.glob` takes no absolute pattern.


def is_terminal(fd: int) -> bool:
    """Return whether a descriptor leads to a terminal, where a person can answer."""
    if sys.platform == "win32":
        return os.isatty(fd) and windows.is_console(fd)
    return os.isatty(fd)


def can_prompt() -> bool:
    """Return whether a person would see a question on standard output, and could answer it on standard input."""
    if not (is_terminal(0) and is_terminal(1)):
        return False
    if sys.platform != "win32":
        with contextlib.suppress(OSError):  # A job in the background would be suspended as soon as it reads.
            return os.tcgetpgrp(0) == os.getpgrp()
    return True


def wait_for_answer(timeout_s: float) -> bool:
    """Wait for a line in the terminal, or on Windows for its first key, and leave it unread. False after a timeout."""
    if sys.platform == "win32":
        end_s = time.monotonic() + timeout_s
        while not msvcrt.kbhit() and time.monotonic() < end_s:
            time.sleep(POLL_S)
        return bool(msvcrt.kbhit())
    readable, _, _ = select.select([0], [], [], timeout_s)
    return bool(readable)


def enable_escapes(stream: TextIO) -> bool:
    """Return whether `stream` is a terminal that obeys ANSI escape sequences. A Windows console is asked to do so."""
    if not stream.isatty() or os.environ.get("TERM") == "dumb":
        return False
    if sys.platform == "win32":
        return windows.enable_escapes(stream)
    return True


def has_small_font(stream: TextIO) -> bool:
    """Return whether `stream` is a console that accepts any character, but cannot draw rare ones such as Braille.

    These are Linux's virtual console and the classic console of Windows. Newer terminals identify themselves there.
    """
    if not stream.isatty():
        return False
    if sys.platform == "win32":
        return "WT_SESSION" not in os.environ and "TERM_PROGRAM" not in os.environ
    return os.environ.get("TERM") == "linux"


def use_utf8_streams() -> None:
    """Make pipes and files carry the same bytes as on Linux. Windows would use a legacy code page and CRLF."""
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                encoding = stream.encoding if os.environ.get("PYTHONIOENCODING") else "utf-8"
                stream.reconfigure(encoding=encoding, errors=stream.errors, newline="\n")


def protect_from_console() -> contextlib.AbstractContextManager[None]:
    """Return a context for a long-running program, in which a Windows console behaves like other terminals.

    Otherwise, one click in its window would block all output, and closing it would leave no time to handle the signal.
    """
    if sys.platform == "win32":
        return windows.protect_from_console()
    return contextlib.nullcontext()


def is_broken_pipe(error: OSError) -> bool:
    """Return whether a write to a standard stream has failed because its reader is gone."""
    return isinstance(error, BrokenPipeError) or (sys.platform == "win32" and error.errno == errno.EINVAL)


def can_wait_for_eof(fd: int) -> bool:
    """Return whether `fd` is a pipe or a terminal. The end of a file or of the null device would come at once."""
    try:
        if sys.platform == "win32":
            return is_terminal(fd) or stat.S_ISFIFO(os.fstat(fd).st_mode)
        with selectors.DefaultSelector() as selector:
            selector.register(fd, selectors.EVENT_READ)
    except (OSError, ValueError):
        return False
    return True


def wait_for_eof(fd: int) -> None:
    """Discard the input of a pipe or terminal, and return at its end."""
    with contextlib.suppress(OSError):
        while True:
            if sys.platform == "win32" and not is_terminal(fd):
                # While a thread waits in a read of standard input, loading a DLL (importing torch) can hang.
                while windows.count_pipe_bytes(fd) == 0:
                    time.sleep(POLL_S)
            if not os.read(fd, 4096):
                return
