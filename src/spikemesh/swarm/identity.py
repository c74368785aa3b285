"""Ed25519 key pairs: a node's identity, a run's admin key, and invites.

A node's public key identifies it both on the network and as the signer of its updates. An invite is a key pair
too: whoever holds its secret signs their own public key with it, to prove that they are a member.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from blake3 import blake3

from spikemesh.errors import StoreCorrupt
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import read_file

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

KEY_FILE_NAME = "identity.key"
SECRET_BYTES = 32
NAME_DIGITS = 16
"""Number of hex digits of the public key that appear in file names. This many suffice to tell keys apart."""


@dataclass(frozen=True)
class Identity:
    """An Ed25519 key pair. `secret` is the private key, and `id` is the 32-byte public key."""

    secret: bytes = field(repr=False)

    @cached_property
    def private_key(self) -> Ed25519PrivateKey:
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        return Ed25519PrivateKey.from_private_bytes(self.secret)

    @cached_property
    def id(self) -> bytes:
        return self.private_key.public_key().public_bytes_raw()

    @classmethod
    def generate(cls) -> Identity:
        """Return a new random key pair."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        return cls(Ed25519PrivateKey.generate().private_bytes_raw())

    @classmethod
    def load(cls, path: Path) -> Identity | None:
        """Read a key file, or return None if there is none. Raise `StoreCorrupt` if it has the wrong size."""
        with os_errors("reading", path):
            if not path.exists():
                return None
            secret = read_file(path)
        if len(secret) != SECRET_BYTES:
            raise StoreCorrupt(
                f"{path} has {len(secret)} bytes, but a key has {SECRET_BYTES}. Restore the file from a backup, or "
                "delete it to continue without that key."
            )
        return cls(secret)

    def save(self, path: Path) -> None:
        """Write the private key to a file that only its owner can read."""
        write_file_atomic(path, self.secret, private=True)

    @classmethod
    def load_or_create(cls, folder: Path) -> Identity:
        """Load the identity of the node in `folder`, or create one if there is none."""
        path = folder / KEY_FILE_NAME
        identity = cls.load(path)
        if identity is None:
            identity = cls.generate()
            identity.save(path)
        return identity

    def derive_invite(self, name: str) -> Identity:
        """Derive the invite called `name` from this admin key, with a keyed hash. The admin thus stores no invites."""
        return Identity(blake3(b"spikemesh/4 invite\0" + name.encode(), key=self.secret).digest())
