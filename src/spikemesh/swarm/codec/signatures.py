"""Ed25519 signature verification.

The `cryptography` package is imported on first use. People who use spikemesh only to merge checkpoints do not need that
package, and may not have it installed.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

SIGNATURE_BYTES = 64


def is_valid_signature(signature: bytes, data: bytes, *, signer: bytes) -> bool:
    """Return whether the public key `signer` signed `data`. Return False if the key is malformed."""
    key_type, signature_error = _import_ed25519()
    try:
        key_type.from_public_bytes(signer).verify(signature, data)
    except (signature_error, ValueError):
        return False
    return True


@cache  # Without the cache, the import statements would add noticeable overhead to every signature check.
def _import_ed25519() -> tuple[type[Ed25519PublicKey], type[Exception]]:
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    return Ed25519PublicKey, InvalidSignature
