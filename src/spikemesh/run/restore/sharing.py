"""Offer a node's restore points to other members, and list and download theirs.

The admin's own node is usually offline, so only a member may have the model from before a forgery. No signature covers
the sum in a restore point, so the admin must name the one to download. See docs/design/restore-points.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from blake3 import blake3

from spikemesh.advice import Remedy, Task
from spikemesh.errors import BlobMissing, InvalidData, ModerationError, SpikemeshError, StoreError, TransportError
from spikemesh.run.restore.file import compute_max_sum_bytes, read_point_records, verify_point
from spikemesh.run.restore.points import FOLDER_NAME, RestorePoint, list_points
from spikemesh.swarm.codec import PART_BYTES, decode_decision, decode_manifest, decode_record
from spikemesh.swarm.codec.messages import MAX_POINTS, GetPoints, PointInfo, Points
from spikemesh.swarm.crdt import Genesis, RecordSet
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.downloader import fetch_blob
from spikemesh.swarm.sync.multipart import MIN_DISK_BYTES_PER_S
from spikemesh.swarm.sync.peers import Peer
from spikemesh.swarm.sync.rpc import REQUEST_TIMEOUT_S, call_peer
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import discard, make_folder
from spikemesh.utils.files.os_errors import os_errors

MEMBER_POINT = re.compile(r"([0-9a-f]{10,64}):([0-9]{1,15})")
"""Names a member's restore point by the start of the member's key and the point's number."""

DOWNLOAD_PREFIX = "from-"
"""Starts the file name of a downloaded point. The node neither lists nor offers it, and never chooses it."""

MAX_RECORDS_BYTES = 1 << 30
"""A point is not downloaded if it exceeds the largest possible sum by more than this."""

MAX_SLOTS = 8


class MemberPoint(msgspec.Struct, frozen=True, kw_only=True):
    """A restore point, as the member who has it describes it. `spikemesh admin points --json` prints the same fields.

    Attributes:
        id: What to pass to `Run.rollback` or `Run.remove_sealer` to return to it, such as "3fa85c01d2:7".
        member: The key of the member's node.
        name: That node's display name, which it chose itself.
        time_s: The Unix time at which the point was saved, by that node's clock.
        num_updates: The number of updates in its model.
        num_bytes: The size of the download.
        pin_reason: "wrong-sum", "discarded-updates" or "caught-up" if it is pinned from before such a change.
        wrong_sum_signer: The sealer whose sum that node has found wrong, if the admin has not undone it yet.
    """

    id: str
    member: str
    name: str
    time_s: int
    num_updates: int
    num_bytes: int
    pin_reason: str | None
    wrong_sum_signer: str | None


class _Shared(NamedTuple):
    path: Path
    info: PointInfo


class SharedPoints:
    """Serves the restore points in a node's folder as blobs. Each file is hashed when it is first listed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._by_version: dict[tuple[Path, int], _Shared] = {}
        """The points of the last listing, by path and time of modification."""

    def describe(self) -> tuple[PointInfo, ...]:
        """Return the points that can be read, oldest first."""
        current = {}
        with contextlib.suppress(StoreError):
            for point in list_points(self._folder)[-MAX_POINTS:]:
                with contextlib.suppress(OSError, StoreError):
                    version = (point.path, point.path.stat().st_mtime_ns)
                    current[version] = self._by_version.get(version) or _describe(point)
        self._by_version = current
        return tuple(shared.info for shared in current.values())

    def has(self, digest: bytes) -> bool:
        return any(shared.info.hash == digest for shared in self._by_version.values())

    def size(self, digest: bytes) -> int:
        return self._find(digest).info.num_bytes

    def read_range(self, digest: bytes, offset: int, length: int) -> bytes:
        try:
            with self._find(digest).path.open("rb") as file:
                file.seek(offset)
                return file.read(length)
        except OSError as error:
            raise BlobMissing("the restore point has been rotated or renamed") from error

    def _find(self, digest: bytes) -> _Shared:
        for shared in self._by_version.values():
            if shared.info.hash == digest:
                return shared
        raise BlobMissing("the restore point has been rotated")


def _describe(point: RestorePoint) -> _Shared:
    num_updates = point.read_summary().num_updates
    state = blake3()
    with point.path.open("rb") as file:
        while part := file.read(PART_BYTES):
            state.update(part)
        num_bytes = file.tell()
    info = PointInfo(
        number=point.number,
        time_s=max(0, point.time_s),
        num_updates=num_updates,
        pin_reason=None if point.pin_reason is None else point.pin_reason.value,
        hash=state.digest(),
        num_bytes=num_bytes,
    )
    return _Shared(point.path, info)


async def list_member_points(node: Node, members: Sequence[Peer]) -> tuple[MemberPoint, ...]:
    """Return the restore points of those of `members` that respond."""
    lists = await asyncio.gather(*(_list_points_of(node, peer) for peer in members))
    return tuple(point for points in lists for point in points)


async def _list_points_of(node: Node, peer: Peer) -> list[MemberPoint]:
    try:
        reply = await _ask(node, peer)
    except (TransportError, InvalidData):
        return []
    key = peer.address.id.hex()
    return [
        MemberPoint(
            id=f"{key[:10]}:{info.number}",
            member=key,
            name=peer.name,
            time_s=info.time_s,
            num_updates=info.num_updates,
            num_bytes=info.num_bytes,
            pin_reason=info.pin_reason,
            wrong_sum_signer=None if reply.wrong_sum_signer is None else reply.wrong_sum_signer.hex(),
        )
        for info in reply.points
    ]


async def _ask(node: Node, peer: Peer) -> Points:
    request = GetPoints(admin_proof=None if node.admin is None else node.admin.sign_proof())
    # The first request makes the member hash its files.
    hashing_s = MAX_SLOTS * compute_max_sum_bytes(node.ledger.num_coordinates) / MIN_DISK_BYTES_PER_S
    return await call_peer(node.transport, peer.address, request, Points, REQUEST_TIMEOUT_S + hashing_s)


def get_download_name(point_id: str) -> str:
    """Return the file name under which `download_point` saves a member's point."""
    return f"{DOWNLOAD_PREFIX}{point_id.replace(':', '-')}.zip"


