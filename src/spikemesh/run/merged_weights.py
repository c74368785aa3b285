"""Compute a run's current merged weights from a node's folder, whether or not the node is running.

The *merged weights* are the initial weights plus the *accumulator*, the exact sum of all weight updates (*deltas*). A
node saves its accumulator only every few updates, so the *pending* deltas that arrived since then are added here.

Reading never changes the folder. It needs neither torch nor the packages of the `node` extra.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterator, Mapping, Sequence, Set
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.codec import PackedDelta, TensorFileLayout, compute_run_id, decode_stored_record, read_delta
from spikemesh.coordinates import (
    CHUNK_COORDINATES,
    INITIAL_WEIGHTS_KEY,
    compute_chunk_sizes,
    compute_merkle_root,
    get_initial_shapes,
)
from spikemesh.crdt import Accumulator, Contribution, Genesis, RecordSet
from spikemesh.errors import InvalidData, StoreBusy, StoreCorrupt
from spikemesh.files.os_errors import corruption_error, os_errors
from spikemesh.run.folder import RunFolder
from spikemesh.store import StoreView, get_blob_path, open_store_view

MAX_ATTEMPTS = 50
"""How often reading starts over because the node has overwritten its database's log or pruned a delta."""

MAX_PACKED_BYTES_PER_COORDINATE = 2
"""Pending deltas up to this total size are held in memory. Beyond it, their int64 sum takes less memory."""

Floats = npt.NDArray[np.float32]
Term = tuple[Contribution, int]
"""A pending contribution and its multiplier, which is negative if the contribution must be subtracted."""


class MergedWeights(NamedTuple):
    """One version of a run's weights."""

    genesis: Genesis
    """The run's immutable description, which lists the tensors in `theta`."""
    theta: Floats
    """The flat vector of all trainable parameters [genesis.num_coordinates]."""
    digest: bytes
    """The digest of the accumulator, as `spikemesh status` shows it."""


class _UnusableDelta(Exception):
    """The delta with the hash `args[0]` is missing or damaged."""


def read_merged_weights(folder: Path) -> MergedWeights:
    """Return weights that the node in `folder` had at some moment during this call, or when it stopped.

    The accumulator is read one chunk at a time, so the call needs memory only for `theta` and the pending deltas. Like
    a node that starts, it leaves out a pending contribution whose delta is damaged, and logs a warning.

    Raises:
        TicketError: If `folder` does not hold a run.
        StoreError: If the folder is incomplete, damaged or unreadable.
    """
    genesis = RunFolder.open_existing(folder).read_genesis()
    failed_once, damaged, num_attempts = set[bytes](), set[bytes](), 0
    while True:
        theta = read_initial_tensors(folder, genesis, [INITIAL_WEIGHTS_KEY])[INITIAL_WEIGHTS_KEY]
        try:
            with open_store_view(folder) as view:
                terms = _find_pending_terms(view, genesis, damaged)
                digest = _add_accumulator_(theta, view, genesis, _iter_pending_sums(folder, genesis, terms))
            return MergedWeights(genesis, theta, digest)
        except StoreBusy:
            if (num_attempts := num_attempts + 1) == MAX_ATTEMPTS:
                raise
        except _UnusableDelta as error:
            # A node prunes only deltas that its saved accumulator includes, so a pruned one is not needed again.
            (delta_hash,) = error.args
            if delta_hash in damaged:
                raise StoreCorrupt(
                    f"{_blob_path(folder, delta_hash)} is missing or damaged, but a retraction needs it. Join the run "
                    "again with a ticket, and use a new folder."
                ) from None
            if delta_hash in failed_once:
                damaged.add(delta_hash)
                logging.getLogger(__name__).warning(
                    "leaving out an update, because %s is missing or damaged", _blob_path(folder, delta_hash)
                )
            failed_once.add(delta_hash)
        del theta  # Free it before the next attempt allocates another.


