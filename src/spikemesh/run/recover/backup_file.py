"""The one file that an organizer keeps: the admin key, the first node's key, and what a ticket would say.

Everything else is public, and comes back from the other nodes. The file never changes, so one copy lasts for the run.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from spikemesh.errors import InvalidData, StoreError, UnsupportedFormat, check_format
from spikemesh.run.config.node_config import NodeConfig, get_changed_options
from spikemesh.run.folder import DATASET, VALIDATION
from spikemesh.run.keys import get_admin_key_path
from spikemesh.swarm.codec import decode_genesis, encode_genesis
from spikemesh.swarm.codec.canonical import Id
from spikemesh.swarm.codec.checksum import append_checksum, strip_checksum
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.identity import Identity
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_reader

FORMAT = 1
MAGIC = b"spikemesh backup %d\n" % FORMAT
_ANY_MAGIC = re.compile(rb"spikemesh backup ([0-9]{1,9})\n")
_MAX_MAGIC_BYTES = 32
SUFFIX = ".backup"

MAX_FILE_BYTES = 256 << 20
"""A real file has kilobytes, or a few megabytes with a large tokenizer."""

FOLDER_FILES = (DATASET, VALIDATION)
"""The files of a new run's folder that no other node has. Only a run on private text has them."""


class _Content(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    admin_secret: Id
    node_secret: Id
    genesis: bytes
    options: dict[str, Any]
    files: dict[str, bytes]


@dataclass(frozen=True, kw_only=True)
class Backup:
    """What a run's first node cannot get from any other.

    Attributes:
        config: The node's options. They name the relays, the address and the buckets at which the others look for it.
        files: The contents of those `FOLDER_FILES` that it has, by name.
    """

    admin: Identity
    identity: Identity
    genesis: Genesis
    config: NodeConfig
    files: Mapping[str, bytes]


def get_backup_file_path(genesis: Genesis) -> Path:
    """Return where the machine that has created a run keeps its backup, which is beside the admin key."""
    return get_admin_key_path(genesis.admin).with_suffix(SUFFIX)


def write_backup_file(backup: Backup) -> Path:
    """Write the file, readable only by its owner, and return its path."""
    content = _Content(
        admin_secret=backup.admin.secret,
        node_secret=backup.identity.secret,
        genesis=encode_genesis(backup.genesis),
        options=get_changed_options(backup.config),
        files={name: data for name, data in backup.files.items() if name in FOLDER_FILES},
    )
    path = get_backup_file_path(backup.genesis)
    write_file_atomic(path, append_checksum([MAGIC, msgspec.msgpack.encode(content)]), private=True)
    return path


def read_backup_file(path: Path) -> Backup:
    """Read and check a backup.

    Raises:
        StoreError: If the file cannot be read, is no backup, has another format, or is damaged.
    """
    with os_errors("reading", path), open_reader(path) as file:
        data = file.read(_MAX_MAGIC_BYTES)
        magic = _ANY_MAGIC.match(data)
        if magic is None:
            hint = f"Pass the file that `spikemesh init` has told you to keep. Its name ends in {SUFFIX}."
            raise StoreError(f"{path} is not the backup of a run.", hint=hint)
        data += file.read(MAX_FILE_BYTES)
    try:
        content = bytes(strip_checksum(data))  # This comes first, so that a flipped bit is not taken for a format.
        check_format(path, int(magic[1]), FORMAT, StoreError)
        return _decode(content)
    except UnsupportedFormat as error:
        raise StoreError(f"{path}: {error.problem}", hint=error.hint) from error
    except (InvalidData, ValueError) as error:
        raise StoreError(f"{path} is damaged ({error}).", hint="Use another copy of it.") from error


def _decode(data: bytes) -> Backup:
    content = msgspec.msgpack.decode(data.removeprefix(MAGIC), type=_Content)
    backup = Backup(
        admin=Identity(content.admin_secret),
        identity=Identity(content.node_secret),
        genesis=decode_genesis(content.genesis),
        config=NodeConfig().with_options(content.options),
        files=content.files,
    )
    if backup.admin.id != backup.genesis.admin or backup.identity.id != backup.genesis.founder:
        raise InvalidData("its keys are not those of its run")
    if not backup.files.keys() <= set(FOLDER_FILES):
        raise InvalidData("it holds an unknown file")
    return backup
