"""What a node said last of itself, and how long ago. Read in no time: no numpy is loaded, and no torch."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from spikemesh.files import write_file_atomic
from spikemesh.files.os_errors import os_errors
from spikemesh.node.statistics import NodeStatistics

FILE_NAME = "status.json"


def read_statistics(folder: Path) -> NodeStatistics | None:
    """The last statistics that the node wrote in this folder; None before it ran."""
    path = folder / FILE_NAME
    with os_errors("reading", path), contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=NodeStatistics)
    return None


def write_statistics(folder: Path, statistics: NodeStatistics) -> None:
    write_file_atomic(folder / FILE_NAME, msgspec.json.format(msgspec.json.encode(statistics)))
