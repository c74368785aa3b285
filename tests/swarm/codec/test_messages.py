"""Tests for the encoding of messages and tickets."""

from __future__ import annotations

import base64
import string

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData, TicketError
from spikemesh.swarm.codec import (
    MAX_PART_BYTES,
    BlobPart,
    GetBlob,
    Hello,
    Message,
    PartHashes,
    PeerInfo,
    Refusal,
    Ticket,
    Welcome,
    decode_message,
    decode_ticket,
    encode_message,
    encode_ticket,
)
from spikemesh.swarm.codec.decisions import MAX_DECISIONS, MAX_ROSTER_BYTES
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.codec.messages import MAX_MESSAGE_BYTES, MAX_PEERS, _BoundedSyncMessage
from spikemesh.swarm.codec.ticket import PREFIX, _compute_checksum
from spikemesh.swarm.crdt import SyncMessage
from spikemesh.swarm.crdt.sync import MAX_SIGNED_BYTES
from tests.swarm.codec.examples import (
    AUTHOR,
    GOLDEN,
    HELLO,
    INVITE_KEY,
    MANIFEST,
    MESSAGES,
    PEER,
    RELAYED_PEER,
    RUN_ID,
    SECRET_TICKET,
    TICKET,
)

HASH = bytes(range(32))
ids = st.binary(min_size=32, max_size=32)
EMPTY_SYNC = SyncMessage(roster_digest=HASH, rank=MANIFEST.rank, set_digest=HASH, accumulator_digest=HASH)

