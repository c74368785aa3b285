"""The requests and replies that nodes exchange, encoded as tagged MessagePack maps.

    Request          Reply           Purpose
    Hello            Welcome         introduce a node and discover peers
    GetGenesis       GenesisReply    fetch the run's immutable description (its genesis)
    SyncMessage      SyncMessage     exchange the records that one side lacks (see `crdt.sync`)
    GetBlob          BlobPart        fetch a byte range of a blob (data identified by its BLAKE3 hash)
    GetPartHashes    PartHashes      fetch hashes for verifying each part of a large blob on arrival
    GetSnapshot      Snapshot        fetch the hashes of the blobs that make up a snapshot
    GetAttestations  Attestations    fetch attestations, to check a snapshot
    any request      Refusal         decline the request

A *record* is a signed message that adds or removes a weight update, and the *accumulator* is the exact sum of the
updates. A *snapshot* is a copy of a node's records and accumulator. An *attestation* is a node's signed statement of
which accumulator it has for a given set of records. A `set_digest` is the hash of a set of records.

The type annotations limit the size or range of most fields, and `decode_message` checks the rest. Code that handles a
decoded message therefore never sees a value out of range. Unknown fields are ignored, so that later versions can add
fields.
"""

from __future__ import annotations

import ipaddress
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta

from spikemesh.codec.attestation import ATTESTATION_BYTES
from spikemesh.codec.canonical import HASH_BYTES, ID_BYTES, Hash, Id, encode, parse
from spikemesh.codec.delta import MAX_COORDINATES
from spikemesh.codec.records import MAX_BLOB_BYTES, MAX_GENESIS_BYTES, MAX_RECORD_BYTES, find_context_problems
from spikemesh.coordinates import CHUNK_COORDINATES
from spikemesh.crdt import Branch, LogSummary, SyncMessage
from spikemesh.crdt.orset import BRANCH_DIGEST_BYTES
from spikemesh.crdt.sync import MAX_EXTRAS
from spikemesh.errors import InvalidData

PROTOCOL_VERSION = 3

MAX_PART_BYTES = 4 << 20
"""Maximum number of blob bytes in one message."""

PART_BYTES = 1 << 20
"""Size of the parts that `PartHashes` describes. The last part may be shorter."""

MAX_MESSAGE_BYTES = MAX_PART_BYTES + (64 << 10)
MAX_SYNC_RECORDS_BYTES = 1 << 20
MAX_SYNC_RECORDS = 8192
MAX_SYNC_AUTHORS = 16_384
MAX_SYNC_EXTRAS = MAX_EXTRAS + MAX_SYNC_AUTHORS
"""Maximum total number of *extras* accepted in a sync message.

A sync message lists which sequence numbers its sender has from each author. Extras are the numbers after a gap, such as
7 in {1, 2, 3, 7}. Once a message holds `MAX_EXTRAS` extras, its sender adds at most one for each remaining author.
"""
MAX_SYNC_PREFIXES = 8192
MAX_SYNC_BRANCHES = 256
BRANCH_DIGESTS = 16
MAX_ADDRESSES = 16
MAX_PEERS = 64
MAX_CHUNKS = MAX_COORDINATES // CHUNK_COORDINATES
MAX_PARTS = 1 << 16
MAX_TEXT_CHARS = 1024
MAX_LABEL_CHARS = 32
MAX_ATTESTATIONS = 64

URL_CHARS = frozenset(map(chr, range(33, 127)))
PORTS = frozenset(map(str, range(1, 65_536)))
DIGITS = frozenset("0123456789")

Address = Annotated[str, Meta(max_length=64)]
Prefix = Annotated[str, Meta(max_length=2 * ID_BYTES, pattern=r"\A[0-9a-f]*\Z")]
EncodedRecord = Annotated[bytes, Meta(min_length=1, max_length=MAX_RECORD_BYTES)]
Relay = Annotated[str, Meta(max_length=256)]
Size = Annotated[int, Meta(ge=0, le=MAX_BLOB_BYTES)]
Label = Annotated[str, Meta(max_length=MAX_LABEL_CHARS)]


class PeerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A peer's public key, its last known `ip:port` addresses, and the URL of a server that relays traffic to it."""

    id: Id
    addresses: Annotated[tuple[Address, ...], Meta(max_length=MAX_ADDRESSES)] = ()
    relay_url: Relay | None = None


class Hello(msgspec.Struct, frozen=True, kw_only=True, tag="hello"):
    """Introduces the sender to a peer.

    `name` is the sender's display name, and `software` is its spikemesh version. These two *labels* are unverified and
    used only for display.
    """

    run_id: Hash
    address: PeerInfo
    version: Annotated[int, Meta(ge=0, le=65_535)] = PROTOCOL_VERSION
    name: Label = ""
    software: Label = ""


