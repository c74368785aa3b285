"""Tickets: short strings that contain everything needed to join a run.

A ticket can be pasted, emailed or read aloud. It has this structure:

    ticket  = "spikemesh3" + base32(checksum + payload), in lowercase and without padding
    payload = MessagePack [run id, peers, bucket URLs, private key of an invite or nil, relays, is public]
    peer    = [peer id, addresses, URL of its home relay or nil]

`relays` are those of the node that made the ticket, unless it uses the default. The ticket of a public run may name a
peer only by its key, which is then dialed at all of these relays.

The checksum is the first 4 bytes of a BLAKE3 hash.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from blake3 import blake3
from msgspec import Meta

from spikemesh.errors import InvalidData, TicketError, advise_upgrade
from spikemesh.swarm.codec.canonical import Hash, Id, encode, parse
from spikemesh.swarm.codec.messages import MAX_ADDRESSES, Address, PeerInfo, Relay, check_peer
from spikemesh.utils.addresses import MAX_RELAY_CHARS, check_relay

PREFIX = "spikemesh3"
COPY_AGAIN = "Copy the whole ticket again."
CHECKSUM_BYTES = 4
MAX_TICKET_CHARS = 8192
MAX_BUCKETS = 4
MAX_BUCKET_CHARS = 256

BUCKET_SCHEMES = ("s3", "gs", "gcs", "az", "abfs", "hf", "gdrive")
"""The URL schemes allowed for buckets in a ticket.

Local paths are excluded because they differ between machines. Schemes such as ssh and http are excluded because a
malicious ticket could use them to make this node connect to any host. Chained fsspec URLs (`zip::http://...`) would
allow the same attack, so they are excluded too.
"""

_BUCKET_URL = re.compile(r"([a-z0-9]+)://[A-Za-z0-9._~/-]+")


MAX_TICKET_PEERS = 3
"""How many peers a ticket names with all of their addresses."""

MAX_TICKET_KEYS = 8
"""How many peers a ticket may name in all. A public run's ticket also has small entries for its aggregators."""


_Addresses = Annotated[tuple[Address, ...], Meta(max_length=MAX_ADDRESSES)]
_Peer = tuple[Id, _Addresses, Relay | None]
_BucketUrl = Annotated[str, Meta(max_length=MAX_BUCKET_CHARS)]


class _Payload(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    run_id: Hash
    peers: Annotated[tuple[_Peer, ...], Meta(min_length=1, max_length=MAX_TICKET_KEYS)]
    buckets: Annotated[tuple[_BucketUrl, ...], Meta(max_length=MAX_BUCKETS)]
    invite: Id | None
    relays: Annotated[str, Meta(max_length=MAX_RELAY_CHARS)] = ""
    is_public: bool = False


@dataclass(frozen=True)
class Ticket:
    """A decoded ticket: the run id, the peers to contact, the run's buckets and relays, and an invite's private key."""

    run_id: bytes
    peers: tuple[PeerInfo, ...]
    buckets: tuple[str, ...] = ()
    invite: bytes | None = field(default=None, repr=False)
    relays: str = ""
    """`none`, `public`, or up to four URLs separated by commas. Empty if the ticket does not say."""
    is_public: bool = False
    """Whether the run is public. The ticket's holder then waits for as long as no peer responds."""


_PAYLOAD_DECODER = msgspec.msgpack.Decoder(_Payload)


def is_portable_url(url: str) -> bool:
    """Return whether a bucket URL may go in a ticket. The URL must have an allowed scheme and no credentials."""
    match = _BUCKET_URL.fullmatch(url)
    return match is not None and match[1] in BUCKET_SCHEMES and ".." not in url and len(url) <= MAX_BUCKET_CHARS


def encode_ticket(
    run_id: bytes,
    peers: Sequence[PeerInfo],
    buckets: tuple[str, ...] = (),
    invite: bytes | None = None,
    relays: str = "",
    *,
    is_public: bool = False,
) -> str:
    """Create a ticket for a run, with up to `MAX_TICKET_KEYS` nodes to contact and an invite's private key.

    Raises:
        ValueError: If the run id, an address or a bucket URL is invalid.
    """
    contacts = tuple((peer.id, peer.addresses, peer.relay_url) for peer in peers)
    fields: list[object] = [run_id, contacts, buckets, invite]
    if relays or is_public:
        fields.append(relays)
    if is_public:
        fields.append(is_public)
    payload = encode(fields)
    text = PREFIX + _encode_base32(_compute_checksum(payload) + payload)
    try:
        decode_ticket(text)
    except TicketError as error:
        raise ValueError(f"cannot create a ticket from this run id, address and buckets: {error.problem}") from error
    return text


def decode_ticket(text: str) -> Ticket:
    """Decode a ticket, ignoring whitespace, letter case, and the byte order mark of a file that held it.

    Raises:
        TicketError: If the ticket is mistyped, incomplete or from an incompatible version.
    """
    compact = "".join(text[: 2 * MAX_TICKET_CHARS].split()).lower().removeprefix("\ufeff")
    if re.match(r"spikemesh\d[a-z2-7]{64}", compact) and compact[: len(PREFIX)] > PREFIX:
        hint = f"Copy the whole ticket again, in case it is mistyped. {advise_upgrade()}"
        raise TicketError("the ticket has the prefix of a later version of spikemesh.", hint=hint)
    if not compact.startswith(PREFIX) or len(text) > MAX_TICKET_CHARS:
        raise TicketError(
            f"{text[:40]!r} is not a ticket. A ticket is one long word that starts with {PREFIX}.",
            hint="Get that of a running node with `spikemesh ticket ITS_FOLDER`.",
        )
    data = _decode_base32(compact.removeprefix(PREFIX))
    checksum = data[:CHECKSUM_BYTES]
    payload = data[CHECKSUM_BYTES:]
    if checksum != _compute_checksum(payload) or len(checksum) < CHECKSUM_BYTES:
        raise TicketError("the ticket is mistyped or incomplete (checksum mismatch).", hint=COPY_AGAIN)
    try:
        fields = parse(_PAYLOAD_DECODER, payload, "ticket")
        if not all(map(is_portable_url, fields.buckets)):
            raise InvalidData(f"expected plain bucket URLs ({', '.join(BUCKET_SCHEMES)}), got {fields.buckets}")
        if fields.relays:
            check_relay(fields.relays)
        peers = tuple(PeerInfo(id=key, addresses=addresses, relay_url=relay) for key, addresses, relay in fields.peers)
        for peer in peers:
            check_peer(peer)
        return Ticket(fields.run_id, peers, fields.buckets, fields.invite, fields.relays, fields.is_public)
    except (InvalidData, ValueError) as error:
        problem = f"the ticket is intact, but invalid or from an incompatible version of spikemesh: {error}"
        raise TicketError(problem, hint=advise_upgrade(may_be_earlier=True)) from error


def _encode_base32(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


def _decode_base32(text: str) -> bytes:
    try:
        data = base64.b32decode(text.upper() + "=" * (-len(text) % 8))
    except (binascii.Error, ValueError) as error:
        raise TicketError(
            "the ticket is mistyped or incomplete: it has the wrong length, or characters other than a-z and 2-7 after "
            "its prefix.",
            hint=COPY_AGAIN,
        ) from error
    if _encode_base32(data) != text:
        raise TicketError("the ticket is incomplete, or its last character is mistyped.", hint=COPY_AGAIN)
    return data


def _compute_checksum(payload: bytes) -> bytes:
    return blake3(PREFIX.encode() + payload).digest(length=CHECKSUM_BYTES)
