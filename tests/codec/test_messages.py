"""Tests for the encoding of messages and tickets."""

from __future__ import annotations

import base64
import string

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.codec import (
    MAX_PART_BYTES,
    Attestations,
    BlobPart,
    GenesisReply,
    GetAttestations,
    GetBlob,
    GetGenesis,
    GetPartHashes,
    GetSnapshot,
    Hello,
    Message,
    PartHashes,
    PeerInfo,
    Refusal,
    Snapshot,
    Welcome,
    decode_message,
    decode_ticket,
    encode_genesis,
    encode_message,
    encode_ticket,
)
from spikemesh.codec.messages import (
    MAX_CHUNKS,
    MAX_MESSAGE_BYTES,
    MAX_PEERS,
    MAX_SYNC_AUTHORS,
    SignedAttestation,
    _BoundedSyncMessage,
)
from spikemesh.codec.ticket import PREFIX, _compute_checksum
from spikemesh.crdt import ContextEntry, LogSummary, SyncMessage
from spikemesh.crdt.sync import LEAF_AUTHORS, MAX_BRANCHES, MAX_EXTRAS, MAX_SUMMARIES
from spikemesh.errors import InvalidData, TicketError
from tests.codec.examples import AUTHOR, GENESIS, HELLO, RUN_ID, SYNC

HASH = bytes(range(32))
ids = st.binary(min_size=32, max_size=32)
FULL_PEER = PeerInfo(id=AUTHOR, addresses=("10.0.0.1:1", "[fe80::1]:65535"), relay_url="https://relay.example./")

MESSAGES: list[Message] = [
    HELLO,
    Hello(run_id=RUN_ID, address=FULL_PEER),
    Hello(run_id=RUN_ID, address=PeerInfo(id=AUTHOR), name="Ada's laptop", software="0.2.0"),
    Welcome(peers=()),
    Welcome(peers=(FULL_PEER,) * MAX_PEERS),
    GetGenesis(run_id=RUN_ID),
    GenesisReply(data=encode_genesis(GENESIS)),
    SYNC,
    SyncMessage(set_digest=HASH, accumulator_digest=HASH),
    SyncMessage(set_digest=HASH, summaries=()),
    SyncMessage(set_digest=HASH, accumulator_digest=HASH, records=(b"x" * 4096,) * 256),
    GetBlob(hash=HASH, offset=1 << 40, length=MAX_PART_BYTES),
    BlobPart(data=b"", total_bytes=0),
    BlobPart(data=bytes(MAX_PART_BYTES), total_bytes=MAX_PART_BYTES),
    GetPartHashes(hash=HASH),
    PartHashes(total_bytes=0, hashes=()),
    PartHashes(total_bytes=1 << 36, hashes=(HASH,) * (1 << 16)),
    GetSnapshot(run_id=RUN_ID),
    Snapshot(
        set_digest=HASH, accumulator_digest=HASH, records_hash=HASH, records_bytes=7, chunk_hashes=(HASH,) * MAX_CHUNKS
    ),
    GetAttestations(set_digest=HASH),
    Attestations(attestations=()),
    Attestations(attestations=(SignedAttestation(HASH, bytes(96)),) * 64),
    Refusal(reason="busy", text="too many records are pending; try again"),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda m: type(m).__name__)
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


def test_hello_from_newer_version_is_accepted() -> None:
    newer_hello = msgspec.structs.replace(HELLO, version=HELLO.version + 1)
    assert decode_message(encode_message(newer_hello)) == newer_hello


@pytest.mark.parametrize("name", ["\x1b[2J", "a\nb", "\u202e"])
def test_unprintable_name_is_cleared(name: str) -> None:
    for message in (msgspec.structs.replace(HELLO, name=name), Welcome(peers=(), name=name)):
        decoded = decode_message(encode_message(message))
        assert isinstance(decoded, Hello | Welcome) and decoded.name == ""


def test_bounded_sync_message_has_all_fields() -> None:
    assert _BoundedSyncMessage.__struct_fields__ == SyncMessage.__struct_fields__
    assert _BoundedSyncMessage.__struct_config__.tag == SyncMessage.__struct_config__.tag


def test_most_summaries_a_node_sends_are_accepted() -> None:
    """The worst case has full leaves for all differing subtrees, plus the individual summaries."""
    num_summaries, num_prefixes = MAX_BRANCHES * LEAF_AUTHORS + MAX_SUMMARIES, MAX_BRANCHES + MAX_SUMMARIES
    summaries = tuple(LogSummary(ContextEntry(n.to_bytes(32, "big"), 1 << 19), HASH) for n in range(num_summaries))
    prefixes = tuple(f"{n:04x}" for n in range(num_prefixes))
    message = SyncMessage(set_digest=HASH, accumulator_digest=HASH, summaries=summaries, complete_prefixes=prefixes)
    assert decode_message(encode_message(message)) == message


