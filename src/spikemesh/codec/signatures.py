"""Ed25519 signature verification.

The `cryptography` package is imported on first use, because it is not needed, and may not be installed, for merging
checkpoints.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

SIGNATURE_BYTES = 64


def is_valid_signature(signature: bytes, data: bytes, *, author: bytes) -> bool:
    """Return whether `signature` over `data` is valid for the public key `author`. Malformed keys fail."""
    key_type, signature_error = _import_ed25519()
    try:
        key_type.from_public_bytes(author).verify(signature, data)
    except (signature_error, ValueError):
        return False
    return True


@cache  # Repeating the import statements would take as long as handling a small record.
def _import_ed25519() -> tuple[type[Ed25519PublicKey], type[Exception]]:
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    return Ed25519PublicKey, InvalidSignature
