"""The file format of the signing log, a checksummed text file that lists every record that a key has signed.

A *record* is a numbered message that publishes or retracts a weight update. The log lets a node avoid using the same
sequence number twice, even after a crash.
"""

from __future__ import annotations

from dataclasses import dataclass

from blake3 import blake3

from spikemesh.errors import InvalidData

HEADER = "# Records signed with this node's key. Never edit, copy or restore this file. See docs/design/store.md.\n"
NEWEST, FOREIGN, CHECKSUM = "newest", "foreign", "checksum"


@dataclass(frozen=True)
class SigningLog:
    """The contents of a signing log.

    Attributes:
        records: The (sequence number, id) of every record that this node signed.
        newest: The last signed record, encoded in full. If the node crashes after signing a record but before storing
            it in its database, it restores the record from here.
        foreign: The (sequence number, id) of a record that another node signed with this node's key, or None.
    """

    records: tuple[tuple[int, bytes], ...] = ()
    newest: bytes = b""
    foreign: tuple[int, bytes] | None = None

    def to_bytes(self) -> bytes:
        lines = [f"{seq} {record_id.hex()}" for seq, record_id in self.records]
        if self.newest:
            lines.append(f"{NEWEST} {self.newest.hex()}")
        if self.foreign is not None:
            lines.append(f"{FOREIGN} {self.foreign[0]} {self.foreign[1].hex()}")
        data = (HEADER + "".join(f"{line}\n" for line in lines)).encode()
        return data + _format_checksum(data)

    @classmethod
    def from_bytes(cls, data: bytes) -> SigningLog:
        """Parse a signing log. Raise `InvalidData` if its checksum does not match."""
        end = max(0, data.rfind(CHECKSUM.encode()))
        if data[end:] != _format_checksum(data[:end]):
            raise InvalidData("the signing log is corrupt: its checksum does not match")
        records, newest, foreign = [], b"", None
        for line in data[len(HEADER) : end].decode().splitlines():
            match line.split():
                case [keyword, wire] if keyword == NEWEST:
                    newest = bytes.fromhex(wire)
                case [keyword, seq, record_id] if keyword == FOREIGN:
                    foreign = int(seq), bytes.fromhex(record_id)
                case [seq, record_id]:
                    records.append((int(seq), bytes.fromhex(record_id)))
        return cls(tuple(records), newest, foreign)


def _format_checksum(data: bytes) -> bytes:
    return f"{CHECKSUM} {blake3(data).hexdigest()}\n".encode()
