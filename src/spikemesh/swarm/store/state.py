"""The state file, which holds a node's records and key-value pairs, followed by a checksum.

Each change replaces the whole file atomically. A crash therefore leaves the old state or the new one, and another
process can read the file at any time without a lock.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
from blake3 import blake3

from spikemesh.errors import StoreError, check_format
from spikemesh.swarm.store.blobs import HASH_BYTES
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import make_damage_error, os_errors
from spikemesh.utils.system.files import is_bad_sector, read_file

FILE_NAME = "state"

FORMAT = 8
"""The file's first byte. Any other version is refused."""


class State(msgspec.Struct, frozen=True):
    """The encoded records in order of arrival, and the values by key."""

    records: tuple[bytes, ...] = ()
    values: dict[str, bytes] = {}


def write_state(folder: Path, state: State) -> None:
    """Replace the state of the node in `folder` durably."""
    content = bytes([FORMAT]) + msgspec.msgpack.encode(state)
    write_file_atomic(folder / FILE_NAME, [content, blake3(content).digest()])


def read_state(folder: Path) -> State:
    """Return the state of the node in `folder`, which may be running.

    Raises:
        StateDamaged: If the file is missing or damaged.
        StoreError: If it is unreadable, or has another format.
    """
    path = folder / FILE_NAME
    with os_errors("reading", path):
        try:
            data = read_file(path)
        except FileNotFoundError as error:
            raise make_damage_error(folder, path) from error
        except OSError as error:
            if is_bad_sector(error):
                raise make_damage_error(folder, path) from error
            raise
    content = data[:-HASH_BYTES]
    if blake3(content).digest() != data[-HASH_BYTES:]:
        raise make_damage_error(folder, path)
    check_format(path, content[0], FORMAT, StoreError)
    return msgspec.msgpack.decode(content[1:], type=State)