EXTREME_MESSAGES: list[Message] = [
    Hello(run_id=RUN_ID, address=PeerInfo(id=AUTHOR)),
    Welcome(peers=()),
    Welcome(peers=(RELAYED_PEER,) * MAX_PEERS),
    EMPTY_SYNC,
    msgspec.structs.replace(
        EMPTY_SYNC,
        decisions=(bytes(MAX_ROSTER_BYTES // MAX_DECISIONS),) * MAX_DECISIONS,
        manifest=bytes(MAX_SIGNED_BYTES - MAX_ROSTER_BYTES),
    ),
    msgspec.structs.replace(EMPTY_SYNC, manifest=bytes(MAX_MANIFEST_BYTES)),
    msgspec.structs.replace(
        EMPTY_SYNC,
        fingerprints={f"{number:064x}": bytes(16) for number in range(256)},
        id_lists={f"{number:064x}": (HASH,) * 16 for number in range(256)},
        wanted=(HASH,) * 512,
        records=(bytes(1024),) * 512,
    ),
    GetBlob(hash=HASH, offset=1 << 40, length=MAX_PART_BYTES),
    BlobPart(data=b"", total_bytes=0),
    BlobPart(data=bytes(MAX_PART_BYTES), total_bytes=MAX_PART_BYTES),
    PartHashes(total_bytes=0, hashes=()),
    PartHashes(total_bytes=1 << 36, hashes=(HASH,) * (1 << 16)),
]


@pytest.mark.parametrize("message", [*MESSAGES, *EXTREME_MESSAGES], ids=lambda m: type(m).__name__)
def test_round_trip(message: Message) -> None:
    data = encode_message(message)
    assert len(data) <= MAX_MESSAGE_BYTES
    decoded = decode_message(data)
    assert decoded == message and type(decoded) is type(message)


def test_examples_cover_every_message_type() -> None:
    assert {type(message) for message in MESSAGES} == set(Message.__args__)


@pytest.mark.parametrize("message", MESSAGES, ids=lambda m: type(m).__name__)
def test_unknown_fields_are_ignored(message: Message) -> None:
    fields = msgspec.msgpack.decode(encode_message(message))
    assert decode_message(msgspec.msgpack.encode({**fields, "more": [1, {"x": b"y"}]})) == message


@pytest.mark.parametrize("name", ["\x1b[2J", "a\nb", "\u202e"])
def test_unprintable_name_is_cleared(name: str) -> None:
    for message in (msgspec.structs.replace(HELLO, name=name), Welcome(peers=(), name=name)):
        decoded = decode_message(encode_message(message))
        assert isinstance(decoded, Hello | Welcome) and decoded.name == ""


def test_bounded_sync_message_has_all_fields() -> None:
    assert _BoundedSyncMessage.__struct_fields__ == SyncMessage.__struct_fields__
    assert _BoundedSyncMessage.__struct_config__.tag == SyncMessage.__struct_config__.tag


def test_long_refusal_is_truncated() -> None:
    refusal = decode_message(encode_message(Refusal(reason="invalid", text="é" * 5000)))
    assert isinstance(refusal, Refusal) and len(refusal.text) == 1024


@given(ids, ids, st.ip_addresses(), st.integers(1, 65535), ids | st.none())
def test_ticket_round_trip(run: bytes, peer_id: bytes, address: object, port: int, invite: bytes | None) -> None:
    host = str(address) if "." in str(address) else f"[{address}]"
    peers = (PeerInfo(id=peer_id, addresses=(f"{host}:{port}",)), RELAYED_PEER)
    ticket = encode_ticket(run, peers, invite=invite)
    assert set(ticket) <= set(string.ascii_lowercase + string.digits)
    assert decode_ticket(ticket) == Ticket(run, peers, (), invite)
    assert decode_ticket(f"  {ticket[:50].upper()}\n  {ticket[50:]}\n") == decode_ticket(ticket)


def test_golden_tickets() -> None:
    assert (GOLDEN / "tickets.txt").read_text().split() == [TICKET, SECRET_TICKET]
    assert decode_ticket(TICKET) == Ticket(RUN_ID, (PEER,))
    secret = INVITE_KEY.private_bytes_raw()
    assert decode_ticket(SECRET_TICKET) == Ticket(RUN_ID, (PEER, RELAYED_PEER), ("s3://name/folder",), secret)


def test_largest_ticket_is_accepted() -> None:
    address = f"[{':'.join(['ffff'] * 8)}%999999999]:65535"
    peer = PeerInfo(id=AUTHOR, addresses=(address,) * 16, relay_url="https://".ljust(256, "x"))
    ticket = Ticket(RUN_ID, (peer,) * 3, ("s3://".ljust(256, "x"),) * 4, HASH, "https://".ljust(200, "x"))
    assert decode_ticket(encode_ticket(**vars(ticket))) == ticket


def test_invite_appears_neither_in_repr_nor_in_errors() -> None:
    assert "invite" not in repr(decode_ticket(SECRET_TICKET))
    for damaged in (SECRET_TICKET[1:], SECRET_TICKET + "a", SECRET_TICKET.replace("a", "b")):
        with pytest.raises(TicketError) as error:
            decode_ticket(damaged)
        assert SECRET_TICKET[-20:-10] not in str(error.value)


def test_mistyped_ticket_gives_clear_error() -> None:
    ticket = TICKET
    for position in range(len(ticket)):
        for letter in "a2z8":
            mistyped = ticket[:position] + letter + ticket[position + 1 :]
            if mistyped == ticket:
                continue
            with pytest.raises(TicketError, match=r"ticket .*(Copy the whole ticket again|Get that of a running node)"):
                decode_ticket(mistyped)
    for position in range(len(ticket) - 1):
        swapped = ticket[:position] + ticket[position + 1] + ticket[position] + ticket[position + 2 :]
        if swapped != ticket:
            with pytest.raises(TicketError):
                decode_ticket(swapped)
    for bad in ("", "spikemesh3", "spikemesh2" + ticket[10:], "x" * 10_000_000, ticket + ticket, ticket * 100):
        with pytest.raises(TicketError):
            decode_ticket(bad)


def test_encode_ticket_rejects_invalid_fields() -> None:
    for run, peers, invite in (
        (b"", [PEER], None),
        (RUN_ID, [], None),
        (RUN_ID, [PEER] * 9, None),
        (RUN_ID, [PEER], bytes(31)),
        (RUN_ID, [PeerInfo(id=b"")], None),
        (RUN_ID, [PeerInfo(id=AUTHOR, addresses=("localhost:1",))], None),
        (RUN_ID, [PEER, PeerInfo(id=AUTHOR, relay_url="file:///etc")], None),
        (RUN_ID, [PeerInfo(id=AUTHOR, addresses=("1.2.3.4:1",) * 17)], None),
    ):
        with pytest.raises(ValueError, match="cannot create a ticket"):
            encode_ticket(run, peers, invite=invite)


def test_ticket_allows_only_portable_bucket_urls() -> None:
    buckets = ("s3://name/folder", "hf://datasets/someone/run")
    assert decode_ticket(encode_ticket(RUN_ID, [PEER], buckets)).buckets == buckets
    for bad in (
        "/mnt/shared",
        "file:///etc",
        "http://10.0.0.1/x",
        "ssh://host/x",
        "zip::s3://a/b",
        "s3://key:secret@a/b",
        "s3://a/../b",
        "s3://a?x=1",
        "s3://" + "a" * 300,
    ):
        with pytest.raises(ValueError, match="cannot create a ticket"):
            encode_ticket(RUN_ID, [PEER], (bad,))
    with pytest.raises(ValueError, match="cannot create a ticket"):
        encode_ticket(RUN_ID, [PEER], buckets * 3)


def test_ticket_carries_relays() -> None:
    for relays in ("none", "public", "https://a.example,http://10.0.0.1:80/"):
        assert decode_ticket(encode_ticket(RUN_ID, [PEER], relays=relays)).relays == relays
    for bad in ("file:///etc", "none,http://a", "http://a,", "http://a b", "http://a\n", ",".join(["http://a"] * 5)):
        with pytest.raises(ValueError, match="cannot create a ticket"):
            encode_ticket(RUN_ID, [PEER], relays=bad)


def test_extra_ticket_elements_are_refused() -> None:
    payload = msgspec.msgpack.encode([RUN_ID, [[AUTHOR, [], None]], [], None, "", {"more": b"x"}])
    text = base64.b32encode(_compute_checksum(payload) + payload).decode().rstrip("=").lower()
    with pytest.raises(TicketError, match="incompatible version"):
        decode_ticket(PREFIX + text)


@pytest.mark.parametrize(
    "peer", [PeerInfo(id=AUTHOR, addresses=("x\x1b[2J",)), PeerInfo(id=AUTHOR, relay_url="file:x")]
)
def test_every_peer_in_a_message_is_validated(peer: PeerInfo) -> None:
    for message in (
        Hello(run_id=RUN_ID, address=peer),
        Welcome(peers=(PEER, peer)),
        Welcome(peers=(), address=peer),
    ):
        with pytest.raises(InvalidData, match="must be"):
            decode_message(encode_message(message))