class Welcome(msgspec.Struct, frozen=True, kw_only=True, tag="welcome"):
    """The reply to `Hello`. It lists other peers of the run. `name` and `software` describe the responder."""

    peers: Annotated[tuple[PeerInfo, ...], Meta(max_length=MAX_PEERS)]
    name: Label = ""
    software: Label = ""


class GetGenesis(msgspec.Struct, frozen=True, kw_only=True, tag="get_genesis"):
    """Requests the genesis of a run."""

    run_id: Hash


class GenesisReply(msgspec.Struct, frozen=True, kw_only=True, tag="genesis"):
    """An encoded genesis. The receiver must check that its BLAKE3 hash is the run id."""

    data: Annotated[bytes, Meta(max_length=MAX_GENESIS_BYTES)]


class GetBlob(msgspec.Struct, frozen=True, kw_only=True, tag="get_blob"):
    """Requests up to `length` bytes of a blob, starting at `offset`."""

    hash: Hash
    offset: Size
    length: Annotated[int, Meta(ge=1, le=MAX_PART_BYTES)]


class BlobPart(msgspec.Struct, frozen=True, kw_only=True, tag="blob"):
    """The requested bytes of a blob, and the size of the whole blob."""

    data: Annotated[bytes, Meta(max_length=MAX_PART_BYTES)]
    total_bytes: Size


class GetPartHashes(msgspec.Struct, frozen=True, kw_only=True, tag="get_part_hashes"):
    """Requests the hash of each part of a blob."""

    hash: Hash


class PartHashes(msgspec.Struct, frozen=True, kw_only=True, tag="part_hashes"):
    """The hash of each part of a blob.

    The peer could lie about these hashes, so the receiver must still check the hash of the assembled blob.
    """

    total_bytes: Size
    hashes: Annotated[tuple[Hash, ...], Meta(max_length=MAX_PARTS)]


class GetSnapshot(msgspec.Struct, frozen=True, kw_only=True, tag="get_snapshot"):
    """Requests a description of a snapshot that the peer can serve.

    To resume a partial download, the requester sets `preferred_set_digest` to the `set_digest` of the snapshot that it
    was downloading. The peer may still reply with a different snapshot.
    """

    run_id: Hash
    preferred_set_digest: Hash | None = None


class Snapshot(msgspec.Struct, frozen=True, kw_only=True, tag="snapshot"):
    """Describes a snapshot by the hashes of its blobs.

    One blob holds all records (`records_hash`). The accumulator is split into slices, and each slice is a blob of its
    own (`chunk_hashes`).
    """

    set_digest: Hash
    accumulator_digest: Hash
    records_hash: Hash
    records_bytes: Size
    chunk_hashes: Annotated[tuple[Hash, ...], Meta(min_length=1, max_length=MAX_CHUNKS)]


class GetAttestations(msgspec.Struct, frozen=True, kw_only=True, tag="get_attestations"):
    """Requests attestations of the accumulator for one record set."""

    set_digest: Hash


class SignedAttestation(msgspec.Struct, frozen=True, array_like=True):
    """An attestation and the public key that supposedly signed it. Check `data` with `verify_attestation`."""

    author: Id
    data: Annotated[bytes, Meta(min_length=ATTESTATION_BYTES, max_length=ATTESTATION_BYTES)]


class Attestations(msgspec.Struct, frozen=True, kw_only=True, tag="attestations"):
    """Attestations for the requested record set. The responder includes its own attestation if it has one."""

    attestations: Annotated[tuple[SignedAttestation, ...], Meta(max_length=MAX_ATTESTATIONS)]


class Refusal(msgspec.Struct, frozen=True, kw_only=True, tag="refusal"):
    """Declines a request. `reason` is a machine-readable code, and `text` is a human-readable explanation."""

    reason: Annotated[str, Meta(max_length=32)]
    text: Annotated[str, Meta(max_length=MAX_TEXT_CHARS)]


