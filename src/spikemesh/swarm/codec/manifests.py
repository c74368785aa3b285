"""Encode, sign and validate manifests, with which a run's admin decides who may contribute (see `crdt.manifest`).

    encoded manifest = 64-byte Ed25519 signature of (DOMAIN + encoded body), followed by the encoded body
    manifest id      = BLAKE3(encoded manifest)

The signature is checked before the body is parsed. The body holds the hashes of the *pages* of the history, so the
signature also covers the records on those pages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from spikemesh.errors import InvalidData, ModerationError
from spikemesh.swarm.codec.canonical import HASH_BYTES, ID_BYTES, encode, is_strictly_ascending, parse_canonical
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES
from spikemesh.swarm.codec.records import MAX_LABEL_CHARS, MAX_RECORD_BYTES, check_range, decode_stored_record
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES, is_valid_signature
from spikemesh.swarm.crdt import Genesis, Manifest, ManifestBody, Record, SignedManifest
from spikemesh.swarm.crdt.manifest import PAGE_RECORDS
from spikemesh.swarm.crdt.records import MAX_COUNTER
from spikemesh.utils.coordinates import count_chunks
from spikemesh.utils.files.scratch import Blob

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/4 manifest\0"
"""Prepended to the signed data, so that a signature made for another purpose is never valid for a manifest."""

MAX_MANIFEST_BYTES = 4 << 20
"""Enough for the largest model, 10,000 members and 5 million updates."""

MAX_PAGE_BYTES = PAGE_RECORDS * (2 + MAX_RECORD_BYTES)

_DECODER = msgspec.msgpack.Decoder(ManifestBody)


def sign_manifest(body: ManifestBody, genesis: Genesis, admin_key: Ed25519PrivateKey) -> SignedManifest:
    """Sign a manifest.

    Raises:
        ModerationError: If `admin_key` is not the run's admin key, or if peers would reject the manifest.
    """
    data = encode(body)
    try:
        return decode_manifest(admin_key.sign(DOMAIN + data) + data, genesis, run_id=body.run_id)
    except InvalidData as error:
        raise ModerationError(f"cannot sign the manifest: {error}") from error


def decode_manifest(wire: bytes, genesis: Genesis, *, run_id: bytes) -> SignedManifest:
    """Verify the signature of an untrusted manifest, and decode it.

    Raises:
        InvalidData: If the run's admin has not signed it, or if it is malformed or from another run.
    """
    if not SIGNATURE_BYTES < len(wire) <= MAX_MANIFEST_BYTES:
        raise InvalidData(f"a manifest must have {SIGNATURE_BYTES + 1}..{MAX_MANIFEST_BYTES} bytes, got {len(wire)}")
    signature = wire[:SIGNATURE_BYTES]
    data = wire[SIGNATURE_BYTES:]
    if not is_valid_signature(signature, DOMAIN + data, signer=genesis.admin):
        raise InvalidData("the manifest has no valid signature from the run's admin")
    return _decode_body(wire, genesis, run_id)


def decode_stored_manifest(
    wire: bytes, genesis: Genesis, run_id: bytes, read_blob: Callable[[bytes], Blob]
) -> Manifest:
    """Decode a manifest that a local node has verified, and its history, whose pages `read_blob` returns by hash.

    An empty `wire` stands for the manifest that the genesis implies.
    """
    if not wire:
        return Manifest.initial(genesis, run_id)
    signed = _decode_body(wire, genesis, run_id)
    history: list[Record] = []
    for index, page in enumerate(signed.body.pages):
        history += decode_page(read_blob(page.hash), signed.body, index)
    return Manifest(signed, tuple(history))


def decode_page(data: Blob, body: ManifestBody, index: int) -> tuple[Record, ...]:
    """Decode page `index` of a manifest's history. The caller must have checked the page's hash.

    Raises:
        InvalidData: If a record is malformed, or if the page has the wrong number of records.
    """
    records = unpack_records(data, body.run_id)
    expected = min(PAGE_RECORDS, body.num_updates - index * PAGE_RECORDS)
    if len(records) != expected:
        raise InvalidData(f"page {index} of the history must have {expected} records, got {len(records)}")
    return records


def unpack_records(data: Blob, run_id: bytes) -> tuple[Record, ...]:
    """Undo `pack_records`, without verifying signatures. Raise `InvalidData` if a record is malformed."""
    records = list[Record]()
    start = 0
    while start < len(data):
        record_bytes = int.from_bytes(data[start : start + 2], "little")
        end = start + 2 + record_bytes
        if end > len(data):
            raise InvalidData(f"the record at byte {start} is truncated")
        records.append(decode_stored_record(bytes(data[start + 2 : end]), run_id=run_id))
        start = end
    return tuple(records)


def _decode_body(wire: bytes, genesis: Genesis, run_id: bytes) -> SignedManifest:
    body = parse_canonical(_DECODER, wire[SIGNATURE_BYTES:], "manifest")
    if body.run_id != run_id:
        raise InvalidData(f"the manifest belongs to another run: {body.run_id[:4].hex()} instead of {run_id[:4].hex()}")
    for problem in _find_problems(body, genesis):
        raise InvalidData(problem)
    return SignedManifest(blake3(wire).digest(), body, wire)


def _find_problems(body: ManifestBody, genesis: Genesis) -> Iterator[str]:
    yield from check_range("revision", body.revision, 1, MAX_COUNTER)
    yield from check_range("rollback_id", body.rollback_id, 0, MAX_COUNTER)
    yield from check_range("num_updates", body.num_updates, 0, MAX_COUNTER)
    keys = (body.admin_node, *body.admitted, *body.banned, *(invite.key for invite in body.invites))
    hashes = (blob.hash for blob in (*body.chunks, *body.pages))
    if any(len(key) != ID_BYTES for key in keys) or any(len(digest) != HASH_BYTES for digest in hashes):
        yield f"each key in a manifest must have {ID_BYTES} bytes, and each hash {HASH_BYTES} bytes"
    if not (is_strictly_ascending(body.admitted) and is_strictly_ascending(body.banned)):
        yield "the admitted keys and the banned keys must be strictly ascending"
    for invite in body.invites:
        yield from check_range("length of an invite's name", len(invite.name), 1, MAX_LABEL_CHARS)
    for page in body.pages:
        yield from check_range("size of a page", page.num_bytes, 1, MAX_PAGE_BYTES)
    if len(body.pages) != (body.num_updates + PAGE_RECORDS - 1) // PAGE_RECORDS:
        yield f"a history of {body.num_updates} updates cannot have {len(body.pages)} pages"
    num_chunks = count_chunks(genesis.num_coordinates)
    if len(body.chunks) != num_chunks:
        yield f"the run's accumulator has {num_chunks} chunks, but the manifest lists {len(body.chunks)}"
    for chunk in body.chunks:
        yield from check_range("size of a chunk", chunk.num_bytes, 0, MAX_CHUNK_BYTES)
    yield from _find_removal_problems(body)


def _find_removal_problems(body: ManifestBody) -> Iterator[str]:
    previous_stop = 0
    for removal in body.removals:
        if not previous_stop <= removal.start < removal.stop <= body.num_updates:
            yield "removals must be nonempty, disjoint and ascending ranges of the history"
        previous_stop = removal.stop
