"""Sign and validate the points of the validation curve, which manifests carry (see `crdt.manifest`).

signature = Ed25519 signature of (DOMAIN + run id + the encoded point with an empty signature)
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import TYPE_CHECKING

from msgspec.structs import replace

from spikemesh.swarm.codec.canonical import HASH_BYTES, ID_BYTES, encode, is_strictly_ascending
from spikemesh.swarm.codec.records import check_range
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES, is_valid_signature
from spikemesh.swarm.crdt.manifest import MAX_POINTS, Curve, CurvePoint
from spikemesh.swarm.crdt.records import MAX_COUNTER

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/4 curve point\0"
"""Prepended to the signed data, so that a signature made for another purpose is never valid for a point."""

MAX_LOSS_NATS = 1e6
"""The highest loss of a point. Even a ruined model has less, and no conversion to another unit overflows."""


def sign_point(point: CurvePoint, run_id: bytes, private_key: Ed25519PrivateKey) -> CurvePoint:
    """Return `point` with the signature of `private_key`, which must be the key of `point.signer`."""
    return replace(point, signature=private_key.sign(_encode_signed_data(point, run_id)))


@lru_cache(maxsize=4 * MAX_POINTS)  # Each manifest repeats the points of the last one.
def is_point_signed(point: CurvePoint, run_id: bytes) -> bool:
    """Return whether the point's signer has signed it for this run. That key may still be no sealer."""
    return is_valid_signature(point.signature, _encode_signed_data(point, run_id), signer=point.signer)


def _encode_signed_data(point: CurvePoint, run_id: bytes) -> bytes:
    return DOMAIN + run_id + encode(replace(point, signature=b""))


def is_valid_loss(loss_nats: float) -> bool:
    """Return whether a point may have this loss. That is false for NaN."""
    return 0 <= loss_nats <= MAX_LOSS_NATS


def check_curve(curve: Curve) -> Iterator[str]:
    """Yield a message for each problem of an untrusted curve. This does not verify the signatures."""
    yield from check_range("number of points of the validation curve", len(curve), 0, MAX_POINTS)
    if not is_strictly_ascending(point.num_tokens for point in curve):
        yield "the tokens of the validation curve must be strictly ascending"
    for point in curve:
        yield from check_range("tokens of a point", point.num_tokens, 1, MAX_COUNTER)
        if not is_valid_loss(point.loss_nats):
            yield f"the loss of a point must lie in 0..{MAX_LOSS_NATS:g}, got {point.loss_nats}"
        if (len(point.digest), len(point.signer), len(point.signature)) != (HASH_BYTES, ID_BYTES, SIGNATURE_BYTES):
            yield "the digest, the key or the signature of a point has the wrong length"
