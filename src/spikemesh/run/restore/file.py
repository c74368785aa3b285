"""Write and read the file of a restore point, which is an uncompressed zip archive with these members:

    summary.json    the format's number, the run's id, the digest and the number of updates
    chunks/<n>      the compressed chunks of the accumulator, with the tail included
    buffers         the run's buffers, with the tail included; it is missing if they have their initial values
    roster          the admin's decisions
    manifest        the manifest; it is empty if the genesis implies it
    pages/<hash>    the newest pages of its history
    tail            the records of the tail, packed like a page

The model needs only the first three members, and the run's initial weights. Only a rollback needs the others, so they
are left out if they would exceed the disk budget. Older pages are read from the node's store, which has them unless the
history has been replaced.
"""

from __future__ import annotations

import contextlib
import zipfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
from blake3 import blake3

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
from spikemesh.swarm.codec import compute_run_id, decode_buffers, decode_stored_manifest, max_buffer_bytes
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES, encode_chunk
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, decode_stored_roster, encode_roster
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.codec.pages import MAX_PAGE_BYTES, PageIndex, unpack_records
from spikemesh.swarm.crdt import Accumulator, Buffers, Genesis, RecordSet, Replica
from spikemesh.swarm.crdt.buffers import NO_BUFFERS, compute_model_digest
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.swarm.ledger.chunks import EncodedChunk
from spikemesh.swarm.store import get_blob_path
from spikemesh.swarm.store.blobs import read_verified
from spikemesh.utils.coordinates import compute_chunk_sizes
from spikemesh.utils.files.atomic import discard, make_folder
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.scratch import Blob
from spikemesh.utils.system.files import rename, sync_file, sync_path, temp_path
from spikemesh.utils.units import quote_path

MEMBER_OVERHEAD_BYTES = 512
"""An upper bound on the headers of one member of the archive."""


def compute_max_sum_bytes(num_coordinates: int, buffer_bytes: int = 0) -> int:
    """Return the size of a restore point without its list of updates, if no chunk can be compressed."""
    num_chunks = len(compute_chunk_sizes(num_coordinates))
    num_members = num_chunks + 5 + bool(buffer_bytes)  # The summary, roster, manifest and tail, and one to spare.
    return num_chunks * MAX_CHUNK_BYTES + buffer_bytes + num_members * MEMBER_OVERHEAD_BYTES


def write_point(path: Path, replica: Replica, max_records_bytes: int) -> None:
    """Write a restore point durably. If that fails, raise `StoreError` and leave no file behind."""
    temp = temp_path(path)
    try:
        with os_errors("writing", path):
            make_folder(path.parent)
            with temp.open("xb") as file:
                with zipfile.ZipFile(file, "w") as archive:
                    for name, data in _iter_members(get_run_folder(path), replica, max_records_bytes):
                        archive.writestr(zipfile.ZipInfo(name), data)
                file.flush()
                sync_file(file.fileno())
            rename(temp, path)
            sync_path(path.parent)
    finally:
        discard(temp)


def _iter_members(folder: Path, replica: Replica, max_records_bytes: int) -> Iterator[tuple[str, bytes]]:
    manifest = replica.records.manifest
    summary = Summary(
        run_id=manifest.body.run_id.hex(),
        digest=replica.digest.hex(),
        num_updates=replica.records.num_trained_updates,
    )
    yield SUMMARY, msgspec.json.encode(summary)
    for index, chunk in enumerate(replica.accumulator.chunks):
        yield f"chunks/{index}", encode_chunk(chunk.values)
    if replica.buffers.arrays:
        yield "buffers", replica.buffers.encode()

    tail = pack_records(replica.records.tail.values())
    roster = encode_roster(replica.records.roster)
    free_bytes = max_records_bytes - len(roster) - len(manifest.signed.wire) - len(tail)
    if free_bytes < 0:
        return
    yield "roster", roster
    yield "manifest", manifest.signed.wire
    yield "tail", tail
    for number, page in reversed(list(enumerate(manifest.body.pages))):
        free_bytes -= page.num_bytes + MEMBER_OVERHEAD_BYTES
        if free_bytes < 0:
            return
        data = _read_stored_page(folder, page.hash)
        if data is None and number >= len(manifest.history.pages):
            data = pack_records(manifest.history.get_page(number))
        if data is not None:  # Otherwise the weights matter more, and a peer may still have the page.
            yield f"pages/{page.hash.hex()}", bytes(data)


def _read_stored_page(folder: Path, page_hash: bytes) -> Blob | None:
    with contextlib.suppress(OSError):
        return read_verified(get_blob_path(folder / "blobs", page_hash), page_hash)
    return None


