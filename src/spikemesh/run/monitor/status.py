"""What a node said last of itself, and how long ago. Read in no time: no numpy is loaded, and no torch."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from spikemesh.files import write_file_atomic
from spikemesh.files.os_errors import os_errors
from spikemesh.node.statistics import NodeStatistics

FILE_NAME = "status.json"

SPANS = (("day", 86_400), ("hour", 3600), ("minute", 60), ("second", 1))


def read_statistics(folder: Path) -> NodeStatistics | None:
    """The last statistics that the node wrote in this folder; None before it ran."""
    path = folder / FILE_NAME
    with os_errors("reading", path), contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=NodeStatistics)
    return None


def write_statistics(folder: Path, statistics: NodeStatistics) -> None:
    write_file_atomic(folder / FILE_NAME, msgspec.json.format(msgspec.json.encode(statistics)))


def span_text(seconds: float) -> str:
    """3 days, 1 hour, 5 seconds."""
    unit, unit_s = next((span for span in SPANS if seconds >= span[1]), SPANS[-1])
    number = int(max(0.0, seconds) // unit_s)
    return f"{number} {unit}{'' if number == 1 else 's'}"
