"""Tests for encoding, signing and validating records, decisions, manifests and the genesis."""

from __future__ import annotations

import math

import msgspec
import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import InvalidData, ModerationError, UnsupportedFormat
from spikemesh.swarm.codec import (
    MAX_RECORD_BYTES,
    compute_run_id,
    decode_genesis,
    decode_manifest,
    decode_record,
    decode_stored_manifest,
    encode_genesis,
    sign_decision,
    sign_manifest,
    sign_record,
)
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES
from spikemesh.swarm.codec.decisions import (
    MAX_DECISIONS,
    MAX_ROSTER_BYTES,
    decode_new_decisions,
    decode_stored_roster,
    encode_roster,
)
from spikemesh.swarm.codec.delta import MAX_COORDINATES
from spikemesh.swarm.codec.entries import MAX_FLOAT16
from spikemesh.swarm.codec.pages import MAX_PAGE_BYTES, PageIndex
from spikemesh.swarm.codec.records import MAX_PACKED_FILES_BYTES, MAX_TOKENS
from spikemesh.swarm.crdt import (
    WEIGHT_ONE,
    AggregateEntry,
    BlobRef,
    Decision,
    DecisionBody,
    Genesis,
    Invite,
    Manifest,
    Record,
    Roster,
    Update,
)
from spikemesh.swarm.crdt.branches import MAX_SEQ, MAX_WORKERS, VECTOR_ENTRY
from spikemesh.swarm.crdt.history import PAGE_RECORDS, pack_records
from spikemesh.swarm.crdt.records import (
    FORMAT,
    MAX_AGGREGATE_ENTRIES,
    MAX_COUNTER,
    MAX_EARLIER_TIMELINES,
    MAX_TIMELINE_ID,
    Timeline,
    TimelineEnd,
)
from spikemesh.utils.coordinates import TensorSpec, count_chunks
from testbed.simulator.fixtures import describe_aggregate
from tests.swarm.codec.examples import (
    ADMIN,
    ADMIN_KEY,
    AGGREGATE,
    AUTHOR,
    BODY,
    DECISION,
    ENTRIES,
    GENESIS,
    GOLDEN,
    HISTORY,
    INVITE,
    INVITE_KEY,
    KEY,
    MANIFEST,
    PAGE,
    PROOF,
    RESET_DECISION,
    ROSTER,
    RUN_ID,
    UPDATE,
)

ids = st.binary(min_size=32, max_size=32)
counters = st.integers(1, MAX_COUNTER)

ENCODINGS = {
    "genesis": encode_genesis(GENESIS),
    "proof": encode(PROOF),
    "update": UPDATE.wire,
    "aggregate": AGGREGATE.wire,
    "decision": DECISION.wire,
    "reset_decision": RESET_DECISION.wire,
    "manifest": MANIFEST.wire,  # It holds the hash of `PAGE`, and so fixes that encoding as well.
}


@pytest.mark.parametrize("name", ENCODINGS)
def test_golden_encoding(name: str) -> None:
    assert ENCODINGS[name] == bytes.fromhex((GOLDEN / f"{name}.hex").read_text())


def test_ids_are_hashes_of_the_encodings() -> None:
    for name, digest in {"genesis": RUN_ID, "update": UPDATE.id, "manifest": MANIFEST.id}.items():
        assert digest == blake3(ENCODINGS[name]).digest()
    for decision in (DECISION, RESET_DECISION):
        assert decision.id == blake3(decision.wire[64:]).digest() == Decision.draft(decision.body).id


def test_manifest_extends_the_reset_whose_hashes_follow_the_specification() -> None:
    reset = RESET_DECISION.body.reset
    assert reset.history_hash == blake3(blake3(PAGE).digest()).digest()
    assert reset.removals_hash == blake3(encode([[1, 2, "retracted"]])).digest()
    assert ROSTER.find_flaw(MANIFEST.body) is None