@contextlib.contextmanager
def open_sum(path: Path, genesis: Genesis) -> Iterator[Accumulator]:
    """Verify the model in a restore point, and yield its accumulator, which reads from the file inside the block.

    Raises:
        TicketError: If there is no such file, or it belongs to another run.
        StoreCorrupt: If the file is damaged.
    """
    with _open_for_run(path, genesis) as archive:
        sizes = compute_chunk_sizes(genesis.num_coordinates).tolist()
        readers = (partial(read_member, archive, f"chunks/{index}", MAX_CHUNK_BYTES) for index in range(len(sizes)))
        chunks = tuple(map(EncodedChunk, readers, sizes))
        accumulator = Accumulator(genesis.num_coordinates, chunks)
        digest = compute_model_digest(accumulator.digest, _read_buffers(archive, genesis))
        if digest.hex() != read_summary(archive).digest:
            raise make_damage_error(path, "its sum does not have its digest")
        yield accumulator


def read_point_buffers(path: Path, genesis: Genesis) -> Buffers:
    """Return the buffers in a restore point. `open_sum` checks them against its digest, and has the same errors."""
    with _open_for_run(path, genesis) as archive:
        return _read_buffers(archive, genesis)


def _read_buffers(archive: zipfile.ZipFile, genesis: Genesis) -> Buffers:
    if "buffers" not in archive.namelist():
        return NO_BUFFERS
    return decode_buffers(read_member(archive, "buffers", max_buffer_bytes(genesis.buffers)), genesis.buffers)


def read_point_records(path: Path, genesis: Genesis, folder: Path | None = None) -> RecordSet:
    """Return the updates in a restore point's model. Reading their history later may raise the same errors.

    This verifies no signatures. `validation.validate_point` does.

    Args:
        folder: The node's folder that has the older pages of the history. By default, the one that holds the point.

    Raises:
        TicketError: If there is no such file, or it belongs to another run.
        StoreCorrupt: If the file is damaged.
        ModerationError: If the file has no list of updates.
    """
    run_id = compute_run_id(genesis)
    with _open_for_run(path, genesis) as archive:
        if "manifest" not in archive.namelist():
            raise _make_weights_only_error(path)
        index = PageIndex(run_id, partial(_read_page, path, genesis, folder or get_run_folder(path)))
        roster = decode_stored_roster(read_member(archive, "roster", 2 * MAX_ROSTER_BYTES), genesis, run_id)
        wire = read_member(archive, "manifest", MAX_MANIFEST_BYTES)
        manifest = decode_stored_manifest(wire, genesis, run_id, index)
        tail = unpack_records(read_member(archive, "tail", path.stat().st_size), run_id)
        return RecordSet(roster, manifest, {record.id: record for record in tail})


def _make_weights_only_error(path: Path) -> ModerationError:
    return ModerationError(
        f"{path} has only the weights, because the run's list of updates did not fit into the budget.",
        hint=f"Start a new run from it with `spikemesh init NEW_FOLDER --from {quote_path(path)}`.",
    )


def verify_point(path: Path, genesis: Genesis) -> None:
    """Read all of a restore point. Raise `StoreCorrupt` if it is damaged, and `TicketError` as `open_sum` does."""
    with open_sum(path, genesis), contextlib.suppress(ModerationError):
        read_point_records(path, genesis)
    with _open_for_run(path, genesis) as archive:
        for name in set(archive.namelist()):
            if name.startswith("pages/"):
                read_member(archive, name, MAX_PAGE_BYTES)


def _read_page(path: Path, genesis: Genesis, folder: Path, page_hash: bytes) -> Blob:
    name = f"pages/{page_hash.hex()}"
    with _open_for_run(path, genesis) as archive:
        if name in archive.namelist():
            data = read_member(archive, name, MAX_PAGE_BYTES)
            if blake3(data).digest() != page_hash:
                raise InvalidData(f"page {page_hash.hex()[:8]} has the wrong hash")
            return data
    stored = _read_stored_page(folder, page_hash)
    if stored is None:
        raise _make_weights_only_error(path)
    return stored


@contextlib.contextmanager
def _open_for_run(path: Path, genesis: Genesis) -> Iterator[zipfile.ZipFile]:
    if not path.is_file():
        hint = f"List the node's restore points with `spikemesh status {quote_path(get_run_folder(path))}`."
        raise TicketError(f"there is no restore point {path}.", hint=hint)
    with open_point(path) as archive:
        if read_summary(archive).run_id != compute_run_id(genesis).hex():
            raise TicketError(f"{path} is a restore point of another run. Use it with a node of that run.")
        try:
            yield archive
        except InvalidData as error:
            raise make_damage_error(path, error) from error
