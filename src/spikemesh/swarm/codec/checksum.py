"""Files that end with the BLAKE3 hash of their content, so that any damage is noticed when they are read.

A node saves local files such as its optimizer state and its backups this way.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from blake3 import blake3

from spikemesh.errors import InvalidData
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_reader

CHECKSUM_BYTES = 32
READ_BYTES = 1 << 20


def append_checksum(parts: Iterable[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Yield `parts`, and then their hash."""
    state = blake3()
    for part in parts:
        state.update(part)
        yield part
    yield state.digest()


def verify_file(path: Path) -> int:
    """Return the size of the file's content, which is read in pieces. Raise `InvalidData` if it is damaged."""
    state = blake3()
    with os_errors("reading", path), open_reader(path) as file:
        num_bytes = path.stat().st_size - CHECKSUM_BYTES
        for offset in range(0, num_bytes, READ_BYTES):
            state.update(file.read(min(READ_BYTES, num_bytes - offset)))
        _compare(file.read(), state.digest())
    return num_bytes


def strip_checksum(data: bytes) -> memoryview:
    """Return the content of a file that was read whole. Raise `InvalidData` if it is damaged."""
    content = memoryview(data)[:-CHECKSUM_BYTES]
    _compare(data[-CHECKSUM_BYTES:], blake3(content).digest())
    return content


def _compare(stored: bytes, computed: bytes) -> None:
    if stored != computed:
        raise InvalidData("it does not match its checksum")
