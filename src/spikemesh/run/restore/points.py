"""List a node's restore points, and decide which of them to keep.

Each point is a zip file. `keeper.py` saves both the pins and the rotating points, which expire with time.

The file names are the only state, so there is no index that could be damaged. A name has the point's number, its time
in UTC, and whether it is pinned:

    restore-points/0007-20260314T090000Z.zip
    restore-points/0008-20260314T091502Z-pinned.zip
"""

from __future__ import annotations

import contextlib
import math
import re
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path

import msgspec

from spikemesh.errors import StoreCorrupt, StoreError, TicketError, check_format
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_reader, rename, sync_path

FOLDER_NAME = "restore-points"
FORMAT = 1
SUMMARY = "summary.json"
MAX_SUMMARY_BYTES = 1024

HOUR_S = 3600
DAY_S = 24 * HOUR_S
PERIODS_S = (DAY_S, 7 * DAY_S, HOUR_S)
"""The periods by which points rotate. A small budget leaves out the last ones."""

POINTS_PER_PERIOD = 2
"""A node keeps the first point of this period and of the one before it, so one of them is a whole period old."""

MAX_PINS = 2
"""A node keeps its oldest pin and its newest one."""

MIN_RECORDS_BYTES = 16_000_000
"""Every point has at least this much room for the list of updates, besides the largest possible sum."""

_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"([0-9]+)-([0-9]{8}T[0-9]{6}Z)(-pinned)?\.zip")


class _Header(msgspec.Struct, frozen=True):
    """The part of the summary that all formats share. The first format need not state its number."""

    format: int = 1


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """What a restore point says about its model. The run's id and the digest are in hex."""

    format: int = FORMAT
    run_id: str
    digest: str
    num_updates: int


@dataclass(frozen=True)
class RestorePoint:
    """An older merged model in a node's folder. Its `path` can be used wherever a model file can.

    Attributes:
        folder: The node's folder.
        number: Orders the node's restore points, even if its clock has been changed.
        time_s: The Unix time at which it was saved, by the node's clock.
        is_pinned: Whether it is the model from before a change that the node could not recompute. Such a point does
            not expire with time.
    """

    folder: Path
    number: int
    time_s: int
    is_pinned: bool = False

    @property
    def path(self) -> Path:
        time = datetime.fromtimestamp(self.time_s, UTC).strftime(_TIME_FORMAT)
        suffix = "-pinned" if self.is_pinned else ""
        return self.folder / FOLDER_NAME / f"{self.number:04d}-{time}{suffix}.zip"

    def read_summary(self) -> Summary:
        """Return the model's digest and its number of updates. Raise `StoreError` if the file is unusable."""
        with open_point(self.path) as archive:
            return read_summary(archive)

    def set_pinned(self, is_pinned: bool) -> RestorePoint:
        """Pin or release this point by renaming its file, and return it under the new name."""
        renamed = replace(self, is_pinned=is_pinned)
        with os_errors("renaming", self.path):
            rename(self.path, renamed.path)
            sync_path(renamed.path.parent)
        return renamed


@dataclass(frozen=True)
class Budget:
    """Divides the disk budget into equal shares, each of which holds any model of the run.

    The number of points thus depends only on the run's genesis. Nobody can push one out by making the next one large.

    Attributes:
        total_bytes: The budget that the user has set. 0 turns restore points off.
        max_sum_bytes: The size of the largest possible sum of updates.
        is_guest: Whether to keep no points if the budget is too small. The members' points protect a public run.
    """

    total_bytes: int
    max_sum_bytes: int
    is_guest: bool = False

    @property
    def periods_s(self) -> tuple[int, ...]:
        """The periods for which there is room. There is always room for one, so a small budget is raised."""
        num_fitting = self.total_bytes // (self.max_sum_bytes + MIN_RECORDS_BYTES)
        num_periods = (num_fitting - MAX_PINS) // POINTS_PER_PERIOD
        return PERIODS_S[: max(1, num_periods)]

    @property
    def max_points(self) -> int:
        num_points = MAX_PINS + POINTS_PER_PERIOD * len(self.periods_s)
        fits = num_points * (self.max_sum_bytes + MIN_RECORDS_BYTES) <= self.total_bytes
        return num_points if fits or (self.total_bytes and not self.is_guest) else 0

    @property
    def max_records_bytes(self) -> int:
        """The room for the list of updates in one point."""
        share_bytes = self.total_bytes // max(1, self.max_points)
        return max(MIN_RECORDS_BYTES, share_bytes - self.max_sum_bytes)