async def download_point(node: Node, folder: Path, point_id: str) -> None:
    """Download and validate a member's restore point. It replaces the previous download.

    Raises:
        ModerationError: If the member or the point is unavailable, or the file is invalid.
    """
    listing = Remedy("list the members' restore points", Task.MEMBER_POINTS, path=folder)
    match = MEMBER_POINT.fullmatch(point_id)
    owners = [peer for peer in node.find_members() if match and peer.address.id.hex().startswith(match[1])]
    if match is None or len(owners) != 1:
        raise ModerationError(f"{len(owners) or 'no'} reachable members match {point_id!r:.80}.", listing)
    path = folder / FOLDER_NAME / get_download_name(point_id)
    try:
        await _download(node, owners[0], int(match[2]), path)
    except SpikemeshError as error:  # Neither hostile bytes nor a full disk may stop a running node.
        discard(path)
        raise ModerationError(f"cannot use the restore point {point_id}: {error.problem}", listing) from error


async def _download(node: Node, owner: Peer, number: int, path: Path) -> None:
    reply = await _ask(node, owner)
    info = next((info for info in reply.points if info.number == number), None)
    if info is None:
        raise InvalidData("the member has no point with that number")
    max_bytes = (
        compute_max_sum_bytes(node.ledger.num_coordinates, node.ledger.sums.buffers.max_bytes) + MAX_RECORDS_BYTES
    )
    if info.num_bytes > max_bytes:
        raise InvalidData(f"it has {info.num_bytes} bytes, and the limit for this run is {max_bytes}")
    with os_errors("writing", path):
        make_folder(path.parent)
        for previous in path.parent.glob(f"{DOWNLOAD_PREFIX}*.zip"):
            previous.unlink()
    data = await fetch_blob(node.transport, [owner.address], info.hash, info.num_bytes, folder=path.parent)
    await node.offload(write_file_atomic, path, data)
    await node.offload(verify_foreign_point, path, node.ledger.genesis)


def verify_foreign_point(path: Path, genesis: Genesis) -> None:
    """Like `verify_point`, but also raise `InvalidData` unless each decision, manifest and update in it is genuine."""
    verify_point(path, genesis)
    records = read_point_records(path, genesis)
    _check_manifest(records, genesis)
    for record in records.tail.values():
        decode_record(record.wire, run_id=records.manifest.body.run_id)
        if not records.admits(record):
            raise InvalidData(f"its update {record.id.hex()[:10]} does not count")


def _check_manifest(records: RecordSet, genesis: Genesis) -> None:
    manifest = records.manifest
    run_id = manifest.body.run_id
    for decision in records.roster.signed:
        decode_decision(decision.wire, genesis, run_id=run_id)
    if not manifest.signed.wire:
        return
    decode_manifest(manifest.signed.wire, genesis, run_id=run_id)
    flaw = records.roster.find_flaw(manifest.body)
    if flaw is not None:
        raise InvalidData(f"its manifest is invalid, because {flaw}")
    if not records.roster.starts_with_reset(manifest):
        raise InvalidData("its history does not start with that of its reset")
