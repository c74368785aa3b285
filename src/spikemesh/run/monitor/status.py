"""Read and write `status.json`, the file in which a node saves its latest statistics.

This is separate from `statistics.py` so that `spikemesh status` starts quickly, without importing NumPy or torch.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors

FILE_NAME = "status.json"


def read_statistics(folder: Path) -> NodeStatistics | None:
    """Return the statistics last saved in `folder`, or None if the file is missing or invalid."""
    path = folder / FILE_NAME
    with os_errors("reading", path), contextlib.suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(path.read_bytes(), type=NodeStatistics)
    return None


def write_statistics(folder: Path, statistics: NodeStatistics) -> None:
    """Replace the file. The node's event loop calls this twice a second, so it must not wait for a busy disk."""
    text = msgspec.json.format(msgspec.json.encode(statistics))
    write_file_atomic(folder / FILE_NAME, text, fsync=False)