def test_extras_are_limited_to_what_a_node_sends() -> None:
    """The limit is `MAX_EXTRAS` plus one per author."""
    gap = [ContextEntry(n.to_bytes(32, "big"), 0, (2,)) for n in range(1, MAX_SYNC_AUTHORS)]
    for num_extras, is_accepted in ((MAX_EXTRAS + 1, True), (MAX_EXTRAS + 2, False)):
        first = ContextEntry(bytes(32), 0, tuple(range(2, 2 + num_extras)))
        message = SyncMessage(set_digest=HASH, summaries=tuple(LogSummary(entry, HASH) for entry in (first, *gap)))
        if is_accepted:
            assert decode_message(encode_message(message)) == message
        else:
            with pytest.raises(InvalidData, match="extra sequence numbers"):
                decode_message(encode_message(message))


def test_long_refusal_is_truncated() -> None:
    refusal = decode_message(encode_message(Refusal(reason="invalid", text="é" * 5000)))
    assert isinstance(refusal, Refusal) and len(refusal.text) == 1024


@settings(max_examples=50, derandomize=True, deadline=None)
@given(
    st.binary(min_size=32, max_size=32), st.binary(min_size=32, max_size=32), st.ip_addresses(), st.integers(1, 65535)
)
def test_ticket_round_trip(run: bytes, peer_id: bytes, address: object, port: int) -> None:
    host = str(address) if "." in str(address) else f"[{address}]"
    peer = PeerInfo(id=peer_id, addresses=(f"{host}:{port}",))
    ticket = encode_ticket(run, peer)
    assert set(ticket) <= set(string.ascii_lowercase + string.digits)
    assert decode_ticket(ticket) == (run, peer, ())
    assert decode_ticket(f"  {ticket[:50].upper()}\n  {ticket[50:]}\n") == (run, peer, ())


def test_golden_ticket() -> None:
    ticket = encode_ticket(RUN_ID, HELLO.address)
    assert ticket == (
        "spikemesh3"
        "56yyqkuvyqqgglvza3hmpjmhkb6tlynuslvnjjjob2gm3lxtvt6uy3cvzcuwjcweeab2cb576phbbpq5odorrz2lycmw"
        "pzgwgcn2kdk7dxoimzaskuy3revoge4telrqfyzc4nz2gq2dgm5slmzdambrhjsgeob2hi3v2orugqzthqeq"
    )
    assert decode_ticket(ticket) == (RUN_ID, HELLO.address, ())


def test_mistyped_ticket_gives_clear_error() -> None:
    ticket = encode_ticket(RUN_ID, FULL_PEER)
    for position in range(len(ticket)):
        for letter in "a2z8":
            mistyped = ticket[:position] + letter + ticket[position + 1 :]
            if mistyped == ticket:
                continue
            with pytest.raises(TicketError, match=r"ticket .*(Copy the whole ticket again|prints its ticket)"):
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
    for run, peer in (
        (b"", FULL_PEER),
        (RUN_ID, PeerInfo(id=b"")),
        (RUN_ID, PeerInfo(id=AUTHOR, addresses=("localhost:1",))),
        (RUN_ID, PeerInfo(id=AUTHOR, addresses=("1.2.3.4:1",) * 17)),
    ):
        with pytest.raises(ValueError, match="cannot create a ticket"):
            encode_ticket(run, peer)


def test_ticket_allows_only_portable_bucket_urls() -> None:
    buckets = ("s3://name/folder", "hf://datasets/someone/run")
    assert decode_ticket(encode_ticket(RUN_ID, PeerInfo(id=AUTHOR), buckets)) == (RUN_ID, PeerInfo(id=AUTHOR), buckets)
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
            encode_ticket(RUN_ID, PeerInfo(id=AUTHOR), (bad,))
    with pytest.raises(ValueError, match="cannot create a ticket"):
        encode_ticket(RUN_ID, PeerInfo(id=AUTHOR), buckets * 3)


def test_extra_ticket_elements_are_ignored() -> None:
    payload = msgspec.msgpack.encode([RUN_ID, AUTHOR, [], None, [], {"invitation": b"x"}])
    text = base64.b32encode(_compute_checksum(payload) + payload).decode().rstrip("=").lower()
    assert decode_ticket(PREFIX + text) == (RUN_ID, PeerInfo(id=AUTHOR), ())
