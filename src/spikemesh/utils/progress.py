"""The interface through which long operations report progress. The caller decides how to display it."""

from __future__ import annotations

from typing import Protocol


class Progress(Protocol):
    """A receiver of progress reports."""

    def begin(self, label: str, total: int, unit: str = "bytes") -> None:
        """Start a phase of `total` units, or of unknown length if `total` is 0. `unit` is a plural noun."""

    def advance(self, amount: int) -> None:
        """Record that `amount` more units are done. May be called from any thread."""


class Silent:
    """A `Progress` that discards all reports."""

    def begin(self, label: str, total: int, unit: str = "bytes") -> None: ...

    def advance(self, amount: int) -> None: ...


SILENT: Progress = Silent()
