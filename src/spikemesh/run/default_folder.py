"""The folder of a node whose user has named none. It does not depend on the working directory."""

from __future__ import annotations

import os
from pathlib import Path

from spikemesh.errors import TicketError
from spikemesh.utils.files.lock import is_locked
from spikemesh.utils.system.folders import get_data_folder
from spikemesh.utils.units import quote_path

NODES_VARIABLE = "SPIKEMESH_NODES"


def get_nodes_folder() -> Path:
    """Return the parent of all default folders, which may not exist yet."""
    return Path(os.environ.get(NODES_VARIABLE) or get_data_folder() / "nodes")


def get_default_folder(run_id: bytes) -> Path:
    """Return the folder of a node that joins this run by ticket."""
    return get_nodes_folder() / run_id.hex()[:12]


def _has_joined(folder: Path) -> bool:
    return (folder / "genesis.msgpack").exists() or (folder / "origin.json").exists()


def find_default_folder() -> Path:
    """Return the default folder of the only node that is running, or else of the only one that has joined a run.

    Raises:
        TicketError: If there is no such node, or there are several.
    """
    folders = sorted(get_nodes_folder().glob("*"))
    running = [folder for folder in folders if is_locked(folder)]
    candidates = running or [folder for folder in folders if _has_joined(folder)]
    if not candidates:
        raise TicketError(
            f"there is no node in {get_nodes_folder()}.",
            hint="Pass the folder of a node that is elsewhere, or join a run with `spikemesh join TICKET`.",
        )
    if len(candidates) > 1:
        names = ", ".join(map(quote_path, candidates))
        raise TicketError(f"there are several nodes: {names}.", hint="Pass one of these folders.")
    return candidates[0]
