"""Encode, sign and validate manifests, with which sealers fix the history and its sum (see `crdt.manifest`).

    encoded manifest = 64-byte Ed25519 signature of (DOMAIN + encoded body), followed by the encoded body
    manifest id      = BLAKE3(encoded manifest)

The body holds only the hashes and sizes of the history's pages and of the sum's chunks. The signature thus covers both,
although they are downloaded separately. The genesis says how many chunks there must be.

Whether the signer is a sealer depends on the admin's decisions, and is for the caller to check. So does the validity of
`body.reset`, which names the decision with which the admin last removed updates or a sealer.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from spikemesh.errors import InvalidData, ModerationError
from spikemesh.swarm.codec.buffers import max_buffer_bytes
from spikemesh.swarm.codec.canonical import HASH_BYTES, ID_BYTES, encode, parse_canonical
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES
from spikemesh.swarm.codec.curve import check_curve, is_point_signed
from spikemesh.swarm.codec.pages import MAX_PAGE_BYTES, PageIndex
from spikemesh.swarm.codec.records import check_range
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES, is_valid_signature
from spikemesh.swarm.crdt import Genesis, Manifest, ManifestBody, SignedManifest
from spikemesh.swarm.crdt.history import KEY_BYTES, PAGE_RECORDS
from spikemesh.swarm.crdt.records import FULL_SHARE, MAX_COUNTER
from spikemesh.utils.coordinates import count_chunks

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/4 manifest\0"
"""Prepended to the signed data, so that a signature made for another purpose is never valid for a manifest."""

MAX_MANIFEST_BYTES = 4 << 20
"""Enough for the largest model and 10 million updates."""

_DECODER = msgspec.msgpack.Decoder(ManifestBody)


def sign_manifest(body: ManifestBody, genesis: Genesis, private_key: Ed25519PrivateKey) -> SignedManifest:
    """Sign a manifest.

    Raises:
        ModerationError: If `private_key` is not the key of `body.signer`, or if peers would reject the manifest.
    """
    data = encode(body)
    try:
        return decode_manifest(private_key.sign(DOMAIN + data) + data, genesis, run_id=body.run_id)
    except InvalidData as error:
        raise ModerationError(f"cannot sign the manifest: {error}") from error


def decode_manifest(wire: bytes, genesis: Genesis, *, run_id: bytes) -> SignedManifest:
    """Verify the signature of an untrusted manifest, and decode it.

    Raises:
        InvalidData: If its signer has not signed it, or if it is malformed or from another run.
    """
    if not SIGNATURE_BYTES < len(wire) <= MAX_MANIFEST_BYTES:
        raise InvalidData(f"a manifest must have {SIGNATURE_BYTES + 1}..{MAX_MANIFEST_BYTES} bytes, got {len(wire)}")
    signed = _decode_body(wire, genesis, run_id)
    signer = signed.body.signer
    if not is_valid_signature(wire[:SIGNATURE_BYTES], DOMAIN + wire[SIGNATURE_BYTES:], signer=signer):
        raise InvalidData(f"the manifest has no valid signature from its signer {signer.hex()[:10]}")
    for point in signed.body.curve:
        if not is_point_signed(point, run_id):
            raise InvalidData(f"a point of the validation curve has no valid signature from {point.signer.hex()[:10]}")
    return signed


def decode_stored_manifest(wire: bytes, genesis: Genesis, run_id: bytes, index: PageIndex) -> Manifest:
    """Decode a manifest that a local node has verified, and open its history.

    An empty `wire` stands for the empty manifest of a new run.
    """
    if not wire:
        return Manifest.initial(genesis, run_id)
    signed = _decode_body(wire, genesis, run_id)
    return Manifest(signed, index.open_history(signed.body))


def _decode_body(wire: bytes, genesis: Genesis, run_id: bytes) -> SignedManifest:
    body = parse_canonical(_DECODER, wire[SIGNATURE_BYTES:], "manifest")
    if body.run_id != run_id:
        raise InvalidData(f"the manifest belongs to another run: {body.run_id[:4].hex()} instead of {run_id[:4].hex()}")
    for problem in _find_problems(body, genesis):
        raise InvalidData(problem)
    return SignedManifest(blake3(wire).digest(), body, wire)


def _find_problems(body: ManifestBody, genesis: Genesis) -> Iterator[str]:
    yield from check_range("number of removed sealers", body.reset.num_removed_sealers, 0, MAX_COUNTER)
    yield from check_range("number of the reset", body.reset.number, 0, MAX_COUNTER)
    yield from check_range("rollback_id", body.rollback_id, 0, MAX_COUNTER)
    yield from check_range("num_updates", body.num_updates, 0, MAX_COUNTER)
    hashes = [body.reset.id, *(blob.hash for blob in (*body.chunks, *body.pages_and_buffers))]
    if len(body.signer) != ID_BYTES or any(len(digest) != HASH_BYTES for digest in hashes):
        yield f"the key in a manifest must have {ID_BYTES} bytes, and each hash {HASH_BYTES} bytes"
    if len({page.hash[:KEY_BYTES] for page in body.pages}) != len(body.pages):
        yield "a history must not repeat a page"
    for page in body.pages:
        yield from check_range("size of a page", page.num_bytes, 1, MAX_PAGE_BYTES)
    if len(body.pages) != (body.num_updates + PAGE_RECORDS - 1) // PAGE_RECORDS:
        yield f"a history of {body.num_updates} updates cannot have {len(body.pages)} pages"
    num_chunks = count_chunks(genesis.num_coordinates)
    if len(body.chunks) != num_chunks:
        yield f"the run's accumulator has {num_chunks} chunks, but the manifest lists {len(body.chunks)}"
    for chunk in body.chunks:
        yield from check_range("size of a chunk", chunk.num_bytes, 0, MAX_CHUNK_BYTES)
    if body.buffers is not None:
        yield from check_range("size of the buffers", body.buffers.num_bytes, 1, max_buffer_bytes(genesis.buffers))
    yield from check_curve(body.curve)
    previous_stop = 0
    for removal in body.removals:
        if not previous_stop <= removal.start < removal.stop <= body.num_updates:
            yield "removals must be nonempty, disjoint and ascending ranges of the history"
        previous_stop = removal.stop
    previous_stop = 0
    for span in body.shares:
        if not previous_stop <= span.start < span.stop <= body.num_updates:
            yield "shares must belong to nonempty, disjoint and ascending ranges of the history"
        elif max(span.shares) >= FULL_SHARE:
            yield f"a listed share must be less than {FULL_SHARE}"
        previous_stop = span.stop
