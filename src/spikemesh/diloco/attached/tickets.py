"""Tell a ticket from a folder, choose the node's folder, and check these arguments of `attach`."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from spikemesh.errors import ModerationError
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import find_folder
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_current_ticket
from spikemesh.swarm.codec import decode_ticket


def check_arguments(run: str | Path, folder: Path | None, node_options: Mapping[str, object]) -> None:
    """Refuse unusable arguments before the model is described, which hashes all of its frozen weights."""
    NodeConfig().with_options(node_options)
    if is_ticket(run):
        decode_ticket(str(run))
        return
    if folder is not None and folder != Path(run):
        raise ValueError(f"`folder` applies only to a ticket, but `run` is the folder {run}")
    run_folder = RunFolder(Path(run))
    if not run_folder.has_genesis:
        run_folder.require_new()


def is_ticket(run: str | Path) -> bool:
    """Return whether `run` looks like a ticket, even a damaged one, and not like a folder such as "spikemesh-run"."""
    text = "".join(str(run).split()).lower()
    return bool(re.search(r"^\W?spikemesh\d[a-z2-7]{24}|[a-z2-7]{80}", text)) and not find_folder(run)


def iter_folders(run: str | Path, folder: Path | None) -> Iterator[Path]:
    """Yield the folders that the node may use, best first. Only a ticket without a `folder` has more than one."""
    if not is_ticket(run):
        yield Path(run)
    elif folder is not None:
        yield folder
    else:
        name = decode_ticket(str(run)).run_id.hex()[:12]
        yield Path("runs", name)
        for number in itertools.count(2):
            yield Path("runs", f"{name}-{number}")


def read_ticket(folder: RunFolder) -> str:
    try:
        return get_current_ticket(folder)
    except ModerationError:  # A member can outlive its invite.
        return get_current_ticket(folder, invite=False)