class _BoundedBranch(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    prefix: Annotated[str, Meta(max_length=2 * ID_BYTES - 1, pattern=r"\A[0-9a-f]*\Z")]
    digests: Annotated[
        tuple[Annotated[bytes, Meta(min_length=BRANCH_DIGEST_BYTES, max_length=BRANCH_DIGEST_BYTES)], ...],
        Meta(min_length=BRANCH_DIGESTS, max_length=BRANCH_DIGESTS),
    ]


class _BoundedSyncMessage(msgspec.Struct, frozen=True, kw_only=True, tag="sync"):
    """A `SyncMessage` with size limits, so that the decoder rejects long arrays before reading their items."""

    set_digest: Hash
    accumulator_digest: Hash | None = None
    restart: Literal["compare", "announce"] | None = None
    summaries: Annotated[tuple[LogSummary, ...], Meta(max_length=MAX_SYNC_AUTHORS)] = ()
    complete_prefixes: Annotated[tuple[Prefix, ...], Meta(max_length=MAX_SYNC_PREFIXES)] = ()
    branches: Annotated[tuple[_BoundedBranch, ...], Meta(max_length=MAX_SYNC_BRANCHES)] = ()
    records: Annotated[tuple[EncodedRecord, ...], Meta(max_length=MAX_SYNC_RECORDS)] = ()


_NonSyncMessage = (
    Hello
    | Welcome
    | GetGenesis
    | GenesisReply
    | GetBlob
    | BlobPart
    | GetPartHashes
    | PartHashes
    | GetSnapshot
    | Snapshot
    | GetAttestations
    | Attestations
    | Refusal
)
Message = _NonSyncMessage | SyncMessage

Greeting = TypeVar("Greeting", Hello, Welcome)

_DECODER: msgspec.msgpack.Decoder[_NonSyncMessage | _BoundedSyncMessage] = msgspec.msgpack.Decoder(
    _NonSyncMessage | _BoundedSyncMessage
)


def encode_message(message: Message) -> bytes:
    """Encode a message, truncating the text of a `Refusal` to the length that peers accept."""
    if isinstance(message, Refusal) and len(message.text) > MAX_TEXT_CHARS:
        message = Refusal(reason=message.reason, text=message.text[: MAX_TEXT_CHARS - 1] + "…")
    return encode(message)


def decode_message(data: bytes) -> Message:
    """Decode and validate a message from a peer.

    Raises:
        InvalidData: If the message is malformed, a field is out of range, or the peer's protocol version is too old.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise InvalidData(f"a message may have at most {MAX_MESSAGE_BYTES} bytes, got {len(data)}")
    message = parse(_DECODER, data, "message")
    match message:
        case _BoundedSyncMessage():
            return _validate_sync_message(message)
        case Hello():
            check_peer(message.address)
            if message.version < PROTOCOL_VERSION:
                raise InvalidData(f"the peer uses protocol version {message.version} instead of {PROTOCOL_VERSION}")
            return _clear_unprintable_labels(message)
        case Welcome():
            for peer in message.peers:
                check_peer(peer)
            return _clear_unprintable_labels(message)
        case BlobPart() if len(message.data) > message.total_bytes:
            raise InvalidData(f"a part of {len(message.data)} bytes exceeds its {message.total_bytes}-byte blob")
    return message


def _clear_unprintable_labels(message: Greeting) -> Greeting:
    """Clear both `name` and `software` if either contains unprintable characters, such as terminal escape codes.

    The message is not rejected, because the sender may be honest: Python versions differ in which characters they
    consider printable.
    """
    if message.name.isprintable() and message.software.isprintable():
        return message
    return msgspec.structs.replace(message, name="", software="")


def check_peer(peer: PeerInfo) -> None:
    """Raise `InvalidData` unless each address is a canonical `ip:port` and the relay is an HTTP(S) URL."""
    for text in peer.addresses:
        host, _, port = text.rpartition(":")
        try:
            address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
        except ValueError as error:
            raise InvalidData(f"an address must be ip:port, got {text!r}") from error
        canonical_host = f"[{address}]" if address.version == 6 else str(address)
        # The networking library (iroh) accepts only a numeric IPv6 scope id, and not an interface name such as "eth0".
        interface = host.removesuffix("]").partition("%")[2]
        if host != canonical_host or port not in PORTS or not set(interface) <= DIGITS or len(interface) > 9:
            raise InvalidData(f"an address must be ip:port, got {text!r}")
    relay = peer.relay_url
    if relay is not None and not (relay.startswith(("https://", "http://")) and set(relay) <= URL_CHARS):
        raise InvalidData(f"a relay must be an http(s) URL, got {relay!r}")


def _validate_sync_message(message: _BoundedSyncMessage) -> SyncMessage:
    """Check the limits that the annotations cannot express, and convert to a `SyncMessage`."""
    for problem in find_context_problems(
        tuple(summary.coverage for summary in message.summaries), MAX_SYNC_AUTHORS, MAX_SYNC_EXTRAS
    ):
        raise InvalidData(problem)
    if any(len(summary.digest) != HASH_BYTES for summary in message.summaries):
        raise InvalidData(f"each summary digest in a sync message must have {HASH_BYTES} bytes")
    if sum(map(len, message.records)) > MAX_SYNC_RECORDS_BYTES:
        raise InvalidData(f"the records in a sync message may total at most {MAX_SYNC_RECORDS_BYTES} bytes")
    return SyncMessage(
        set_digest=message.set_digest,
        accumulator_digest=message.accumulator_digest,
        restart=message.restart,
        summaries=message.summaries,
        complete_prefixes=message.complete_prefixes,
        branches=tuple(Branch(branch.prefix, branch.digests) for branch in message.branches),
        records=message.records,
    )
