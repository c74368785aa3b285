"""Freeze the dashboard into one HTML file. This is `spikemesh dashboard --report`.

The report is the live page with its state embedded. Users share it, so everything that could reveal a path or an
address is removed first: the hints of notices and events, and all events that are not in `SHAREABLE_EVENTS`.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.run.monitor.model_sample import MAX_PARAMETERS, ModelSample
from spikemesh.ui.dashboard.comparison import list_folders, read_comparison
from spikemesh.ui.dashboard.page import render_page
from spikemesh.ui.dashboard.public_samples import has_public_data
from spikemesh.ui.dashboard.state import LoggedEvent, StateReader, clean_sample
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import check_writable

Hinted = TypeVar("Hinted", Notice, LoggedEvent)

SHAREABLE_EVENTS = frozenset(
    {
        Code.BRANCHES_AVERAGED,
        Code.BRANCH_DISCARDED,
        Code.BRANCH_WAITING,
        Code.DEVICE_CHOSEN,
        Code.DISK_NEARLY_FULL,
        Code.GUEST_WORK_UNUSED,
        Code.HARMFUL_GUESTS,
        Code.OUTER_LR_CHANGED,
        Code.LOSS_RISEN,
        Code.MODEL_SCORED,
        Code.NEURONS_SILENT,
        Code.NODE_RETURNED,
        Code.NODE_STOPPED,
        Code.NO_LONGER_MEMBER,
        Code.NO_SEALER,
        Code.NO_SEALER_REACHABLE,
        Code.ONLY_ONE_SEALER,
        Code.OWN_UPDATE_WITHHELD,
        Code.PAUSED_FOR_AGGREGATOR,
        Code.PEER_CONNECTED,
        Code.PEER_DIVERGED,
        Code.AGGREGATE_WITHHELD,
        Code.RECORD_REJECTED,
        Code.REMOVAL_LOST,
        Code.RESET_PENDING,
        Code.ROLLED_BACK,
        Code.SEALED_AFTER_BAN,
        Code.SEALER_NOT_REMOVED,
        Code.SEALER_ROLE_GAINED,
        Code.SEALER_ROLE_LOST,
        Code.SEAL_OVERDUE,
        Code.SUM_UNCHECKED,
        Code.TRAINING_RESUMED,
        Code.UPDATES_NOT_USED,
        Code.UPDATES_REMOVED,
        Code.UPDATE_RETRACTED,
        Code.WRONG_SUM,
    }
)
"""The events whose messages contain no path, URL or network address."""


def write_report(
    folder: str | Path | Sequence[str | Path], out: str | Path, *, with_sample: bool | None = None
) -> None:
    """Write the dashboard of the node in `folder` to the HTML file `out`, whether or not the node is running.

    The file needs no server and no internet access. It is meant to be shared, so it has no ticket, path, URL or network
    address. It does have the members' names and public keys.

    Args:
        folder: The node's folder, or several whose curves to compare.
        out: The file to write. An existing file is replaced.
        with_sample: Whether to include text from the model, which may repeat its training data. By default, that is
            included only if the dataset is public, and this node has none of its own.

    Raises:
        TicketError: If `folder` does not hold a run.
        StoreError: If the folder is damaged, or `out` cannot be written.
    """
    folders = list_folders(folder)
    run = RunFolder.open_existing(folders[0])
    check_writable(Path(out))
    if len(folders) > 1:
        write_file_atomic(Path(out), render_page(read_comparison(folders, is_shared=True), "comparison").encode())
        return
    if with_sample is None:
        with_sample = not run.read_config().data and has_public_data(run, read_records(run.path).roster)
    state = StateReader(run.path).read()
    node = state["node"]
    warnings = tuple(map(_drop_hint, node.warnings))
    state |= {
        "volunteer": None,  # It addresses the PC's owner.
        "node": msgspec.structs.replace(node, health=_drop_hint(node.health), warnings=warnings),
        "events": [_drop_hint(event) for event in state["events"] if event.event in SHAREABLE_EVENTS],
        "model": _sample_current_model(run) if with_sample else None,
        "frozen_s": time.time(),
    }
    write_file_atomic(Path(out), render_page(state).encode())


def _drop_hint(notice: Hinted) -> Hinted:
    """Remove the advice on what to do, because it may contain paths and URLs."""
    return msgspec.structs.replace(notice, hint="")


def _sample_current_model(run: RunFolder) -> ModelSample | None:
    """Generate text anew, because the node's saved sample may be old. None if the model is too large or unknown."""
    genesis = run.read_genesis()
    sample_model = LANGUAGE_MODEL.for_run(genesis).sample
    if sample_model is None or genesis.num_coordinates > MAX_PARAMETERS:
        return None
    merged = read_merged_weights(run.path)
    return clean_sample(sample_model(merged.genesis, merged.theta, merged.digest, merged.records.num_trained_updates))
