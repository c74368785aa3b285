"""Start the node of an attached model: create a run, resume one from its folder, or join one by its ticket."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta

from spikemesh.diloco.attached.description import create_attached_run
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.training import AttachedTraining
from spikemesh.diloco.model_functions import ATTACHED_MODEL
from spikemesh.diloco.outer import OuterConfig
from spikemesh.errors import ModerationError, StoreBusy
from spikemesh.notices import log_notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import find_folder, suggest_run_folder
from spikemesh.run.folder import FolderCleanup, RunFolder
from spikemesh.run.join import prepare_join
from spikemesh.run.keys import get_current_ticket
from spikemesh.run.node_thread import NodeThread
from spikemesh.swarm.codec import decode_ticket
from spikemesh.utils.config import BaseConfig
from spikemesh.utils.units import quote_path


class Settings(BaseConfig, frozen=True, kw_only=True):
    """The validated arguments of `attach`."""

    sync_every: Annotated[int, Meta(ge=1, le=1 << 30)] | Literal["auto"]
    workers: Annotated[int, Meta(ge=1)]
    exit_timeout_s: Annotated[float, Meta(ge=0)]
    node_options: dict[str, Any]
    topk_fraction: Annotated[float, Meta(ge=1e-5, le=1)]
    max_change: Annotated[float, Meta(gt=0, le=1e30)] | None
    public: bool


def create_or_resume(
    path: Path, model: AttachedModel, training: AttachedTraining, settings: Settings, undo: ExitStack
) -> tuple[NodeThread, str]:
    """Return the running node, and a phrase that says what was done. `undo` gets the deletion of a new run."""
    folder = RunFolder(path)
    is_new = not folder.has_genesis
    summary = f"created a new run in {path}{suggest_run_folder(path)}" if is_new else f"resumed {path}"
    try:
        if is_new:
            cleanup = FolderCleanup(folder)
            create_attached_run(
                folder,
                model,
                training.description,
                sync_every=settings.sync_every,
                outer_config=OuterConfig(topk_fraction=settings.topk_fraction),
                max_change=settings.max_change,
                public=settings.public,
                node_options=settings.node_options,
            )
            undo.push(lambda kind, error, trace: _discard_new_run(cleanup, training, error))
        return _start_node(path, None, training, settings), summary
    except StoreBusy as error:
        raise StoreBusy(
            f"{error.problem} Each worker needs its own folder.",
            hint=f"Get the ticket for a second worker with `spikemesh ticket {quote_path(path)}`.",
        ) from error


def _discard_new_run(cleanup: FolderCleanup, training: AttachedTraining, error: BaseException | None) -> None:
    """Delete a run that has failed to start. If its folder is busy, another process has resumed it."""
    if training.learner is None and not isinstance(error, StoreBusy):
        cleanup.undo()


def join(
    ticket: str | Path, folder: Path | None, training: AttachedTraining, settings: Settings
) -> tuple[NodeThread, str]:
    """Return the running node, and a phrase that names its folder."""
    candidates = iter_folders(ticket, folder)
    while True:
        path = next(candidates)
        try:
            return _start_node(ticket, path, training, settings), f"joined the run; this worker's folder is {path}"
        except StoreBusy:  # Several workers may share a working directory.
            if folder is not None:
                raise


def _start_node(run: str | Path, folder: Path | None, training: AttachedTraining, settings: Settings) -> NodeThread:
    plan = prepare_join(run, folder, settings.node_options, lambda *_: training, model=ATTACHED_MODEL)
    return NodeThread(plan, log_notice, owner_call="close() on the Swarm from `attach`")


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
