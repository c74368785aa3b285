"""The report of `spikemesh doctor --bench`. It is meant to be published, so it does not say whose machine this is."""

from __future__ import annotations

import getpass
import re
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec

from spikemesh.ui.cli.render.text import escape_name
from spikemesh.utils.system.folders import get_temp_folder

_FOLDERS = re.compile(r"""(?:(?<![\w/])|(?<=-[IL]))[~.]*/[^\s'"(),]*/""")
"""Matches an absolute path up to its last slash, also in a compiler's options `-I` and `-L`."""


class Row(msgspec.Struct, frozen=True, tag=True):
    """One line of the report.

    Attributes:
        value: What stands for the text in JSON. None is the text itself.
        kind: A "detail" spells out a part of the previous row's value, so JSON omits it. An "error" makes the command
            fail.
    """

    label: str
    text: str
    value: Any = None
    kind: Literal["result", "detail", "warning", "error"] = "result"


class Report:
    """Collects rows, and formats them for an issue or as JSON."""

    def __init__(self) -> None:
        self._rows: list[Row] = []

    def add(self, row: Row) -> None:
        text = escape_name(" ".join(anonymize(row.text).split()))
        row = msgspec.structs.replace(row, text=text)
        if row.kind != "warning" or row not in self._rows:  # Each process may log the same warning.
            self._rows.append(row)

    @property
    def num_errors(self) -> int:
        return sum(row.kind == "error" for row in self._rows)

    def get_value(self, label: str) -> Any:
        return next(row.value for row in self._rows if row.label == label)

    def to_markdown(self) -> str:
        """Return the rows as a code block, which is as legible in a terminal as in an issue."""
        labels = [f"  {row.label}" if row.kind == "detail" else row.label for row in self._rows]
        width = max(map(len, labels), default=0)
        lines = [f"{label:<{width}}  {row.text}" for label, row in zip(labels, self._rows, strict=True)]
        return "\n".join(["```text", *lines, "```"])

    def to_json(self) -> dict[str, object]:
        values: dict[str, object] = {"ok": not self.num_errors}
        for row in self._rows:
            if row.kind in ("result", "error"):
                values[row.label.replace(" ", "_").lower()] = row.text if row.value is None else row.value
        values["warnings"] = [row.text for row in self._rows if row.kind == "warning"]
        return values


def anonymize(text: str) -> str:
    """Remove the folders from paths, and replace the names of the user and the host. Error messages have all three."""
    text = re.sub(r"\\+", "/", text)  # Windows' separator, which `repr` doubles.
    # A pattern cannot tell where a path with spaces ends, so the folders that are likely to occur are replaced first.
    package_folder = Path(__file__).parents[4]
    folders = [get_temp_folder().absolute(), Path(sys.prefix), package_folder]
    with suppress(RuntimeError):  # A container may have no home folder.
        folders.append(Path.home())
    for folder in sorted((folder.as_posix() for folder in folders if folder.name), key=len, reverse=True):
        text = re.sub(re.escape(folder), "/...", text, flags=re.IGNORECASE)
    text = _FOLDERS.sub(".../", text)

    host = socket.gethostname()
    placeholders = {host: "HOST", host.partition(".")[0]: "HOST"}
    with suppress(KeyError, OSError):  # A container's user may have no name.
        placeholders[getpass.getuser()] = "USER"
    for name in sorted(filter(None, placeholders), key=len, reverse=True):  # The host's name may contain the user's.
        whole_word = rf"(?<![^\W_]){re.escape(name)}(?![^\W_])"  # Unlike `\b`, this also matches in "cache_ada".
        text = re.sub(whole_word, placeholders[name], text)
    return text
