"""The list of what a key has signed, as it lies beside the key."""

from __future__ import annotations

from dataclasses import dataclass

from blake3 import blake3

from spikemesh.errors import InvalidData

HEADER = "# What this node's key has signed: number and record. Never edit, copy or restore it: docs/design/store.md\n"
NEWEST, STRANGE, SEAL = "newest", "strange", "seal"


@dataclass(frozen=True)
class Signed:
    """Number and id of every record that a key has signed, and all of the newest, which a crash may have kept from the
    index; number and id of one that it has not signed here, if any was met."""

    records: tuple[tuple[int, bytes], ...] = ()
    newest: bytes = b""
    strange: tuple[int, bytes] | None = None

    def to_bytes(self) -> bytes:
        lines = [f"{seq} {record_id.hex()}" for seq, record_id in self.records]
        if self.newest:
            lines.append(f"{NEWEST} {self.newest.hex()}")
        if self.strange is not None:
            lines.append(f"{STRANGE} {self.strange[0]} {self.strange[1].hex()}")
        data = (HEADER + "".join(f"{line}\n" for line in lines)).encode()
        return data + _seal(data)

    @classmethod
    def from_bytes(cls, data: bytes) -> Signed:
        """`InvalidData` unless these are exactly the bytes of a list."""
        end = max(0, data.rfind(SEAL.encode()))
        if data[end:] != _seal(data[:end]):
            raise InvalidData("the list of what this key has signed is not what was written")
        records, newest, strange = [], b"", None
        for line in data[len(HEADER) : end].decode().splitlines():
            match line.split():
                case [word, wire] if word == NEWEST:
                    newest = bytes.fromhex(wire)
                case [word, seq, record_id] if word == STRANGE:
                    strange = int(seq), bytes.fromhex(record_id)
                case [seq, record_id]:
                    records.append((int(seq), bytes.fromhex(record_id)))
        return cls(tuple(records), newest, strange)


def _seal(data: bytes) -> bytes:
    return f"{SEAL} {blake3(data).hexdigest()}\n".encode()
