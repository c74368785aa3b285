"""Sign and verify attestations, with which a node confirms the result of merging a set of weight updates.

An attestation links two hashes. `set_digest` identifies a set of records (signed weight updates and their retractions).
`accumulator_digest` identifies the sum of those updates, as the signer computed it. To save work, a node can download
such a sum from a peer. The node then uses other nodes' attestations to decide whether the downloaded sum is correct.

The signature lets other nodes forward an attestation without being able to alter it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from spikemesh.codec.canonical import HASH_BYTES
from spikemesh.codec.signatures import SIGNATURE_BYTES, is_valid_signature
from spikemesh.errors import InvalidData

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/3 vouch\0"
"""Prepended to the signed data, so that a signature made for another purpose is never a valid attestation."""
ATTESTATION_BYTES = HASH_BYTES + SIGNATURE_BYTES


def sign_attestation(
    run_id: bytes, set_digest: bytes, accumulator_digest: bytes, private_key: Ed25519PrivateKey
) -> bytes:
    """Return an attestation: the accumulator digest, then a signature of the run id and both digests."""
    return accumulator_digest + private_key.sign(DOMAIN + run_id + set_digest + accumulator_digest)


def verify_attestation(data: bytes, *, run_id: bytes, set_digest: bytes, author: bytes) -> bytes:
    """Verify an attestation and return the accumulator digest that it attests to.

    Raises:
        InvalidData: If `data` has the wrong size, or was not signed by `author` for this `run_id` and `set_digest`.
    """
    if len(data) != ATTESTATION_BYTES:
        raise InvalidData(f"an attestation must have {ATTESTATION_BYTES} bytes, got {len(data)}")
    accumulator_digest, signature = data[:HASH_BYTES], data[HASH_BYTES:]
    if not is_valid_signature(signature, DOMAIN + run_id + set_digest + accumulator_digest, author=author):
        raise InvalidData(f"the attestation has no valid signature from its claimed author {author.hex()[:8]}")
    return accumulator_digest
