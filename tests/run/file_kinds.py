"""Every kind of file in a node's folder, and what a starting node must do when one of them is damaged."""

from __future__ import annotations

from enum import Enum, auto
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from spikemesh.run.damage import FILES_WITH_BACKUPS
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records

DAMAGES = ("flip", "truncate", "delete")
CHANGES = ("flip", "truncate")


class Outcome(Enum):
    INTACT = auto()
    LACKS_AN_UPDATE = auto()
    SET_ASIDE = auto()
    ERROR = auto()


class Kind(NamedTuple):
    """How a node reacts to damage to one kind of file.

    Attributes:
        named: The damages for which the node must name the file.
        alone: What becomes of the model without a peer.
        with_peer: What becomes of it with one.
        marker: The last occurrence of these bytes is where a bit is flipped. By default it is the middle of the file.
        is_transient: Whether a node deletes the file even if nothing is damaged.
    """

    named: tuple[str, ...] = DAMAGES
    alone: Outcome = Outcome.INTACT
    with_peer: Outcome = Outcome.INTACT
    marker: bytes = b""
    is_transient: bool = False


UNUSED = Kind(named=())
"""A file that the node only writes, or that it reads only for display."""
TRANSIENT = Kind(named=(), is_transient=True)

KINDS = {
    "initial weights": Kind(alone=Outcome.ERROR),
    "page": Kind(alone=Outcome.ERROR, with_peer=Outcome.SET_ASIDE),
    "chunk": Kind(alone=Outcome.ERROR, with_peer=Outcome.SET_ASIDE),
    "tail delta": Kind(alone=Outcome.LACKS_AN_UPDATE),
    "archived delta": UNUSED,  # A lost one counts as pruned.
    "state": Kind(alone=Outcome.ERROR, with_peer=Outcome.SET_ASIDE),
    "identity.key": Kind(alone=Outcome.ERROR, with_peer=Outcome.ERROR),
    **{name: Kind() for name in FILES_WITH_BACKUPS},
    **{f"backup/{name}": Kind() for name in FILES_WITH_BACKUPS},
    "config.toml": UNUSED,  # Users edit it, so the sweep skips it. `test_node_config` breaks it instead.
    "optimizer/*.safetensors": Kind(),
    "local/progress": Kind(named=CHANGES),
    "local/frozen.safetensors": Kind(named=CHANGES),
    "pause.json": Kind(named=CHANGES, marker=b":"),
    "restore-points/*.zip": Kind(named=()),  # `RestoreKeeper` reports these with an event of its own.
    "pieces/*/*": TRANSIENT,
    "commands/*": TRANSIENT,
    "ticket": TRANSIENT,
    "lock": UNUSED,
    "identity-*.key": UNUSED,
    "corrupt/*": UNUSED,
    "position.json": UNUSED,  # Without it, a worker starts its dataset again.
    "data-cache/*": TRANSIENT,
    "validation.msgpack": UNUSED,  # Without it, a sealer does not score the model.
    "best_loss": UNUSED,
    "status.json": UNUSED,
    "events*.jsonl": UNUSED,
    "metrics.jsonl": UNUSED,
    "curves.jsonl": UNUSED,
    "members.json": UNUSED,
    "model_sample.json": UNUSED,
}
"""The kinds, by the role of a blob or by a pattern for the path. `make_image` must create a file of each."""


def classify_files(folder: Path) -> dict[Path, str]:
    """Return the kind of each file, by relative path. Fail if `KINDS` lacks one."""
    roles = _find_blob_roles(folder)
    kinds = {}
    for path in sorted(path.relative_to(folder) for path in folder.rglob("*") if path.is_file()):
        if path.parts[0] == "blobs":
            matches = [roles[path.name]] if path.name in roles else []
        else:
            matches = [pattern for pattern in KINDS if fnmatch(str(path), pattern)]
        assert matches, f"add {path} to KINDS, so that damage to it is tested"
        kinds[path] = matches[0]
    return kinds


def _find_blob_roles(folder: Path) -> dict[str, str]:
    records = read_records(folder)
    manifest = records.manifest
    hashes = {
        "initial weights": [RunFolder(folder).read_genesis().init_hash],
        "page": [page.hash for page in manifest.body.pages],
        "chunk": [chunk.hash for chunk in manifest.body.chunks],
        "tail delta": [record.body.delta_hash for record in records.tail.values()],
        "archived delta": [record.body.delta_hash for record in manifest.history],
    }
    return {digest.hex(): role for role, digests in hashes.items() for digest in digests}


def damage_file(path: Path, damage: str, marker: bytes = b"") -> None:
    data = bytearray(path.read_bytes() or b"\0")
    if damage == "delete":
        path.unlink()
    elif damage == "truncate":
        path.write_bytes(data[: len(data) // 2])
    else:
        data[data.rindex(marker) if marker else len(data) // 2] ^= 1
        path.write_bytes(data)