def test_signed_bytes_follow_the_specification() -> None:
    assert PROOF.signature == INVITE_KEY.sign(b"spikemesh/4 invite\0" + RUN_ID + AUTHOR)
    assert UPDATE.wire[:64] == KEY.sign(b"spikemesh/4 record\0" + UPDATE.wire[64:])
    assert DECISION.wire[:64] == ADMIN_KEY.sign(b"spikemesh/4 decision\0" + DECISION.wire[64:])
    assert MANIFEST.wire[:64] == KEY.sign(b"spikemesh/4 manifest\0" + MANIFEST.wire[64:])


@given(
    st.fixed_dictionaries(
        {
            "proof": st.sampled_from([None, PROOF]),
            "weight": st.integers(1, WEIGHT_ONE),
            "delta_hash": ids,
            "name": st.text(st.characters(codec="utf-8"), max_size=32),
            "loss_change": st.none() | st.floats(allow_nan=False, allow_infinity=False),
            "delay": st.none() | st.floats(min_value=0, allow_infinity=False),
            **dict.fromkeys(("rollback_id", "seq", "clock", "step", "time_s"), counters),
            "num_tokens": st.integers(0, MAX_TOKENS),
        }
    )
)
def test_record_round_trip(fields: dict[str, object]) -> None:
    body = replace(BODY, **fields)
    record = sign_record(body, KEY)
    assert decode_record(record.wire, run_id=RUN_ID) == record and record.body == body


entries = st.builds(
    AggregateEntry,
    key=ids,
    seq=counters,
    round=st.integers(1, 1 << 20),
    num_updates=st.integers(1, 127),
    num_tokens=st.integers(1000, 1 << 32),
    num_excess_tokens=st.integers(0, 1000),
    name=st.text(st.characters(codec="utf-8"), max_size=8),
    reputation=st.floats(allow_nan=False, allow_infinity=False),
    is_established=st.booleans(),
    size=st.floats(0, MAX_COUNTER),
    weight=st.floats(0, 1),
    proven_tokens=st.integers(0, MAX_COUNTER),
    speed=st.integers(0, MAX_TOKENS),
    step=st.integers(0, MAX_COUNTER),
)


@given(st.lists(entries, max_size=4, unique_by=lambda entry: entry.key))
def test_aggregate_round_trip(guests: list[AggregateEntry]) -> None:
    record = sign_record(replace(AGGREGATE.body, **describe_aggregate(guests)), KEY)
    assert decode_record(record.wire, run_id=RUN_ID) == record
    for guest in guests:
        decoded = record.body.find_entry(guest.key)
        assert replace(decoded, reputation=guest.reputation, size=guest.size, weight=guest.weight) == guest
        reputation = max(-MAX_FLOAT16, min(guest.reputation, MAX_FLOAT16))
        assert decoded.reputation == pytest.approx(reputation, rel=1e-3, abs=1e-7)
        assert decoded.size == pytest.approx(min(guest.size, MAX_FLOAT16), rel=1e-3, abs=1e-7)
        assert decoded.weight == pytest.approx(guest.weight, abs=1 / 256)


@pytest.mark.parametrize(
    "change",
    [
        *({"key": bytes(31)}, {"name": "🧠" * 9}, {"num_updates": -1}, {"size": math.inf}),
        *({"proven_tokens": MAX_COUNTER + 1}, {"speed": MAX_TOKENS + 1}, {"step": -1}),
        *({"num_excess_tokens": -1},),
    ],
)
def test_entry_that_its_encoding_would_change_is_not_signed(change: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="a guest's"):
        sign_record(replace(AGGREGATE.body, **describe_aggregate([replace(ENTRIES[0], **change)])), KEY)


@pytest.mark.parametrize("num_guests", [50, 200])
def test_round_of_eight_aggregates_takes_no_more_history_than_one_record_of_plain_messagepack(num_guests: int) -> None:
    """The numbers are those of `sparse-1b` after three and a half days."""
    entry = replace(ENTRIES[0], seq=8000, round=1000, num_updates=1, num_tokens=6_000_000, name="Barbara")
    guests = [replace(entry, key=number.to_bytes(32, "big")) for number in range(num_guests)]
    numbers = {"seq": 8000, "round": 1000, "clock": 8000, "delta_bytes": 3_800_000, "time_s": 1_800_000_000}
    ids = {"run_id": RUN_ID, "signer": AUTHOR, "delta_hash": bytes(32)}
    unlisted = Update(
        **ids, **numbers, **describe_aggregate([]), weight=WEIGHT_ONE, version_vector=b"", loss_change=-0.1
    )
    listing = replace(unlisted, **describe_aggregate(guests))

    fragmented = pack_records(sign_record(body, KEY) for body in [*[unlisted] * 7, listing])
    plain = pack_records([Record(b"", listing, bytes(64) + encode(listing))])
    assert len(fragmented) <= len(plain)


