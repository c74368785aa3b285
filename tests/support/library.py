"""A stand-in for the default dataset, for tests that would spend most of their time reading the real one."""

from __future__ import annotations

import json
from pathlib import Path

from spikemesh.lm.data.listing import DEFAULT_COLUMN, DataFile, Folder, Listing


def list_one_module() -> Listing:
    """Like `list_standard_library`, with a single file."""
    path = Path(json.__file__)
    file = DataFile(path.name, path.stat().st_size)
    return Listing(origin=Folder(str(path.parent)), column=DEFAULT_COLUMN, train=(file,))
