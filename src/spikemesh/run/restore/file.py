"""Write and read the file of a restore point, which is an uncompressed zip archive with these members:

    summary.json    the run's id, the digest and the number of updates
    chunks/<n>      the compressed chunks of the accumulator, with the tail included
    manifest        the manifest; it is empty if the genesis implies it
    pages/<hash>    the pages of its history
    tail            the records of the tail, packed like a page

The weights need only the first two, and the run's initial weights. Only a rollback needs the others, so they are left
out if they would exceed the budget.
"""

from __future__ import annotations

import contextlib
import os
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
from blake3 import blake3

from spikemesh.advice import Remedy, Task
from spikemesh.errors import InvalidData, ModerationError, TicketError
from spikemesh.run.restore.points import (
    SUMMARY,
    Summary,
    get_run_folder,
    make_damage_error,
    open_point,
    read_member,
    read_summary,
)
from spikemesh.swarm.codec import compute_run_id, decode_stored_manifest
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES, decode_chunk, encode_chunk
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES, MAX_PAGE_BYTES, unpack_records
from spikemesh.swarm.crdt import Accumulator, ArrayChunk, Genesis, RecordSet, Replica
from spikemesh.swarm.crdt.accumulator import ChunkValues
from spikemesh.swarm.crdt.manifest import pack_records
from spikemesh.utils.coordinates import compute_chunk_sizes
from spikemesh.utils.files.atomic import discard, fsync_path, make_folder, temp_path
from spikemesh.utils.files.os_errors import os_errors

MEMBER_OVERHEAD_BYTES = 512
"""An upper bound on the headers of one member of the archive."""


def compute_max_sum_bytes(num_coordinates: int) -> int:
    """Return the size of a restore point without its list of updates, if no chunk can be compressed."""
    num_chunks = len(compute_chunk_sizes(num_coordinates))
    num_members = num_chunks + 4
    return num_chunks * MAX_CHUNK_BYTES + num_members * MEMBER_OVERHEAD_BYTES


def write_point(path: Path, replica: Replica, max_records_bytes: int) -> None:
    """Write a restore point durably. If that fails, raise `StoreError` and leave no file behind."""
    temp = temp_path(path)
    try:
        with os_errors("writing", path):
            make_folder(path.parent)
            with temp.open("xb") as file:
                with zipfile.ZipFile(file, "w") as archive:
                    for name, data in _iter_members(replica, max_records_bytes):
                        archive.writestr(zipfile.ZipInfo(name), data)
                file.flush()
                os.fsync(file.fileno())
            temp.replace(path)
            fsync_path(path.parent)
    finally:
        discard(temp)


def _iter_members(replica: Replica, max_records_bytes: int) -> Iterator[tuple[str, bytes]]:
    manifest = replica.records.manifest
    summary = Summary(
        run_id=manifest.body.run_id.hex(),
        digest=replica.accumulator.digest.hex(),
        num_updates=replica.records.num_visible,
    )
    yield SUMMARY, msgspec.json.encode(summary)
    for index, chunk in enumerate(replica.accumulator.chunks):
        yield f"chunks/{index}", encode_chunk(chunk.values)

    tail = pack_records(replica.records.tail.values())
    pages_bytes = sum(page.num_bytes + MEMBER_OVERHEAD_BYTES for page in manifest.body.pages)
    if len(manifest.signed.wire) + pages_bytes + len(tail) > max_records_bytes:
        return
    yield "manifest", manifest.signed.wire
    page_indices = {page.hash: index for index, page in enumerate(manifest.body.pages)}
    for page_hash, index in page_indices.items():
        yield f"pages/{page_hash.hex()}", pack_records(manifest.get_page(index))
    yield "tail", tail


@dataclass(frozen=True, eq=False)
class _ArchivedChunk:
    archive: zipfile.ZipFile
    index: int
    size: int

    @property
    def values(self) -> ChunkValues:
        return decode_chunk(read_member(self.archive, f"chunks/{self.index}", MAX_CHUNK_BYTES), self.size)

    @property
    def digest(self) -> bytes:
        return ArrayChunk(self.values).digest


@contextlib.contextmanager
def open_sum(path: Path, genesis: Genesis) -> Iterator[Accumulator]:
    """Verify the accumulator in a restore point, and yield it. It reads its chunks from the file, inside the block.

    Raises:
        TicketError: If there is no such file, or it belongs to another run.
        StoreCorrupt: If the file is damaged.
    """
    with _open_own(path, genesis) as archive:
        sizes = compute_chunk_sizes(genesis.num_coordinates).tolist()
        chunks = tuple(_ArchivedChunk(archive, index, size) for index, size in enumerate(sizes))
        accumulator = Accumulator(genesis.num_coordinates, chunks)
        if accumulator.digest.hex() != read_summary(archive).digest:
            raise make_damage_error(path, "its sum does not have its digest")
        yield accumulator


def read_point_records(path: Path, genesis: Genesis) -> RecordSet:
    """Return the updates in a restore point's model.

    Raises:
        TicketError: If there is no such file, or it belongs to another run.
        StoreCorrupt: If the file is damaged.
        ModerationError: If the file has no list of updates.
    """
    run_id = compute_run_id(genesis)
    with _open_own(path, genesis) as archive:
        if "manifest" not in archive.namelist():
            raise ModerationError(
                f"{path} has only the weights, because the run's list of updates did not fit into the budget.",
                Remedy("start a new run from it", Task.CONTINUE_RUN, path=path),
            )
        wire = read_member(archive, "manifest", MAX_MANIFEST_BYTES)
        manifest = decode_stored_manifest(wire, genesis, run_id, partial(_read_page, archive))
        tail = unpack_records(read_member(archive, "tail", path.stat().st_size), run_id)
        return RecordSet(manifest).insert(tail)


def verify_point(path: Path, genesis: Genesis) -> None:
    """Read all of a restore point. Raise `StoreCorrupt` if it is damaged, and `TicketError` as `open_sum` does."""
    with open_sum(path, genesis), contextlib.suppress(ModerationError):
        read_point_records(path, genesis)


def _read_page(archive: zipfile.ZipFile, page_hash: bytes) -> bytes:
    data = read_member(archive, f"pages/{page_hash.hex()}", MAX_PAGE_BYTES)
    if blake3(data).digest() != page_hash:
        raise InvalidData(f"page {page_hash.hex()[:8]} has the wrong hash")
    return data


@contextlib.contextmanager
def _open_own(path: Path, genesis: Genesis) -> Iterator[zipfile.ZipFile]:
    if not path.is_file():
        remedy = Remedy("list the node's restore points", Task.RESTORE_POINTS, path=get_run_folder(path))
        raise TicketError(f"there is no restore point {path}.", remedy)
    with open_point(path) as archive:
        if read_summary(archive).run_id != compute_run_id(genesis).hex():
            raise TicketError(f"{path} is a restore point of another run. Move it back to a folder of that run.")
        try:
            yield archive
        except InvalidData as error:
            raise make_damage_error(path, error) from error
