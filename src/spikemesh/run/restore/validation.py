"""Validate a restore point before the admin returns to it, and take in one that a member has sent as a file.

The file holds the sum of the updates, and their records. If a sealer forges the model while the admin's node is
offline, only another member may have a point from before the forgery. That member's file is untrusted. The signatures
of its records are checked here, but no signature covers its sum, so the file is used only if the admin names it.
"""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

from spikemesh.errors import InvalidData, ModerationError
from spikemesh.run.folder import RunFolder
from spikemesh.run.restore.file import compute_max_sum_bytes, open_sum, read_point_records
from spikemesh.run.restore.points import FOLDER_NAME, make_damage_error
from spikemesh.swarm.codec import decode_decision, decode_manifest, decode_record, max_buffer_bytes
from spikemesh.swarm.crdt import Genesis, RecordSet
from spikemesh.utils.files.atomic import discard, make_folder
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_reader, temp_path
from spikemesh.utils.units import format_bytes, quote_path

MAX_RECORDS_BYTES = 1 << 30
"""A member's file may exceed the largest possible sum by this much. That bounds the memory for reading it."""


def import_point(folder: RunFolder, path: Path) -> str:
    """Return the name that the point at `path` has in the node's `restore-points` folder.

    A file from elsewhere is validated and copied there, because a point can be evaluated only next to the run's initial
    weights, and because a running node may not be able to read `path`. The copy's name is not that of a node's own
    point, so the node never rotates it or chooses it by itself.

    Raises:
        ModerationError: If there is no such file, or it is too large. `validate_point` has the other errors.
    """
    points_folder = folder.path / FOLDER_NAME
    own_path = points_folder / path.name
    if own_path.is_file() and (not path.exists() or path.samefile(own_path)):
        return path.name
    if not path.is_file():
        hint = f"List this node's restore points with `spikemesh status {quote_path(folder.path)}`."
        raise ModerationError(f"there is no restore point {path}.", hint=hint)

    genesis = folder.read_genesis()
    max_bytes = compute_max_sum_bytes(genesis.num_coordinates, max_buffer_bytes(genesis.buffers)) + MAX_RECORDS_BYTES
    if path.stat().st_size > max_bytes:
        raise ModerationError(f"{path} is larger than any restore point of this run ({format_bytes(max_bytes)}).")
    validate_point(path, genesis, folder.path)

    # The name follows from the content, so a second file cannot replace one whose preview awaits confirmation.
    with os_errors("reading", path), open_reader(path) as file:
        file_hash = hashlib.file_digest(file, "sha256").hexdigest()
    copy = points_folder / f"received-{file_hash[:16]}.zip"
    temp = temp_path(copy)
    try:
        with os_errors("writing", copy):
            make_folder(points_folder)
            shutil.copyfile(path, temp)
            temp.replace(copy)
    finally:
        discard(temp)
    return copy.name


def validate_point(path: Path, genesis: Genesis, folder: Path) -> RecordSet:
    """Check everything in a restore point that a rollback would use, and return its records.

    Args:
        folder: The node's folder, whose store has the older pages of the history.

    Raises:
        TicketError: If there is no such file, or it belongs to another run.
        StoreCorrupt: If the file is damaged, or a decision, the manifest or an update in it is not genuine.
        ModerationError: If the file has no list of updates, or needs a page of the history that the node lacks.
    """
    with open_sum(path, genesis):  # Opening it compares the sum and the buffers with the digest.
        records = read_point_records(path, genesis, folder)
    try:
        _check_records(records, genesis)
    except InvalidData as error:
        raise make_damage_error(path, error) from error
    return records


def _check_records(records: RecordSet, genesis: Genesis) -> None:
    """Raise `InvalidData` unless the records pass the checks that they would meet on arriving from a peer."""
    roster = records.roster  # All of the admin's decisions.
    manifest = records.manifest
    run_id = manifest.body.run_id
    for decision in roster.signed:
        decode_decision(decision.wire, genesis, run_id=run_id)

    if manifest.signed.wire:  # The manifest that the genesis implies has no signature.
        decode_manifest(manifest.signed.wire, genesis, run_id=run_id)
    # A manifest is void if its sealer had been removed. An honest node may still hold one, so that is no flaw here.
    if not roster.is_void(manifest.body):
        flaw = roster.find_flaw(manifest.body)
        if flaw is not None:
            raise InvalidData(f"its manifest is invalid, because {flaw}")
        if not roster.starts_with_reset(manifest):
            raise InvalidData("its history does not start with the one that the admin has signed")

    # The manifest signs the history in pages of 256 updates. Reading one checks its hash and the form of its records.
    for number in range(len(manifest.body.pages)):
        manifest.history.get_page(number)

    for record in records.tail.values():
        decode_record(record.wire, run_id=run_id)
        if not records.admits(record):
            raise InvalidData(f"its update {record.id.hex()[:10]} does not count")