def test_largest_record_is_within_the_limit() -> None:
    entry = replace(ENTRIES[0], seq=MAX_COUNTER, round=1 << 20, num_updates=127, name="🧠" * 8)
    entry = replace(entry, proven_tokens=MAX_COUNTER, speed=MAX_TOKENS, step=MAX_COUNTER)
    # A number takes 6 bytes from 2**35 on, and the total has room for only a few of those.
    guests = [
        replace(entry, key=number.to_bytes(32, "big"), num_tokens=1 << (35 if number < 5 else 28))
        for number in range(MAX_AGGREGATE_ENTRIES)
    ]
    body = replace(
        AGGREGATE.body,
        **dict.fromkeys(("rollback_id", "clock", "step", "time_s"), MAX_COUNTER),
        **describe_aggregate(guests),
        seq=MAX_SEQ,
        version_vector=bytes(MAX_WORKERS * VECTOR_ENTRY.size),
        timeline=Timeline(MAX_TIMELINE_ID, (TimelineEnd(MAX_TIMELINE_ID, MAX_COUNTER),) * MAX_EARLIER_TIMELINES),
        delta_bytes=1 << 31,
        round=1 << 20,
        name="🧠" * 32,
    )
    assert len(sign_record(body, KEY).wire) <= MAX_RECORD_BYTES


def test_sign_record_rejects_what_peers_would_reject() -> None:
    with pytest.raises(ValueError, match="does not match the signing key"):
        sign_record(BODY, ADMIN_KEY)
    with pytest.raises(ValueError, match="weight must lie in"):
        sign_record(replace(BODY, weight=0), KEY)


def test_sign_manifest_rejects_what_peers_would_reject() -> None:
    with pytest.raises(ModerationError, match="no valid signature from its signer"):
        sign_manifest(MANIFEST.body, GENESIS, ADMIN_KEY)
    with pytest.raises(ModerationError, match="cannot have 0 pages"):
        sign_manifest(replace(MANIFEST.body, pages=()), GENESIS, KEY)


def test_sign_decision_rejects_what_peers_would_reject() -> None:
    with pytest.raises(ModerationError, match="no valid signature from the run's admin"):
        sign_decision(DECISION.body, GENESIS, KEY)
    with pytest.raises(ModerationError, match="length of an invite's name"):
        sign_decision(replace(DECISION.body, invites=(Invite("", INVITE),)), GENESIS, ADMIN_KEY)


@pytest.mark.long
def test_manifest_has_room_for_the_largest_model_and_ten_million_updates() -> None:
    genesis = replace(GENESIS, tensors=(TensorSpec("w", (MAX_COORDINATES,), MAX_COORDINATES, False),))
    num_pages = 10**7 // PAGE_RECORDS + 1
    body = replace(
        MANIFEST.body,
        num_updates=num_pages * PAGE_RECORDS,
        pages=tuple(BlobRef(number.to_bytes(32, "little"), MAX_PAGE_BYTES) for number in range(num_pages)),
        chunks=(BlobRef(bytes(32), MAX_CHUNK_BYTES),) * count_chunks(MAX_COORDINATES),
    )
    assert decode_manifest(sign_manifest(body, genesis, KEY).wire, genesis, run_id=RUN_ID).body == body


def test_stored_manifest_round_trip() -> None:
    index = PageIndex(RUN_ID, {blake3(PAGE).digest(): PAGE}.__getitem__)
    manifest = decode_stored_manifest(MANIFEST.wire, GENESIS, RUN_ID, index)
    assert (manifest.signed, tuple(manifest.history)) == (MANIFEST, HISTORY)
    assert decode_stored_manifest(b"", GENESIS, RUN_ID, index).signed == Manifest.initial(GENESIS, RUN_ID).signed


