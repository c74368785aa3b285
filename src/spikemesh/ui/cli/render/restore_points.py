"""The list of a node's restore points in `spikemesh status`."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from spikemesh.errors import StoreError
from spikemesh.run.monitor.health import format_age
from spikemesh.run.restore.points import list_points
from spikemesh.utils.units import format_count, quote_path


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One restore point, as `status --json` prints it. `digest` and `num_updates` are None if it is damaged."""

    path: str
    time_s: int
    is_pinned: bool
    digest: str | None
    num_updates: int | None


def list_restore_points(folder: Path, damaged_numbers: Collection[int]) -> list[Entry]:
    """Return a node's restore points, oldest first.

    Only each file's summary is read, because reading it whole would take too long. Other damage is known only from
    `damaged_numbers`, the numbers of the points that the node itself has found damaged.
    """
    entries = []
    for point in list_points(folder):
        try:
            summary = None if point.number in damaged_numbers else point.read_summary()
        except StoreError:
            summary = None
        entries.append(
            Entry(
                path=str(point.path),
                time_s=point.time_s,
                is_pinned=point.is_pinned,
                digest=None if summary is None else summary.digest,
                num_updates=None if summary is None else summary.num_updates,
            )
        )
    return entries


def build_restore_rows(folder: Path, entries: Sequence[Entry]) -> Iterator[tuple[str, str]]:
    """Yield the `(label, line)` rows about restore points, newest first."""
    if not entries:
        yield "restore points", "none yet. A node that has updates saves the first after it has"
        yield "", "run for a minute, unless its option `restore-gb` is 0"
    for index, entry in enumerate(reversed(entries)):
        yield "restore points" if index == 0 else "", entry.path
        contents = "damaged" if entry.num_updates is None else format_count(entry.num_updates, "update")
        age = format_age(max(0.0, time.time() - entry.time_s))
        pin = ", pinned because this node could not compute it again" if entry.is_pinned else ""
        yield "", f"  {contents}, {age}{pin}"
    if any(entry.is_pinned for entry in entries):
        yield "pins", "If the current model is good, release the pins:"
        yield "", f"  spikemesh config {quote_path(folder)} --release-pins"
        yield "", "If it is not, send a good restore point to the admin, or start a new run:"
        yield "", "  spikemesh init NEW --from POINT"
