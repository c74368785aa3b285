"""Who a volunteer is: an Ed25519 key in its folder. The public key names it to peers and as an author."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import StoreCorrupt
from spikemesh.files import write_file_atomic
from spikemesh.files.os_errors import os_errors
from spikemesh.node.signing_log import Signed

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

KEY = "identity.key"
SECRET_BYTES = 32
NAME_DIGITS = 16
"""Of the id, in the names of files: two of one folder never share them."""


@dataclass(frozen=True)
class Identity:
    """`secret` stays in the folder; `id` is the 32-byte public key."""

    secret: bytes

    @property
    def private_key(self) -> Ed25519PrivateKey:
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        return Ed25519PrivateKey.from_private_bytes(self.secret)

    @property
    def id(self) -> bytes:
        return self.private_key.public_key().public_bytes_raw()

    @classmethod
    def load_or_create(cls, folder: Path) -> Identity:
        """The identity of this folder. A new one is on the disk before it is returned, readable by its owner only."""
        path = folder / KEY
        if not path.exists():
            return cls.create(folder)
        with os_errors("reading", path):
            secret = path.read_bytes()
        if len(secret) != SECRET_BYTES:
            raise StoreCorrupt(
                f"{path} should hold a {SECRET_BYTES}-byte key and holds {len(secret)} bytes. Restore it from a "
                "backup, or delete it to go on as a new volunteer."
            )
        return cls(secret)

    @classmethod
    def create(cls, folder: Path) -> Identity:
        """A new identity for this folder, in the place of the one that is there."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        new = cls(Ed25519PrivateKey.generate().private_bytes_raw())
        write_file_atomic(new.list_path(folder), Signed().to_bytes())  # first: a key without its list has lost it
        write_file_atomic(folder / KEY, new.secret, mode=0o600)
        return new

    def keep(self, folder: Path) -> Path:
        """Have the key in a file of its own too, which no node uses; returns where."""
        path = folder / f"identity-{self._name}.key"
        write_file_atomic(path, self.secret, mode=0o600)
        return path

    def list_path(self, folder: Path) -> Path:
        """Where the list of what this key has signed lies."""
        return folder / f"identity-{self._name}.signed"

    @property
    def _name(self) -> str:
        return self.id.hex()[:NAME_DIGITS]