@pytest.mark.parametrize("roster", [Roster.initial(GENESIS, RUN_ID), ROSTER], ids=["initial", "with decisions"])
def test_stored_roster_round_trip(roster: Roster) -> None:
    assert decode_stored_roster(encode_roster(roster), GENESIS, RUN_ID).decisions == roster.decisions


def test_only_new_decisions_are_verified() -> None:
    roster = Roster.initial(GENESIS, RUN_ID).insert([DECISION])
    wires = [bytes(64) + DECISION.wire[64:], RESET_DECISION.wire, RESET_DECISION.wire]
    assert decode_new_decisions(wires, roster, GENESIS, run_id=RUN_ID) == [RESET_DECISION]
    with pytest.raises(InvalidData, match="no valid signature"):
        decode_new_decisions([bytes(64) + RESET_DECISION.wire[64:]], roster, GENESIS, run_id=RUN_ID)


def test_roster_of_the_smallest_decisions_fits_in_a_message() -> None:
    smallest = sign_decision(DecisionBody(run_id=RUN_ID, seq=1, num_updates=0, banned=(AUTHOR,)), GENESIS, ADMIN_KEY)
    assert MAX_ROSTER_BYTES // len(smallest.wire) <= MAX_DECISIONS


@pytest.mark.long
@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.data())
def test_genesis_round_trip(data: st.DataObject) -> None:
    names = sorted(
        data.draw(st.sets(st.text(st.characters(codec="utf-8"), min_size=1, max_size=20), min_size=1, max_size=8))
    )
    scalars = st.booleans() | st.integers(-(2**63) + 1, 2**63 - 1) | st.floats(allow_nan=False, allow_infinity=False)
    configs = st.dictionaries(st.text(st.characters(codec="utf-8"), min_size=1, max_size=20), scalars | st.just("é"))
    tensors = []
    for name in names:
        rows = data.draw(st.integers(1, 500))
        columns = data.draw(st.integers(1, 500))
        num_synapses = data.draw(st.integers(1, rows * columns) | st.none())
        tensors.append(
            TensorSpec(
                name,
                (rows, columns),
                rows * columns if num_synapses is None else num_synapses,
                num_synapses is not None,
            )
        )
    genesis = Genesis(
        name="run",
        admin=ADMIN,
        founder=AUTHOR,
        default_invite=INVITE,
        model=data.draw(configs),
        train=data.draw(configs),
        outer=data.draw(configs),
        tensors=tuple(tensors),
        init_hash=data.draw(ids),
        init_bytes=data.draw(st.integers(1, 1 << 40)),
        fixed_point_exponent=data.draw(st.integers(-64, 0)),
    )
    assert decode_genesis(encode_genesis(genesis)) == genesis
    shuffled = replace(genesis, model=dict(reversed(genesis.model.items())))
    assert encode_genesis(shuffled) == encode_genesis(genesis) and compute_run_id(shuffled) == compute_run_id(genesis)


def test_decode_checks_the_files_and_the_reference_losses() -> None:
    for change in (
        {"model_files": bytes(MAX_PACKED_FILES_BYTES + 1)},
        {"reference_losses": (0.0,) * 1025},
        {"reference_losses": (float("inf"),)},
    ):
        with pytest.raises(InvalidData, match=r"model_files|reference losses"):
            decode_genesis(msgspec.msgpack.encode(replace(GENESIS, **change), order="deterministic"))


def test_encode_rejects_invalid_genesis() -> None:
    for change in ({"name": ""}, {"tensors": ()}, {"fixed_point_exponent": 5}, {"model": {"a": float("nan")}}):
        with pytest.raises(ValueError):
            encode_genesis(replace(GENESIS, **change))


@pytest.mark.parametrize("version", [FORMAT - 1, FORMAT + 1])
def test_decode_rejects_genesis_of_unknown_format(version: int) -> None:
    with pytest.raises(UnsupportedFormat, match=f"has format {version}"):
        decode_genesis(msgspec.msgpack.encode({"format": version}))


def test_encode_rejects_oversized_genesis() -> None:
    with pytest.raises(ValueError, match="bytes"):
        encode_genesis(replace(GENESIS, dataset=bytes(4 << 20)))
