"""Feed hostile bytes to every decoder: the cases in `attacks/`, truncations, bit flips and random data.

A decoder must either raise `InvalidData` or return a value that encodes back to the same bytes.
"""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Callable

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.errors import InvalidData, TicketError
from spikemesh.swarm.codec import (
    decode_decision,
    decode_genesis,
    decode_manifest,
    decode_message,
    decode_record,
    decode_ticket,
    encode_delta,
    encode_genesis,
    encode_message,
    encode_ticket,
    read_metadata,
    view_weights,
    write_tensors,
)
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.decisions import split_roster
from spikemesh.swarm.codec.pages import decode_page
from spikemesh.swarm.crdt.history import pack_records
from testbed.deltas import decode_delta
from tests.kernels.implementations import ALL, using
from tests.swarm.codec.attacks import decisions, deltas, genesis, manifests, messages, records
from tests.swarm.codec.examples import (
    AGGREGATE,
    CHUNK,
    DECISION,
    GENESIS,
    HELLO,
    MANIFEST,
    PAGE,
    RESET_DECISION,
    RUN_ID,
    SECRET_TICKET,
    STORED_ROSTER,
    SYNC,
    TICKET,
    UPDATE,
    random_delta,
)


def reencode_delta(data: bytes) -> bytes:
    return encode_delta(decode_delta(data, num_coordinates=deltas.NUM_COORDINATES))


def reencode_large_delta(data: bytes) -> bytes:
    return encode_delta(decode_delta(data, num_coordinates=CHUNK))


def reencode_record(data: bytes) -> bytes:
    return decode_record(data, run_id=RUN_ID).wire


def reencode_genesis(data: bytes) -> bytes:
    return encode_genesis(decode_genesis(data))


def reencode_message(data: bytes) -> bytes:
    encode_message(decode_message(data))
    return data  # Messages are never hashed, so they need not be canonical.


def reencode_ticket(data: bytes) -> bytes:
    try:
        ticket = decode_ticket(data.decode("latin-1"))
    except TicketError as error:
        raise InvalidData(str(error)) from error
    compact = "".join(data.decode("latin-1").split()).lower()  # Tickets ignore whitespace and case.
    return (
        data
        if encode_ticket(ticket.run_id, ticket.peers, ticket.buckets, ticket.invite, ticket.relays) == compact
        else b"another ticket"
    )


def reencode_tensor_file(data: bytes) -> bytes:
    write_tensors(view_weights(data), read_metadata(data))
    return data  # Files from other safetensors writers are accepted too.


def reencode_manifest(data: bytes) -> bytes:
    return manifests.sign(encode(decode_manifest(data, GENESIS, run_id=RUN_ID).body))


def reencode_page(data: bytes) -> bytes:
    return pack_records(decode_page(data, RUN_ID, MANIFEST.body.num_updates))


def reencode_decision(data: bytes) -> bytes:
    return decisions.sign(encode(decode_decision(data, GENESIS, run_id=RUN_ID).body))


def reencode_roster(data: bytes) -> bytes:
    for wire in split_roster(data):
        assert reencode_decision(wire) == wire
    return data  # Only each decision is hashed, so the list need not be canonical.


Reencoder = Callable[[bytes], bytes]

FORMATS: dict[str, tuple[Reencoder, bytes]] = {
    "delta": (reencode_delta, deltas.VALID),
    "update": (reencode_record, UPDATE.wire),
    "aggregate": (reencode_record, AGGREGATE.wire),
    "manifest": (reencode_manifest, MANIFEST.wire),
    "decision": (reencode_decision, DECISION.wire),
    "decision with a reset": (reencode_decision, RESET_DECISION.wire),
    "page": (reencode_page, PAGE),
    "genesis": (reencode_genesis, encode_genesis(GENESIS)),
    "hello": (reencode_message, encode_message(HELLO)),
    "sync": (reencode_message, encode_message(SYNC)),
    "ticket": (reencode_ticket, TICKET.encode()),
    "secret ticket": (reencode_ticket, SECRET_TICKET.encode()),
    "file": (
        reencode_tensor_file,
        write_tensors({"a": np.arange(3, dtype=np.float32), "b": np.array([True, False])}, {"c": "d"}),
    ),
}
FORMAT_NAMES = list(FORMATS)
SIGNERS = {reencode_record: records.sign, reencode_manifest: manifests.sign, reencode_decision: decisions.sign}


