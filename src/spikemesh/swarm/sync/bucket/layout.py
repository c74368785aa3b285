"""The names of the objects in a run's folder of a bucket."""

from __future__ import annotations

import re
from enum import StrEnum

from spikemesh.swarm.crdt import Rank
from spikemesh.swarm.crdt.records import MAX_COUNTER

GENESIS = "genesis"
"""The run's description. Its hash is the name of the run's folder."""

_RANK = re.compile(r"[0-9]{15}-[0-9]{15}-[0-9a-f]{64}-[0-9]{15}-([0-9a-f]{64})")


class Folder(StrEnum):
    """The folders of a run. Manifests and snapshots are named by their rank, and all other objects by a hash."""

    BLOBS = "blobs"
    """Deltas, the initial weights, pages of the history, sealed buffers and chunks of sealed accumulators."""
    UPDATES = "updates"
    """The records of the tail. Each is deleted once it is sealed."""
    DECISIONS = "decisions"
    """The admin's decisions, each named by the hash of its signed encoding."""
    MANIFESTS = "manifests"
    SNAPSHOTS = "snapshots"
    """Copies of the manifests whose chunks are all in `BLOBS`."""
    WANTED = "wanted"
    """Requests to upload the object with this hash again."""
    SUBMISSIONS = "submissions/updates"
    """Guests' records that await validation."""
    SUBMITTED_DELTAS = "submissions/deltas"
    VERDICTS = "verdicts"


def name_by_hash(folder: Folder, digest: bytes) -> str:
    return f"{folder}/{digest.hex()}"


def name_by_rank(folder: Folder, rank: Rank) -> str:
    return f"{folder}/{format_rank(rank)}"


def format_rank(rank: Rank) -> str:
    """Return the file name of a manifest. Each part is inverted, so that a listing starts with the highest rank."""
    parts = (
        _invert_counter(rank.reset.num_removed_sealers),
        _invert_counter(rank.reset.number),
        _invert(rank.reset.id).hex(),
        _invert_counter(rank.num_updates),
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
