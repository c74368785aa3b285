"""A node's identity, which is an Ed25519 key stored in the node's folder.

The public key identifies the node, both on the network and as the author of the updates that the node signs. A file
next to the key holds the *signing log*, which lists every record (published update) that the key has signed.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import StoreCorrupt
from spikemesh.files import write_file_atomic
from spikemesh.files.os_errors import os_errors
from spikemesh.node.signing_log import SigningLog

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

KEY_FILE_NAME = "identity.key"
SECRET_BYTES = 32
NAME_DIGITS = 16
"""Number of hex digits of the public key that appear in file names. This many suffice to tell keys apart."""


@dataclass(frozen=True)
class Identity:
    """An Ed25519 key pair. `secret` never leaves the node's folder, and `id` is the 32-byte public key."""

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
        """Load the folder's identity, or create one if there is none.

        Raises:
            StoreCorrupt: The key file has the wrong size.
        """
        path = folder / KEY_FILE_NAME
        if not path.exists():
            return cls.create(folder)
        with os_errors("reading", path):
            secret = path.read_bytes()
        if len(secret) != SECRET_BYTES:
            raise StoreCorrupt(
                f"{path} has {len(secret)} bytes, but a key has {SECRET_BYTES}. Restore the file from a backup, or "
                "delete it to continue with a new identity."
            )
        return cls(secret)

    @classmethod
    def create(cls, folder: Path) -> Identity:
        """Generate a key and save it in `folder`, in a file that only its owner can read. Replace any existing key."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        identity = cls(Ed25519PrivateKey.generate().private_bytes_raw())
        # A key without a log may never sign. Write the log first, so that a crash cannot leave such a key behind.
        write_file_atomic(identity.signing_log_path(folder), SigningLog().to_bytes())
        write_file_atomic(folder / KEY_FILE_NAME, identity.secret, mode=0o600)
        return identity

    def back_up(self, folder: Path) -> Path:
        """Copy the key to a backup file in `folder`, and return that file's path."""
        path = folder / f"identity-{self._short_id}.key"
        write_file_atomic(path, self.secret, mode=0o600)
        return path

    def signing_log_path(self, folder: Path) -> Path:
        """Return the path of the log of the records that this key has signed."""
        return folder / f"identity-{self._short_id}.signed"

    @property
    def _short_id(self) -> str:
        return self.id.hex()[:NAME_DIGITS]
