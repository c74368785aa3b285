"""The names of the objects in a run's folder of a bucket.

Most objects are named by a hash. A manifest is named by its rank. Object stores list names in ascending order, so the
name is built to sort the winner first, and a reader can stop there.
"""

from __future__ import annotations

import re
from enum import StrEnum

from spikemesh.swarm.crdt import Rank
from spikemesh.swarm.crdt.records import MAX_COUNTER

GENESIS = "genesis"
"""The run's description. Its hash is the name of the run's folder."""

_RANK = re.compile(r"[0-9]{15}-[0-9]{15}-[0-9a-f]{64}-[0-9]{15}-[0-9]{15}-([0-9a-f]{64})")
"""Matches the result of `format_rank`, and captures its last part. 15 digits hold any counter up to `MAX_COUNTER`."""


class Folder(StrEnum):
    """The folders of a run. Manifests and snapshots are named by their rank, and all other objects by a hash."""

    BLOBS = "blobs"
    """Deltas, the initial weights, and the pieces of each manifest's history, sum and averaged buffers."""
    UPDATES = "updates"
    """The records of the tail. Each is deleted once it is sealed."""
    DECISIONS = "decisions"
    """The admin's decisions, each named by the hash of its signed encoding."""
    MANIFESTS = "manifests"
    SNAPSHOTS = "snapshots"
    """Copies of those manifests whose whole sum is in `BLOBS`, so that a newcomer can start from them."""
    WANTED = "wanted"
    """Requests to upload the object with this hash again."""


def name_by_hash(folder: Folder, digest: bytes) -> str:
    return f"{folder}/{digest.hex()}"


def name_by_rank(folder: Folder, rank: Rank) -> str:
    return f"{folder}/{format_rank(rank)}"


def format_rank(rank: Rank) -> str:
    """Return the file name of a manifest. Each part is inverted, so that a listing starts with the highest rank.

    The parts are in the order in which ranks compare them. The first three name the manifest's history reset. Then come
    the length of the history, the tokens of the validation curve's last point, and the manifest's hash.
    """
    parts = (
        _invert_counter(rank.reset.num_removed_sealers),
        _invert_counter(rank.reset.number),
        _invert(rank.reset.id).hex(),
        _invert_counter(rank.num_updates),
        _invert_counter(rank.scored_tokens),
        _invert(rank.id).hex(),
    )
    return "-".join(parts)


def parse_manifest_id(file_name: str) -> bytes | None:
    """Return the id in a manifest's file name, or None if `format_rank` cannot have produced the name."""
    match = _RANK.fullmatch(file_name)
    return None if match is None else _invert(bytes.fromhex(match[1]))


def _invert_counter(value: int) -> str:
    return f"{MAX_COUNTER - value:015d}"


def _invert(data: bytes) -> bytes:
    return bytes(255 - byte for byte in data)
