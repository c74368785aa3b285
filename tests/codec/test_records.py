"""Tests for encoding, signing and validating records and the genesis."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from blake3 import blake3
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.codec import (
    MAX_RECORD_BYTES,
    compute_run_id,
    decode_genesis,
    decode_record,
    encode_genesis,
    sign_record,
    truncate_context,
)
from spikemesh.codec.records import MAX_EXTRAS, MAX_PAST_AUTHORS, pack_records, unpack_records
from spikemesh.coordinates import TensorSpec
from spikemesh.crdt import WEIGHT_ONE, CausalContext, ContextEntry, Genesis, Record
from spikemesh.crdt.records import FORMAT, MAX_SEQ
from spikemesh.errors import InvalidData, UnsupportedFormat
from tests.codec.examples import (
    AUTHOR,
    CONTRIBUTION,
    GENESIS,
    KEY,
    RETRACTION,
    RUN_ID,
    make_contribution,
    make_retraction,
)

GOLDEN = Path(__file__).parent / "golden"

ids = st.binary(min_size=32, max_size=32)
texts = st.text(st.characters(codec="utf-8"), min_size=1, max_size=20)


@st.composite
def contexts(draw: st.DrawFn, max_authors: int = 100) -> CausalContext:
    seqs = st.frozensets(st.integers(1, 40) | st.integers(1, MAX_SEQ - 1), min_size=1, max_size=8)
    seqs_by_author = draw(st.dictionaries(st.binary(min_size=1, max_size=1), seqs, max_size=max_authors))
    entries = [ContextEntry(name * 32, 0, tuple(sorted(numbers))) for name, numbers in seqs_by_author.items()]
    return CausalContext.from_entries(entries)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(
    contexts(),
    st.integers(1, WEIGHT_ONE),
    ids,
    st.integers(1, 1 << 30),
    st.integers(0, 1 << 48),
)
def test_contribution_round_trip(
    context: CausalContext, weight: int, delta_hash: bytes, delta_bytes: int, num_tokens: int
) -> None:
    body = make_contribution(
        seq=context.last_seq(AUTHOR) + 1,
        past=truncate_context(context, AUTHOR),
        weight=weight,
        delta_hash=delta_hash,
        delta_bytes=delta_bytes,
        num_tokens=num_tokens,
    )
    record = sign_record(body, KEY)
    assert len(record.wire) <= MAX_RECORD_BYTES
    assert decode_record(record.wire, run_id=RUN_ID) == record
    assert record.body == body and record.id == blake3(record.wire).digest()


@settings(max_examples=50, derandomize=True, deadline=None)
@given(st.sets(ids, min_size=1, max_size=20))
def test_retraction_round_trip(targets: set[bytes]) -> None:
    record = sign_record(make_retraction(targets=tuple(sorted(targets))), KEY)
    assert decode_record(record.wire, run_id=RUN_ID) == record


@pytest.mark.parametrize(
    ("name", "record"), [("contribution", CONTRIBUTION), ("retraction", RETRACTION)], ids=["contribution", "retraction"]
)
def test_golden_records(name: str, record: Record) -> None:
    golden = bytes.fromhex((GOLDEN / f"{name}.hex").read_text())
    assert record.wire == golden
    assert decode_record(golden, run_id=RUN_ID) == record


def test_golden_genesis() -> None:
    golden = bytes.fromhex((GOLDEN / "genesis.hex").read_text())
    assert encode_genesis(GENESIS) == golden
    assert decode_genesis(golden) == GENESIS
    assert compute_run_id(GENESIS) == blake3(golden).digest() == RUN_ID


def test_signing_twice_gives_the_same_record() -> None:
    assert sign_record(make_contribution(), KEY) == CONTRIBUTION


def test_record_of_another_run_is_rejected() -> None:
    with pytest.raises(InvalidData, match="another run"):
        decode_record(CONTRIBUTION.wire, run_id=bytes(32))


def test_signature_without_domain_is_rejected() -> None:
    body = CONTRIBUTION.wire[64:]
    with pytest.raises(InvalidData, match="signature"):
        decode_record(KEY.sign(body) + body, run_id=RUN_ID)


def test_signature_by_another_key_is_rejected() -> None:
    other = Ed25519PrivateKey.from_private_bytes(b"o" * 32)
    with pytest.raises(ValueError, match="does not match the signing key"):
        sign_record(make_contribution(), other)
    body = CONTRIBUTION.wire[64:]
    with pytest.raises(InvalidData, match="signature"):
        decode_record(other.sign(b"spikemesh/3 record\0" + body) + body, run_id=RUN_ID)


@pytest.mark.parametrize(
    "changes",
    [
        {"seq": 0},
        {"seq": MAX_SEQ + 1},
        {"weight": 0},
        {"weight": WEIGHT_ONE + 1},
        {"delta_bytes": 0},
        {"num_tokens": -1},
        {"delta_hash": b""},
        {"run_id": b""},
        {"past": (ContextEntry(AUTHOR, 3),)},
        {"past": (ContextEntry(b"\x01" * 32, 0),)},
    ],
)
def test_sign_rejects_invalid_body(changes: dict[str, object]) -> None:
    with pytest.raises(ValueError):
        sign_record(make_contribution(**changes), KEY)


def test_sign_rejects_oversized_record() -> None:
    targets = tuple(n.to_bytes(32, "big") for n in range(200))
    with pytest.raises(ValueError, match="fewer targets"):
        sign_record(make_retraction(targets=targets), KEY)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(contexts(), st.integers(1, MAX_PAST_AUTHORS))
def test_truncate_context(context: CausalContext, limit: int) -> None:
    """The result is a subset of the context that keeps the authors with the highest sequence numbers."""
    past = truncate_context(context, AUTHOR, limit)
    # An author without a prefix has nothing left to list once the budget for extras is used up.
    is_full = sum(len(entry.extras) for entry in past) == MAX_EXTRAS
    listable = {entry.author for entry in context.entries() if entry.prefix or not is_full}
    assert len(past) <= limit and (is_full or len(past) == min(limit, len(listable)))
    assert [entry.author for entry in past] == sorted(entry.author for entry in past)
    assert sum(len(entry.extras) for entry in past) <= MAX_EXTRAS
    assert CausalContext.from_entries(past) <= context
    included_authors = {entry.author for entry in past}
    omitted_authors = listable - included_authors
    if omitted_authors and included_authors - {AUTHOR}:
        assert min(map(context.last_seq, included_authors - {AUTHOR})) >= max(map(context.last_seq, omitted_authors))


def test_largest_context_fits_in_a_record() -> None:
    every_second = tuple(range(MAX_SEQ - 9, MAX_SEQ, 2))
    others = [ContextEntry(bytes([n]) * 32, MAX_SEQ // 2, every_second) for n in range(200)]
    context = CausalContext.from_entries([*others, ContextEntry(AUTHOR, MAX_SEQ // 2, every_second)])
    past = truncate_context(context, AUTHOR)
    assert len(past) == MAX_PAST_AUTHORS and AUTHOR in {entry.author for entry in past}
    assert sum(len(entry.extras) for entry in past) == MAX_EXTRAS
    largest = sign_record(
        make_contribution(seq=MAX_SEQ, past=past, weight=WEIGHT_ONE, delta_bytes=1 << 31, num_tokens=1 << 48), KEY
    )
    assert len(largest.wire) <= MAX_RECORD_BYTES
    with_targets = sign_record(
        make_retraction(seq=MAX_SEQ, past=past, targets=tuple(bytes([n]) * 32 for n in range(15))), KEY
    )
    assert len(with_targets.wire) <= MAX_RECORD_BYTES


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
        rows, columns = data.draw(st.integers(1, 500)), data.draw(st.integers(1, 500))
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
        founder=AUTHOR,
        family="classic",
        model=data.draw(configs),
        train=data.draw(configs),
        outer=data.draw(configs),
        tensors=tuple(tensors),
        init_hash=data.draw(ids),
        init_bytes=data.draw(st.integers(1, 1 << 40)),
        fixed_point_exponent=data.draw(st.integers(-64, 0)),
    )
    assert decode_genesis(encode_genesis(genesis)) == genesis
    shuffled = msgspec.structs.replace(genesis, model=dict(reversed(genesis.model.items())))
    assert encode_genesis(shuffled) == encode_genesis(genesis) and compute_run_id(shuffled) == compute_run_id(genesis)


def test_encode_rejects_invalid_genesis() -> None:
    for change in ({"name": ""}, {"tensors": ()}, {"fixed_point_exponent": 5}, {"model": {"a": float("nan")}}):
        with pytest.raises(ValueError):
            encode_genesis(msgspec.structs.replace(GENESIS, **change))


@pytest.mark.parametrize("version", [FORMAT - 1, FORMAT + 1])
def test_decode_rejects_genesis_of_unknown_format(version: int) -> None:
    with pytest.raises(UnsupportedFormat, match=f"uses format {version}"):
        decode_genesis(msgspec.msgpack.encode({"format": version}))


def test_encode_rejects_oversized_genesis() -> None:
    tensors = tuple(TensorSpec(f"{n:064}", (1,), 1, False) for n in range(20_000))
    with pytest.raises(ValueError, match="bytes"):
        encode_genesis(msgspec.structs.replace(GENESIS, tensors=tensors))


def test_pack_and_unpack_records() -> None:
    wires = [CONTRIBUTION.wire, RETRACTION.wire, b"x" * MAX_RECORD_BYTES, b"y"]
    packed = pack_records(wires)
    assert list(unpack_records(packed)) == wires
    assert list(unpack_records(b"")) == []
    for bad in (packed + b"\0", packed + b"\0\0", packed + b"\x01\0", packed[:-1], pack_records([b"x" * 4097])):
        with pytest.raises(InvalidData):
            list(unpack_records(bad))