def is_accepted(reencode: Reencoder, data: bytes) -> bool:
    """Return whether `data` round-trips, or False on `InvalidData`. Any other error fails the test."""
    try:
        assert reencode(data) == data
    except InvalidData as error:
        assert 0 < len(str(error)) < 2000
        return False
    return True


ATTACKS = [
    pytest.param(reencode, data, id=f"{kind}: {name}")
    for kind, reencode, cases in (
        ("delta", reencode_delta, deltas.attacks()),
        ("large delta", reencode_large_delta, deltas.large_attacks()),
        ("record", reencode_record, records.attacks()),
        ("manifest", reencode_manifest, manifests.attacks()),
        ("decision", reencode_decision, decisions.attacks()),
        ("roster", reencode_roster, decisions.roster_attacks()),
        ("page", reencode_page, manifests.page_attacks()),
        ("genesis", reencode_genesis, genesis.attacks()),
        ("message", reencode_message, messages.attacks()),
    )
    for name, data in cases
]


@pytest.mark.parametrize(("reencode", "data"), ATTACKS)
def test_attack_is_rejected(reencode: Reencoder, data: bytes) -> None:
    assert not is_accepted(reencode, data)


def test_attacks_start_from_valid_values() -> None:
    """Otherwise an attack could be rejected for a reason other than its one change."""
    assert is_accepted(reencode_record, records.sign(encode([*records.VALID.values()])))
    assert is_accepted(reencode_manifest, manifests.sign(msgspec.msgpack.encode(manifests.VALID)))
    assert is_accepted(reencode_manifest, manifests.sign_with_curve(manifests.make_point(1), manifests.make_point(2)))
    assert is_accepted(reencode_decision, decisions.sign(msgspec.msgpack.encode(decisions.VALID)))
    assert is_accepted(reencode_roster, STORED_ROSTER)
    assert is_accepted(reencode_genesis, msgspec.msgpack.encode(genesis.VALID))
    assert is_accepted(reencode_message, encode({"type": "sync", **messages.SYNC}))
    assert is_accepted(reencode_message, encode({"type": "hello", "run_id": RUN_ID, "address": messages.PEER}))


def _decode_with_each_implementation(data: bytes, num_coordinates: int) -> set[str]:
    """Return the distinct results or error messages of all kernel implementations."""
    outcomes = set()
    for name in ALL:
        with using(name):
            try:
                outcomes.add(repr(encode_delta(decode_delta(data, num_coordinates=num_coordinates))))
            except InvalidData as error:
                outcomes.add(str(error))
    return outcomes


def test_implementations_reject_delta_with_same_message() -> None:
    for name, data in deltas.attacks():
        assert len(_decode_with_each_implementation(data, deltas.NUM_COORDINATES)) == 1, name
    for name, data in deltas.large_attacks():
        assert len(_decode_with_each_implementation(data, CHUNK)) == 1, name