def read_initial_tensors(folder: Path, genesis: Genesis, names: Sequence[str]) -> dict[str, npt.NDArray[Any]]:
    """Verify a run's initial weights file, and read only the flat arrays `names` from it (see `get_initial_shapes`).

    Raises:
        StoreCorrupt: If the file is missing or damaged.
        InvalidData: If the file does not have the tensors that the genesis lists.
    """
    path, shapes = _blob_path(folder, genesis.init_hash), get_initial_shapes(genesis.tensors)
    layout = TensorFileLayout.from_shapes(shapes)
    if not path.is_file():
        raise StoreCorrupt(f"The initial weights are missing from {folder}. Join with a ticket to download them.")
    with os_errors("reading", path), path.open("rb") as file:
        if hashlib.file_digest(file, blake3).digest() != genesis.init_hash:  # type: ignore[arg-type]
            raise StoreCorrupt(f"The initial weights in {path} are damaged. Delete them and join again with a ticket.")
        num_bytes = file.tell()
        file.seek(0)
        if num_bytes != layout.num_bytes or file.read(len(layout.header)) != layout.header:
            raise InvalidData(f"the initial weights in {path} do not have the tensors that the run's genesis lists")
        arrays = {}
        for name in names:
            file.seek(layout.offsets[name])
            arrays[name] = np.fromfile(file, np.dtype(shapes[name][0]).newbyteorder("<"), shapes[name][1][0])
    return arrays


def _find_pending_terms(view: StoreView, genesis: Genesis, damaged: Set[bytes]) -> list[Term]:
    """Return what the saved accumulator lacks or has in excess, without adding the deltas whose hash is `damaged`."""
    run_id, saved_ids = compute_run_id(genesis), view.contribution_ids
    records = [decode_stored_record(row.wire, run_id=run_id) for row in view.records()]
    stored: Mapping[bytes, Contribution] = {r.id: r.body for r in records if isinstance(r.body, Contribution)}
    if not saved_ids <= stored.keys():
        raise corruption_error(view.path, "the saved accumulator includes records that are missing")
    skipped_ids = {record_id for record_id in stored.keys() - saved_ids if stored[record_id].delta_hash in damaged}
    visible_ids = RecordSet(frozenset((genesis.founder,))).insert(records).visible.keys()
    added = [(stored[record_id], stored[record_id].weight) for record_id in visible_ids - saved_ids - skipped_ids]
    return added + [(stored[record_id], -stored[record_id].weight) for record_id in saved_ids - visible_ids]


def _iter_pending_sums(folder: Path, genesis: Genesis, terms: Sequence[Term]) -> Iterator[npt.NDArray[np.int64]]:
    """Yield the weighted sum of the deltas in `terms`, one chunk at a time."""
    size = genesis.num_coordinates
    deltas = ((_read_delta(folder, contribution.delta_hash, size), weight) for contribution, weight in terms)
    if sum(contribution.delta_bytes for contribution, _ in terms) > MAX_PACKED_BYTES_PER_COORDINATE * size:
        yield from (chunk.values for chunk in Accumulator.zero(size).accumulate(deltas).chunks)
        return
    splits = [(delta.split_chunks(), weight) for delta, weight in deltas]
    for chunk_size in compute_chunk_sizes(size).tolist():
        yield (
            Accumulator.zero(chunk_size).accumulate((next(parts), weight) for parts, weight in splits).chunks[0].values
        )


def _add_accumulator_(
    theta: Floats, view: StoreView, genesis: Genesis, pending_sums: Iterator[npt.NDArray[np.int64]]
) -> bytes:
    """Add the saved accumulator and `pending_sums` to the initial weights `theta` in place. Return the sum's digest."""
    saved_hashes, hashes = [], []
    for number, values in enumerate(pending_sums):
        total = values
        if view.digest is not None:
            data, saved_hash = view.read_chunk(number)
            if len(data) != values.nbytes:
                raise corruption_error(view.path, f"chunk {number} of the saved accumulator has the wrong size")
            total = values + np.frombuffer(data, "<i8")
            saved_hashes.append(saved_hash)
        accumulator = Accumulator.from_bytes(len(total), [total.astype("<i8", copy=False).tobytes()])
        part = theta[number * CHUNK_COORDINATES : (number + 1) * CHUNK_COORDINATES]
        part[:] = accumulator.materialize(part, genesis.fixed_point_exponent)
        hashes.append(accumulator.chunks[0].digest)
    if view.digest is not None and compute_merkle_root(saved_hashes) != view.digest:
        raise corruption_error(view.path, "the saved accumulator does not match its digest")
    return compute_merkle_root(hashes)


def _read_delta(folder: Path, delta_hash: bytes, num_coordinates: int) -> PackedDelta:
    path = _blob_path(folder, delta_hash)
    with os_errors("reading", path):
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            raise _UnusableDelta(delta_hash) from None
    if blake3(data).digest() != delta_hash:
        raise _UnusableDelta(delta_hash)
    return read_delta(data, num_coordinates=num_coordinates)


def _blob_path(folder: Path, digest: bytes) -> Path:
    return get_blob_path(folder / "blobs", digest)
