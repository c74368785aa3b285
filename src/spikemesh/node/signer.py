"""Who signs a node's records, and never two under one number: its key, with the list of all that it has signed.

The list lies beside the key and apart from the index, and has a record before anybody else can. docs/design/store.md
says why that is enough.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from spikemesh.codec import sign_record
from spikemesh.crdt import Record
from spikemesh.crdt.records import Body
from spikemesh.errors import InvalidData, StoreBusy
from spikemesh.files import write_file_atomic
from spikemesh.files.os_errors import os_errors
from spikemesh.node.identity import Identity
from spikemesh.node.signing_log import Signed


class Signer:
    """Get one from `open` or `begin`. Any thread may call any method."""

    def __init__(self, folder: Path, identity: Identity, signed: Signed) -> None:
        self.folder, self.identity = folder, identity
        self._signed, self._lock = signed, threading.Lock()
        self._ids = {record_id for _, record_id in signed.records}

    @classmethod
    def open(cls, folder: Path, identity: Identity) -> Signer | None:
        """The signer of this key, or None if its list is lost or damaged: then it must sign no more."""
        path = identity.list_path(folder)
        with os_errors("reading", path), contextlib.suppress(FileNotFoundError, InvalidData):
            return cls(folder, identity, Signed.from_bytes(path.read_bytes()))
        return None

    @classmethod
    def begin(cls, folder: Path, identity: Identity, records: Iterable[tuple[int, bytes]] = ()) -> Signer:
        """The signer of a key that has signed `records`, by number and id, and nothing else. Now it has a list."""
        signed = Signed(tuple(records))
        write_file_atomic(identity.list_path(folder), signed.to_bytes())
        return cls(folder, identity, signed)

    @property
    def last(self) -> int:
        """The largest number that was signed, 0 if none was."""
        return max((seq for seq, _ in self._signed.records), default=0)

    @property
    def newest(self) -> bytes:
        """The bytes of the record that was signed last; none before the first."""
        return self._signed.newest

    @property
    def strange(self) -> int | None:
        """The number of a record that bears this key and was not signed here. With one, nothing is signed any more."""
        return None if self._signed.strange is None else self._signed.strange[0]

    def sign(self, body: Body) -> Record | None:
        """The signed record, in the list when this returns; None if the key signs elsewhere too.

        `ValueError` for a number that may have been signed before.
        """
        with self._lock:
            if self.strange is not None:
                return None
            if body.seq <= self.last:
                raise ValueError(f"expected a number above {self.last}, the last that was signed, got {body.seq}")
            record = sign_record(body, self.identity.private_key)
            records = (*self._signed.records, (record.seq, record.id))
            self._write(replace(self._signed, records=records, newest=record.wire))
            self._ids.add(record.id)
            return record

    def meet(self, records: Iterable[Record]) -> bool:
        """Compare what others hold with the list. True if this key has newly turned out to sign elsewhere too."""
        met = next((r for r in records if r.author == self.identity.id and r.id not in self._ids), None)
        if met is None:
            return False
        with self._lock:
            if self.strange is not None:
                return False
            self._write(replace(self._signed, strange=(met.seq, met.id)))
            return True

    def _write(self, signed: Signed) -> None:
        """Replace the list, which nobody else may have done since: a lock may not reach as far as the disk does."""
        path = self.identity.list_path(self.folder)
        with os_errors("reading", path):
            if path.read_bytes() != self._signed.to_bytes():
                raise StoreBusy(
                    f"{path} was changed by somebody else: another node runs in this folder, perhaps on another "
                    "machine. Stop one of the two, or choose another folder."
                )
        write_file_atomic(path, signed.to_bytes())
        self._signed = signed
