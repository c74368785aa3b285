"""Sign a node's records, and guarantee that the node never uses a sequence number twice.

A *record* is a message that publishes or retracts a weight update. Each key numbers its records consecutively. If a key
gives two different records the same sequence number, every node ignores both records.

The signer therefore keeps a log of everything that it has signed. The log is stored next to the key, so it survives if
the node's database is lost. Each record is logged before any other code sees it, so a crash cannot leave a published
record out of the log. See docs/design/store.md for details.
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
from spikemesh.node.signing_log import SigningLog


class Signer:
    """A key with its signing log. Create one with `open` or `create`. All methods are thread-safe."""

    def __init__(self, folder: Path, identity: Identity, log: SigningLog) -> None:
        self.folder, self.identity = folder, identity
        self._log, self._lock = log, threading.Lock()
        self._ids = {record_id for _, record_id in log.records}

    @classmethod
    def open(cls, folder: Path, identity: Identity) -> Signer | None:
        """Load the signer for an existing key.

        Return None if the key's log is missing or corrupt. The key must then never sign again, because it is unknown
        which sequence numbers it has used.
        """
        path = identity.signing_log_path(folder)
        with os_errors("reading", path), contextlib.suppress(FileNotFoundError, InvalidData):
            return cls(folder, identity, SigningLog.from_bytes(path.read_bytes()))
        return None

    @classmethod
    def create(cls, folder: Path, identity: Identity) -> Signer:
        """Start an empty signing log. The key must not have signed any record yet."""
        log = SigningLog()
        write_file_atomic(identity.signing_log_path(folder), log.to_bytes())
        return cls(folder, identity, log)

    @property
    def last_seq(self) -> int:
        """The highest sequence number signed so far, or 0 if there is none."""
        return max((seq for seq, _ in self._log.records), default=0)

    @property
    def last_record(self) -> bytes:
        """The encoded record that was signed last, or `b""` if there is none."""
        return self._log.newest

    @property
    def foreign_seq(self) -> int | None:
        """The sequence number of a record that another node signed with this key, or None if none was seen.

        Once such a record has been seen, `sign` refuses to sign.
        """
        return None if self._log.foreign is None else self._log.foreign[0]

    def sign(self, body: Body) -> Record | None:
        """Sign `body` and add the record to the log on disk.

        Returns:
            The record, or None if another node is known to use this key (see `foreign_seq`).

        Raises:
            ValueError: The sequence number is not greater than `last_seq`.
        """
        with self._lock:
            if self.foreign_seq is not None:
                return None
            if body.seq <= self.last_seq:
                raise ValueError(f"the sequence number must be greater than {self.last_seq}, got {body.seq}")
            record = sign_record(body, self.identity.private_key)
            records = (*self._log.records, (record.seq, record.id))
            self._write(replace(self._log, records=records, newest=record.wire))
            self._ids.add(record.id)
            return record

    def detect_duplicate_key(self, records: Iterable[Record]) -> bool:
        """Look for a record that is signed with this key but is not in the log. Another node must have signed it.

        If `records` contains such a record, set `foreign_seq` and return True. If `foreign_seq` was already set, return
        False.
        """
        foreign = next((r for r in records if r.author == self.identity.id and r.id not in self._ids), None)
        if foreign is None:
            return False
        with self._lock:
            if self.foreign_seq is not None:
                return False
            self._write(replace(self._log, foreign=(foreign.seq, foreign.id)))
            return True

    def _write(self, log: SigningLog) -> None:
        """Replace the log on disk, after checking that no other process has changed it.

        A node locks its folder to keep other processes out, but file locks may not work on a network disk.
        """
        path = self.identity.signing_log_path(self.folder)
        with os_errors("reading", path):
            if path.read_bytes() != self._log.to_bytes():
                raise StoreBusy(
                    f"{path} was modified by another process: a second node is running in this folder, possibly on "
                    "another machine. Stop one of the two nodes, or choose another folder."
                )
        write_file_atomic(path, log.to_bytes())
        self._log = log
