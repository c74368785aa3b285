"""Set a damaged node's state aside, so that the node catches up like a newcomer.

Such a node keeps its keys, and could sign a rival of what it has signed before. A file in its folder therefore holds
the rank of the manifest that it had. While that file exists, the node does not finish its start, and so neither signs
nor trains. See docs/design/store.md.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from spikemesh.errors import InvalidData, StateDamaged, StoreCorrupt, join_sentences
from spikemesh.notices import Code, Notice
from spikemesh.run.backups import read_original
from spikemesh.run.folder import DAMAGED, RunFolder
from spikemesh.run.restore.points import list_points
from spikemesh.swarm.codec import decode_manifest
from spikemesh.swarm.codec.checksum import append_checksum, strip_checksum
from spikemesh.swarm.crdt import Manifest, Rank, RecordSet
from spikemesh.swarm.crdt.manifest import LOWEST_RANK
from spikemesh.swarm.ledger.pending_manifest import STAGED_KEY
from spikemesh.swarm.ledger.saved import TALLIES_KEY
from spikemesh.swarm.ledger.store_protocol import MANIFEST_KEY
from spikemesh.swarm.store import State, read_state, write_state
from spikemesh.swarm.store.state import FILE_NAME as STATE_NAME
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder, move_into
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import remove_file, sync_path
from spikemesh.utils.units import format_count, quote_path

MAX_SET_ASIDE = 3
"""A node keeps at most this many damaged states. It deletes none, so it stops at the next damage."""


def set_state_aside(folder: RunFolder, damage: StateDamaged, *, has_sources: bool) -> Notice:
    """Move the state and the blobs of a stopped node to `damaged/`, and return the event that says so.

    After a crash at any step, the next start finds the damage again, and this function continues.

    Args:
        has_sources: Whether the node knows a peer or a bucket.

    Raises:
        StoreCorrupt: If the node knows none, or has been damaged too often. Nothing is moved.
    """
    if not has_sources:
        raise StoreCorrupt(
            join_sentences(damage.problem, "This node knows no peer and no bucket to download the run from again."),
            hint=join_sentences(
                "Restore that file from a backup, or if another node has the run, use "
                f"`spikemesh join TICKET --folder {quote_path(folder.path)}`.",
                offer_restore_points(folder.path),
            ),
        ) from damage

    with folder_lock(folder.path, names_host=True), os_errors("setting aside the state of", folder.path):
        target = _choose_target(folder, damage)
        old = State()
        with contextlib.suppress(StateDamaged):
            old = read_state(folder.path)

        # 1. From here on, the node signs nothing until it has caught up.
        rank = msgspec.msgpack.encode(_find_old_rank(folder, old))
        write_file_atomic(folder.catching_up_path, append_checksum([rank]))

        # 2. Move the blobs while the old state is still in place. Under the new one, they would be deleted as strays.
        make_folder(target)
        _move_blobs(folder, target)
        if not old.values and (folder.path / STATE_NAME).exists():
            move_into(target, folder.path / STATE_NAME)  # It may be unreadable.
        else:
            write_state(target, old)

        # 3. Keep the values that need no blob, such as the admin's decisions and a guest's last record.
        kept = {key: value for key, value in old.values.items() if key not in (MANIFEST_KEY, TALLIES_KEY, STAGED_KEY)}
        write_state(folder.path, State(values=kept))

    text = join_sentences(
        damage.problem, f"This node has moved its copy of the run to {target}, and downloads it again"
    )
    hint = "Check the disk. Delete that folder once the node has caught up."
    return Notice.warning(Code.STATE_SET_ASIDE, text, hint=hint, path=str(target))


def _choose_target(folder: RunFolder, damage: StateDamaged) -> Path:
    """Return the first subfolder of `damaged/` without a state file. An interrupted attempt has used the same one."""
    for number in range(1, MAX_SET_ASIDE + 1):
        target = folder.path / DAMAGED / str(number)
        if not (target / STATE_NAME).exists():
            return target
    raise StoreCorrupt(
        join_sentences(damage.problem, f"This node has been damaged {MAX_SET_ASIDE} times before."),
        hint=f"Check the disk. Then delete or move {folder.path / DAMAGED}, and start the node again.",
    ) from damage


def _find_old_rank(folder: RunFolder, old: State) -> Rank:
    """Return the highest rank that the node is known to have had."""
    genesis = folder.read_genesis()
    run_id = folder.read_run_id()
    rank = Manifest.initial(genesis, run_id).rank
    wire = old.values.get(MANIFEST_KEY)
    stats = folder.read_statistics()
    if wire:
        rank = decode_manifest(wire, genesis, run_id=run_id).rank
    elif stats is not None and stats.num_sealed:  # The state file is lost, and this is the next best record.
        rank = Rank(rank.reset, stats.num_sealed, scored_tokens=0, id=b"")
    return max(rank, _read_awaited_rank(folder))  # The node may be damaged again before it has caught up.


def _move_blobs(folder: RunFolder, target: Path) -> None:
    """Move all blobs but the initial weights, one by one. Windows cannot move a folder in which a file is open."""
    initial_weights = folder.read_genesis().init_hash.hex()
    for subfolder in sorted((folder.path / "blobs").glob("??")):
        destination = target / "blobs" / subfolder.name
        paths = [path for path in subfolder.glob("*") if path.name != initial_weights]
        for path in paths:
            move_into(destination, path)
        if paths:
            sync_path(destination)
            sync_path(subfolder)


def _read_awaited_rank(folder: RunFolder) -> Rank:
    """Return the rank in the file. A damaged file sets no bound, because no peer could ever end the wait otherwise."""
    with contextlib.suppress(InvalidData):
        data = strip_checksum(read_original(folder.catching_up_path) or b"")
        return msgspec.msgpack.decode(data, type=Rank)
    return LOWEST_RANK


def finish_catching_up(folder: RunFolder, records: RecordSet) -> bool:
    """Return whether the node may sign and train with these records. If so, it no longer counts as catching up."""
    if not folder.is_catching_up:
        return True
    awaited = _read_awaited_rank(folder)
    # The node's last manifest may have reached no peer. Its updates then come back in the tail.
    has_regained = (records.rank.reset, len(records)) >= (awaited.reset, awaited.num_updates)
    # Before the first seal, the rank says nothing, and only a record shows that some peer still had the run.
    if not has_regained or not len(records):
        return False
    with os_errors("deleting", folder.catching_up_path):
        remove_file(folder.catching_up_path, missing_ok=True)
    return True


def describe_catching_up(folder: RunFolder, records: RecordSet | None = None) -> Notice:
    """Return the notice of a node whose state was set aside, and that has not caught up yet.

    Args:
        records: What the node has received so far, if the caller knows that.
    """
    text = "this node was damaged, and waits until a peer or a bucket has delivered the model that it had"
    num_awaited = _read_awaited_rank(folder).num_updates
    if records is not None and len(records) < num_awaited:
        text += f". It has {len(records):,} of {format_count(num_awaited, 'update')}"
    hint = join_sentences(
        f"Keep `spikemesh join {quote_path(folder.path)}` running, and start a node that is up to date.",
        f"To continue with only what this node has received so far, delete {folder.catching_up_path}.",
        offer_restore_points(folder.path),
    )
    return Notice.warning(Code.CATCHING_UP_AFTER_DAMAGE, text, hint=hint)


def refuse_while_catching_up(folder: RunFolder) -> None:
    """Raise `StoreCorrupt` if the folder's model is not the one that the node had before it was damaged."""
    if folder.is_catching_up:
        notice = describe_catching_up(folder)
        raise StoreCorrupt(f"{notice.text}.", hint=notice.hint)


def offer_restore_points(folder: Path) -> str:
    """Return what the user can do if no other node has the run."""
    points = list_points(folder)
    if not points:
        return "This node has no restore point."
    return (
        "If no other node has the run, start a new one from the newest restore point with "
        f"`spikemesh init NEW_FOLDER --from {quote_path(points[-1].path)}`, or choose another one with "
        f"`spikemesh status {quote_path(folder)}`."
    )