def list_points(folder: Path) -> list[RestorePoint]:
    """Return the restore points in a node's folder, oldest first. Files with other names are left alone."""
    points = []
    with os_errors("reading", folder / FOLDER_NAME):
        for path in (folder / FOLDER_NAME).glob("*.zip"):
            point = _parse_name(folder, path.name)
            if point is not None:
                points.append(point)
    return sorted(points, key=lambda point: (point.number, point.time_s))


def _parse_name(folder: Path, name: str) -> RestorePoint | None:
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    number, time, pin_suffix = match.groups()
    try:
        time_s = math.floor(datetime.strptime(time, _TIME_FORMAT).replace(tzinfo=UTC).timestamp())
    except ValueError:
        return None
    point = RestorePoint(folder, int(number), time_s, is_pinned=pin_suffix is not None)
    return point if point.path.name == name else None


def is_restore_point(source: Path) -> bool:
    """Return whether a path that the user gave for a model is meant as a restore point. The file need not exist."""
    return source.suffix == ".zip" and (_NAME.fullmatch(source.name) is not None or source.parent.name == FOLDER_NAME)


def get_run_folder(source: Path) -> Path:
    """Return the node's folder if `source` is one of its restore points, and otherwise `source` itself."""
    if not is_restore_point(source):
        return source
    return source.parent.parent if source.parent.name == FOLDER_NAME else source.absolute().parent.parent


def refuse_stray_point(source: Path) -> None:
    """Raise `TicketError` if `source` is a restore point that is outside a node's folder."""
    if (get_run_folder(source) / "genesis.msgpack").is_file():
        return
    with contextlib.suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(source) as archive:
        if SUMMARY in archive.namelist():
            raise TicketError(
                f"{source} is a restore point, which needs the initial weights of its run. Copy it to "
                f"{FOLDER_NAME}/copy.zip in the folder of any node of that run, and pass that path."
            )


def list_pins(folder: Path) -> list[RestorePoint]:
    """Return the pinned restore points in a node's folder, oldest first."""
    return [point for point in list_points(folder) if point.is_pinned]


def release_pins(folder: Path) -> list[RestorePoint]:
    """Let the pinned points of a node rotate like the others, and return them. The node may be running."""
    return [pin.set_pinned(False) for pin in list_pins(folder)]


def find_expired(points: Sequence[RestorePoint], periods_s: Sequence[int]) -> list[RestorePoint]:
    """Return those of `points`, which are ordered from oldest to newest, that a node no longer keeps."""
    # The oldest pin is safe from any number of later manifests. The newest one covers the latest change.
    pins = [point for point in points if point.is_pinned]
    kept = {pins[0], pins[-1]} if pins else set()

    # Of the others, keep the first of each of the last two hours, days and weeks. As in restic, only periods that have
    # a point count, so an absence or a jump of the clock costs one step.
    rotating = [point for point in points if not point.is_pinned]
    for period_s in periods_s:
        periods = groupby(rotating, key=lambda point: point.time_s // period_s)
        first_points = [next(group) for _, group in periods]
        kept.update(first_points[-POINTS_PER_PERIOD:])
    return [point for point in points if point not in kept]


@contextlib.contextmanager
def open_point(path: Path) -> Iterator[zipfile.ZipFile]:
    """Open a restore point's file.

    Raises:
        StoreError: If it has another format.
        StoreCorrupt: If anything inside the block shows it to be damaged.
    """
    with os_errors("reading", path), open_reader(path) as file:
        try:
            with zipfile.ZipFile(file) as archive:
                header = msgspec.json.decode(read_member(archive, SUMMARY, MAX_SUMMARY_BYTES), type=_Header)
                check_format(f"the restore point {path}", header.format, FORMAT, StoreError)
                yield archive
        except (zipfile.BadZipFile, EOFError, KeyError, ValueError, RuntimeError, OSError, OverflowError) as error:
            raise make_damage_error(path, error) from error


def make_damage_error(path: Path, cause: object) -> StoreCorrupt:
    return StoreCorrupt(f"the restore point {path} is damaged ({cause}). Use another one, from this node or another.")


def read_member(archive: zipfile.ZipFile, name: str, max_bytes: int) -> bytes:
    """Read one member of an open restore point, and verify its checksum."""
    info = archive.getinfo(name)
    if info.compress_type != zipfile.ZIP_STORED or max(info.file_size, info.compress_size) > max_bytes:
        raise ValueError(f"{name} is compressed or too large")
    return archive.read(info)


def read_summary(archive: zipfile.ZipFile) -> Summary:
    return msgspec.json.decode(read_member(archive, SUMMARY, MAX_SUMMARY_BYTES), type=Summary)