@pytest.mark.parametrize("density", [0.0, 1 / 64, 0.25, 0.5, 1.0])
def test_implementations_agree_on_mutated_delta(density: float) -> None:
    rng = np.random.default_rng(9)
    num_coordinates = CHUNK + 3000
    valid = encode_delta(random_delta(rng, num_coordinates, density))
    for _ in range(20):
        data = bytearray(valid)
        for bit in rng.integers(8 * deltas.BODY_OFFSET, 8 * len(data), rng.integers(1, 3)).tolist():
            data[bit // 8] ^= 1 << bit % 8
        assert len(_decode_with_each_implementation(bytes(data), num_coordinates)) == 1


@pytest.mark.parametrize("name", FORMAT_NAMES)
def test_truncated_data_is_rejected(name: str) -> None:
    reencode, valid = FORMATS[name]
    assert is_accepted(reencode, valid)
    for length in range(len(valid)):
        assert not is_accepted(reencode, valid[:length])


@pytest.mark.long
@pytest.mark.parametrize("name", FORMAT_NAMES)
def test_flipped_bits(name: str) -> None:
    """Signatures and checksums detect every bit flip. Other formats may decode to a different value."""
    reencode, valid = FORMATS[name]
    decodes_to_other_value = False
    for position in range(8 * len(valid)):
        flipped = bytearray(valid)
        flipped[position // 8] ^= 1 << position % 8
        decodes_to_other_value |= is_accepted(reencode, bytes(flipped)) and bytes(flipped).lower() != valid.lower()
    assert decodes_to_other_value == (reencode not in (*SIGNERS, reencode_ticket))


@pytest.mark.long
@pytest.mark.parametrize("name", FORMAT_NAMES)
def test_mutations_raise_only_invalid_data(name: str) -> None:
    """A mutated body is signed again, so that it reaches the checks behind the signature."""
    reencode, valid = FORMATS[name]
    rng = random.Random(name)
    sign = SIGNERS.get(reencode)
    for _ in range(1000):
        data = bytearray(valid[64:] if sign else valid)
        for _ in range(rng.randint(1, 4)):
            start = rng.randrange(len(data) + 1)
            data[start : start + rng.choice((0, 0, 1, 4))] = rng.randbytes(rng.choice((0, 1, 1, 4)))
        is_accepted(reencode, (sign or bytes)(bytes(data)))


@pytest.mark.long
@settings(max_examples=300, derandomize=True, deadline=None)
@given(st.binary(max_size=300))
def test_random_bytes_raise_only_invalid_data(data: bytes) -> None:
    for reencode in (
        reencode_delta,
        reencode_record,
        reencode_genesis,
        reencode_message,
        reencode_tensor_file,
        reencode_manifest,
        reencode_decision,
        reencode_roster,
        reencode_page,
    ):
        is_accepted(reencode, data)
    if len(data) >= 8:
        is_accepted(reencode_delta, deltas.VALID[: deltas.BODY_OFFSET] + data)
        for reencode, sign in SIGNERS.items():
            is_accepted(reencode, sign(data))


@pytest.mark.long
@settings(max_examples=300, derandomize=True, deadline=None)
@given(st.text(max_size=100))
def test_random_text_is_not_a_ticket(text: str) -> None:
    for ticket in (text, "spikemesh3" + text):
        with pytest.raises(TicketError):
            decode_ticket(ticket)


@pytest.mark.long
def test_memory_is_linear_in_input_size() -> None:
    def measure_peak(reencode: Callable[[bytes], bytes], data: bytes) -> int:
        tracemalloc.start()
        is_accepted(reencode, data)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return peak

    for param in ATTACKS:
        reencode, data = param.values
        # tracemalloc sees the whole process, so an allocation that does not recur is not the decoder's.
        assert any(measure_peak(reencode, data) < 3_000_000 + 30 * len(data) for _ in range(2)), param.id


def test_decoding_a_large_delta_takes_little_memory() -> None:
    num_coordinates = 16 * CHUNK
    data = encode_delta(random_delta(np.random.default_rng(0), num_coordinates, 0.25))
    tracemalloc.start()
    decode_delta(data, num_coordinates=num_coordinates)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 8 * num_coordinates


def test_sizes_are_checked_before_contents() -> None:
    attacks = {**dict(deltas.attacks()), **dict(deltas.large_attacks())}
    for name, reencode, reason in (
        ("trailing megabyte", reencode_delta, "has at most"),
        ("65536 sent, with their codes", reencode_delta, "has at most"),
        ("41 sent, with their codes", reencode_delta, "more sent values than it has coordinates"),
        ("16777215 sent", reencode_delta, "more sent values than it has coordinates"),
        ("header of 4294967296 bytes", reencode_delta, "are allowed"),
        ("low parts longer than the bytes", reencode_large_delta, "Golomb-Rice gaps"),
    ):
        with pytest.raises(InvalidData, match=reason):
            reencode(attacks[name])


def test_small_delta_in_large_run_is_rejected_before_allocating() -> None:
    tracemalloc.start()
    with pytest.raises(InvalidData, match="chunks"):
        decode_delta(deltas.VALID, num_coordinates=1 << 32)
    assert tracemalloc.get_traced_memory()[1] < 100_000
    tracemalloc.stop()
