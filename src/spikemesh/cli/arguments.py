"""What every argument of every verb has to be, looked at while arguments are parsed: before a verb begins."""

from __future__ import annotations

import errno
import math
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperCommand

from spikemesh.cli.render.text import shown

PATH_TYPES = ("path", "file", "directory")
"""What click calls them."""

NO_PATH = "expected a file or a folder, got nothing; is a variable of the shell empty?"
"""As a path it would be the folder that one is in, and everything in there."""

OPEN_FILES = ("/dev/stdin", "/dev/fd/", "/proc/self/fd/")
"""What a shell gives in place of a file, as for <(command). It is open, so nobody waits for a writer."""

SPECIAL = {
    stat.S_IFIFO: "a named pipe",
    stat.S_IFSOCK: "a socket",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
}


class Verb(TyperCommand):
    """A verb that begins only with numbers that are finite, text that is text, and files that are files."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        words = [*args]
        left: list[str] = super().parse_args(ctx, args)
        typed, _, _ = self.make_parser(ctx).parse_args(args=words)
        for parameter in self.params:
            if parameter.type.name in PATH_TYPES and "" in _values(typed.get(parameter.name or "")):
                raise typer.BadParameter(NO_PATH, ctx=ctx, param=parameter)
            for value in _values(ctx.params.get(parameter.name or "")):
                if wrong := problem(value, is_path=parameter.type.name in PATH_TYPES):
                    raise typer.BadParameter(wrong, ctx=ctx, param=parameter)
        return left


def _values(given: object) -> Iterator[object]:
    if isinstance(given, list | tuple):
        yield from given
    else:
        yield given


def problem(value: object, *, is_path: bool) -> str | None:
    """Why nobody can work with this value; None if there is nothing against it. A path may lead nowhere yet."""
    if isinstance(value, float) and not math.isfinite(value):
        return f"expected a finite number, got {value}"
    if is_path and isinstance(value, str | Path):
        return _problem_of_path(Path(value))
    if isinstance(value, str) and not _is_text(value):
        return f"expected text in UTF-8, got {shown(value)!r}"
    return None


def _is_text(value: str) -> bool:
    """Bytes of an argument that are no text in the terminal's encoding come as halves of surrogate pairs."""
    return not any("\ud800" <= char <= "\udfff" for char in value)


def _problem_of_path(path: Path) -> str | None:
    try:
        kind = stat.S_IFMT(path.stat().st_mode)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            return None  # the verb knows whether it has to be there, and says what to do
        return f"{shown(path)} cannot be looked at: {error.strerror}"
    if kind in SPECIAL and not str(path).startswith(OPEN_FILES):
        return f"expected a file or a folder, and {shown(path)} is {SPECIAL[kind]}"
    if not os.access(path, os.R_OK):
        return f"{shown(path)} may not be read by this user: change its permissions, or name another"
    return None
