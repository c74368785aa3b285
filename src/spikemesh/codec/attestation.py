"""A signed word for a sum: this set of records gave me that sum. Whoever passes it on cannot change it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from spikemesh.codec.canonical import HASH_BYTES
from spikemesh.codec.signatures import SIGNATURE_BYTES, is_signed
from spikemesh.errors import InvalidData

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/3 vouch\0"
VOUCH_BYTES = HASH_BYTES + SIGNATURE_BYTES


def sign_vouch(run_id: bytes, set_digest: bytes, sum_digest: bytes, private_key: Ed25519PrivateKey) -> bytes:
    """The sum's digest and a signature over run, set and sum."""
    return sum_digest + private_key.sign(DOMAIN + run_id + set_digest + sum_digest)


def read_vouch(data: bytes, *, run_id: bytes, set_digest: bytes, author: bytes) -> bytes:
    """The digest of the sum that `author` vouches for; else `InvalidData`."""
    if len(data) != VOUCH_BYTES:
        raise InvalidData(f"a vouch has {VOUCH_BYTES} bytes, got {len(data)}")
    sum_digest, signature = data[:HASH_BYTES], data[HASH_BYTES:]
    if not is_signed(signature, DOMAIN + run_id + set_digest + sum_digest, author=author):
        raise InvalidData(f"a vouch is not signed by {author.hex()[:8]}, whose name it bears")
    return sum_digest
