"""Freeze the dashboard into one HTML file. This is `spikemesh dashboard --report`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from spikemesh.lm.model_functions import sample_model
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.monitor.model_sample import ModelSample, can_sample
from spikemesh.ui.dashboard.page import render_page
from spikemesh.ui.dashboard.state import StateReader, clean_sample
from spikemesh.ui.display.health import HealthText
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import check_writable

SHAREABLE_EVENTS = frozenset(
    {
        "update_retracted",
        "device_chosen",
        "guest_update_judged",
        "health_alert",
        "node_returned",
        "node_stopped",
        "own_update_refused",
        "own_update_withheld",
        "peer_connected",
        "peer_diverged",
        "record_rejected",
        "rolled_back",
        "sealer_role_changed",
        "training_resumed",
        "updates_removed",
    }
)
"""The events whose messages contain no path, URL or network address."""


def write_report(
    folder: str | Path, out: str | Path, results: Sequence[tuple[str, str]] = (), *, with_sample: bool = True
) -> None:
    """Write the dashboard of the node in `folder` to the HTML file `out`, whether or not the node is running.

    The file needs no server and no internet access. It is meant to be shared, so it has no ticket, path, URL or network
    address. It does have the members' names and public keys.

    Args:
        folder: The node's folder.
        out: The file to write. An existing file is replaced.
        results: Rows of (label, text) for an additional section.
        with_sample: Whether to include text from the model, which may repeat its training data.

    Raises:
        TicketError: If `folder` does not hold a run.
        StoreError: If the folder is damaged, or `out` cannot be written.
    """
    run = RunFolder.open_existing(Path(folder))
    check_writable(Path(out))
    state = StateReader(run.path).read()
    node = state["node"]
    warnings = tuple(map(_drop_advice, node.warnings))
    state |= {
        "node": msgspec.structs.replace(node, health=_drop_advice(node.health), warnings=warnings),
        "events": [event for event in state["events"] if event.event in SHAREABLE_EVENTS],
        "model": _sample_current_model(run) if with_sample else None,
        "results": results,
        "frozen_s": time.time(),
    }
    write_file_atomic(Path(out), render_page(state).encode())


def _drop_advice(text: HealthText) -> HealthText:
    """Advice may contain paths and URLs."""
    return HealthText(text.level, text.summary)


def _sample_current_model(run: RunFolder) -> ModelSample | None:
    """The node's own sample may predate its last updates, so make a new one."""
    if not can_sample(run.read_genesis()):
        return None
    merged = read_merged_weights(run.path)
    return clean_sample(sample_model(merged.genesis, merged.theta, merged.digest, merged.records.num_visible))
