"""Encode, sign and validate records and the genesis (a run's immutable description).

A *record* has a body and a signature. The body is a contribution, which publishes a weight update, or a retraction,
which removes earlier contributions, called its *targets*. The *author* is the key that signed the record. Each author
gives its records the sequence numbers 1, 2, 3 and so on. The body's `past` field is a *causal context*: it lists the
records that the author had seen, by their authors and sequence numbers.

The encoding is canonical MessagePack, in which each value has exactly one encoding:

    encoded record = 64-byte Ed25519 signature of (DOMAIN + encoded body), followed by the encoded body
    record id      = BLAKE3(encoded record)
    run id         = BLAKE3(encoded genesis)

Encoding and decoding share their checks. The `_find_*_problems` and `_check_*` generators yield one message per
violation. Encoders raise the first message as a `ValueError`, and decoders raise it as `InvalidData`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from spikemesh.codec.canonical import HASH_BYTES, ID_BYTES, encode, is_strictly_ascending, parse, parse_canonical
from spikemesh.codec.delta import MAX_COORDINATES, max_delta_bytes
from spikemesh.codec.signatures import SIGNATURE_BYTES, is_valid_signature
from spikemesh.crdt import WEIGHT_ONE, CausalContext, ContextEntry, Contribution, Genesis, Record
from spikemesh.crdt.records import FORMAT, MAX_SEQ, Body, Scalar
from spikemesh.errors import InvalidData, UnsupportedFormat

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/3 record\0"
"""Prepended to the signed data, so that a signature made for another purpose is never valid for a record."""

MAX_RECORD_BYTES = 4096
"""Maximum size of an encoded record, including its signature."""

MAX_PAST_AUTHORS = 64
"""Maximum number of authors in a record's causal context."""

MAX_EXTRAS = 128
"""Maximum total number of *extras* in a record's causal context.

A context writes an author's sequence numbers {1, 2, 3, 7, 9} as "1 to 3" plus the extras 7 and 9.
"""

MAX_ROUNDS = 1 << 20
MAX_TOKENS = 1 << 48
MAX_BLOB_BYTES = 1 << 40

MAX_GENESIS_BYTES = 1 << 20
MAX_TENSORS = 65_536
MAX_ELEMENTS = 1 << 48
"""Maximum number of elements in a tensor, enough for a matrix between two layers of 2**24 neurons."""
MAX_DIMENSIONS = 8
MAX_NAME_CHARS = 256
MAX_CONFIG_KEYS = 256
MAX_CONFIG_VALUE_CHARS = 1024
MIN_FIXED_POINT_EXPONENT = -64

SUPPORTED_RULES: frozenset[str] = frozenset()
"""The names of the optional validation rules that this version can enforce.

A node refuses to join a run whose genesis lists any other rule in `Genesis.rules`.
"""

_BODY_DECODER: msgspec.msgpack.Decoder[Body] = msgspec.msgpack.Decoder(Body)
_GENESIS_DECODER = msgspec.msgpack.Decoder(Genesis)


class _GenesisHeader(msgspec.Struct):
    """The genesis fields that determine whether this version of spikemesh can read the rest of the genesis."""

    format: int
    rules: dict[str, msgspec.Raw] = {}


_HEADER_DECODER = msgspec.msgpack.Decoder(_GenesisHeader)


def sign_record(body: Body, private_key: Ed25519PrivateKey) -> Record:
    """Sign a contribution or retraction.

    Raises:
        ValueError: If `private_key` is not the key of `body.author`, or peers would reject the record.
    """
    data = encode(body)
    public_key = private_key.public_key().public_bytes_raw()
    if body.author != public_key:
        raise ValueError(f"the author {body.author.hex()[:8]} does not match the signing key {public_key.hex()[:8]}")
    for problem in _find_body_problems(body):
        raise ValueError(problem)
    wire = private_key.sign(DOMAIN + data) + data
    if len(wire) > MAX_RECORD_BYTES:
        raise ValueError(
            f"the record has {len(wire)} bytes, but the limit is {MAX_RECORD_BYTES}. List fewer targets, and shorten "
            "the record's causal context with `truncate_context`."
        )
    return Record(blake3(wire).digest(), body, wire)


def decode_record(wire: bytes, *, run_id: bytes) -> Record:
    """Decode an untrusted record and verify its signature.

    Raises:
        InvalidData: If the record is malformed, not canonical, out of range, from another run, or not signed by its
            author.
    """
    record = decode_stored_record(wire, run_id=run_id)
    author = record.body.author
    if not is_valid_signature(wire[:SIGNATURE_BYTES], DOMAIN + wire[SIGNATURE_BYTES:], author=author):
        raise InvalidData(f"the record has no valid signature from its author {author.hex()[:8]}")
    return record


def decode_stored_record(wire: bytes, *, run_id: bytes) -> Record:
    """Decode a record without verifying its signature. Use it only for records that a local node has admitted."""
    if not SIGNATURE_BYTES < len(wire) <= MAX_RECORD_BYTES:
        raise InvalidData(f"a record must have {SIGNATURE_BYTES + 1}..{MAX_RECORD_BYTES} bytes, got {len(wire)}")
    body = parse_canonical(_BODY_DECODER, wire[SIGNATURE_BYTES:], "record")
    if body.run_id != run_id:
        raise InvalidData(f"the record belongs to another run: {body.run_id[:4].hex()} instead of {run_id[:4].hex()}")
    for problem in _find_body_problems(body):
        raise InvalidData(problem)
    return Record(blake3(wire).digest(), body, wire)


def truncate_context(context: CausalContext, author: bytes, limit: int = MAX_PAST_AUTHORS) -> tuple[ContextEntry, ...]:
    """Shorten a causal context so that it fits in the `past` field of a record.

    Omitting entries is safe, because `past` is not required to list every record that the author has seen.

    Args:
        context: The full causal context.
        author: The record's author, whose own entry is always kept.
        limit: Maximum number of authors to list. Authors with higher sequence numbers are preferred.
    """
    entries = sorted(context.entries(), key=lambda e: (e.author != author, -context.last_seq(e.author), e.author))
    past, extras_left = [], MAX_EXTRAS
    for entry in entries[:limit]:
        truncated_entry = ContextEntry(entry.author, entry.prefix, entry.extras[:extras_left])
        extras_left -= len(truncated_entry.extras)
        if truncated_entry.prefix or truncated_entry.extras:
            past.append(truncated_entry)
    return tuple(sorted(past, key=lambda e: e.author))


def encode_genesis(genesis: Genesis) -> bytes:
    """Return the canonical encoding of a genesis.

    Raises:
        ValueError: If peers would reject the genesis.
    """
    for problem in _find_genesis_problems(genesis):
        raise ValueError(problem)
    data = encode(genesis)
    if len(data) > MAX_GENESIS_BYTES:
        raise ValueError(f"a genesis may have at most {MAX_GENESIS_BYTES} bytes, got {len(data)}")
    return data


def decode_genesis(data: bytes) -> Genesis:
    """Decode and validate an untrusted genesis.

    Raises:
        UnsupportedFormat: If the run has a different format version or unknown rules.
        InvalidData: If the genesis is malformed, not canonical or out of range.
    """
    if len(data) > MAX_GENESIS_BYTES:
        raise InvalidData(f"a genesis may have at most {MAX_GENESIS_BYTES} bytes, got {len(data)}")
    header = parse(_HEADER_DECODER, data, "genesis")
    for problem in _find_compatibility_problems(header.format, header.rules):
        raise UnsupportedFormat(problem)
    genesis = parse_canonical(_GENESIS_DECODER, data, "genesis")
    for problem in _find_genesis_problems(genesis):
        raise InvalidData(problem)
    return genesis


def _find_compatibility_problems(format_version: int, rules: Iterable[str]) -> Iterator[str]:
    """Check the format version and rules. This runs first, so that a newer genesis is not reported as corrupt."""
    if format_version != FORMAT:
        yield (
            f"this run uses format {format_version}, but this version of spikemesh supports only format {FORMAT}. "
            "Install the version that created the run."
        )
    elif unknown := sorted(set(rules) - SUPPORTED_RULES):
        yield (
            f"this run has rules that this version of spikemesh cannot enforce ({', '.join(unknown):.200}). "
            "Install a newer version to join the run."
        )


def compute_run_id(genesis: Genesis) -> bytes:
    """Return the run id, which is the BLAKE3 hash of the encoded genesis."""
    return blake3(encode_genesis(genesis)).digest()


def find_context_problems(entries: tuple[ContextEntry, ...], max_entries: int, max_extras: int) -> Iterator[str]:
    """Yield a message for each way in which a causal context is too large, out of range or not canonical."""
    if len(entries) > max_entries or sum(len(entry.extras) for entry in entries) > max_extras:
        yield f"a causal context may have at most {max_entries} authors and {max_extras} extra sequence numbers"
    if not is_strictly_ascending([entry.author for entry in entries]):
        yield "the authors of a causal context must be strictly ascending"
    for entry in entries:
        lowest, extras = entry.prefix + 2, entry.extras
        if len(entry.author) != ID_BYTES or not 0 <= entry.prefix <= MAX_SEQ or not (entry.prefix or extras):
            yield f"a causal context entry needs a {ID_BYTES}-byte author and sequence numbers in 1..{MAX_SEQ}"
        elif entry.extras and not (
            lowest <= entry.extras[0] and entry.extras[-1] <= MAX_SEQ and is_strictly_ascending(entry.extras)
        ):
            yield f"the extras after prefix {entry.prefix} must be strictly ascending and in {lowest}..{MAX_SEQ}"


def _find_body_problems(body: Body) -> Iterator[str]:
    yield from _check_lengths({"run_id": (body.run_id, HASH_BYTES), "author": (body.author, ID_BYTES)})
    yield from _check_range("seq", body.seq, 1, MAX_SEQ)
    yield from find_context_problems(body.past, MAX_PAST_AUTHORS, MAX_EXTRAS)
    for entry in body.past:
        if entry.author == body.author and max(entry.extras, default=entry.prefix) >= body.seq:
            yield f"record {body.seq} of {body.author.hex()[:8]} lists itself or a later record in its causal context"
    if isinstance(body, Contribution):
        yield from _check_range("round", body.round, 1, MAX_ROUNDS)
        yield from _check_range("weight", body.weight, 1, WEIGHT_ONE)
        yield from _check_lengths({"delta_hash": (body.delta_hash, HASH_BYTES)})
        yield from _check_range("delta_bytes", body.delta_bytes, 1, max_delta_bytes(MAX_COORDINATES))
        yield from _check_range("num_tokens", body.num_tokens, 0, MAX_TOKENS)
    else:
        if not body.targets or not is_strictly_ascending(body.targets):
            yield "a retraction needs at least one target, and its targets must be strictly ascending"
        yield from _check_lengths({f"target {n}": (target, HASH_BYTES) for n, target in enumerate(body.targets)})


def _find_genesis_problems(genesis: Genesis) -> Iterator[str]:
    yield from _find_compatibility_problems(genesis.format, genesis.rules)
    yield from _check_range("length of the run's name", len(genesis.name), 1, MAX_NAME_CHARS)
    yield from _check_range("length of the family's name", len(genesis.family), 1, MAX_NAME_CHARS)
    yield from _check_lengths({"founder": (genesis.founder, ID_BYTES), "init_hash": (genesis.init_hash, HASH_BYTES)})
    yield from _check_range("init_bytes", genesis.init_bytes, 1, MAX_BLOB_BYTES)
    yield from _check_range("fixed_point_exponent", genesis.fixed_point_exponent, MIN_FIXED_POINT_EXPONENT, 0)
    yield from _find_config_problems("model", genesis.model)
    yield from _find_config_problems("train", genesis.train)
    yield from _find_config_problems("outer", genesis.outer)
    yield from _check_range("number of tensors", len(genesis.tensors), 1, MAX_TENSORS)
    if not is_strictly_ascending([spec.name for spec in genesis.tensors]):
        yield "tensor names must be strictly ascending"
    for spec in genesis.tensors:
        yield from _check_range("length of a tensor's name", len(spec.name), 1, MAX_NAME_CHARS)
        yield from _check_range("number of a tensor's dimensions", len(spec.shape), 0, MAX_DIMENSIONS)
        if not all(1 <= size <= MAX_ELEMENTS for size in spec.shape) or math.prod(spec.shape) > MAX_ELEMENTS:
            yield f"tensor {spec.name:.64} must have 1..{MAX_ELEMENTS} elements"
        elif spec.num_coordinates != math.prod(spec.shape) and not spec.masked:
            yield f"tensor {spec.name:.64} has no mask, so its num_coordinates must equal its number of elements"
        else:
            yield from _check_range("number of coordinates in a tensor", spec.num_coordinates, 0, math.prod(spec.shape))
    yield from _check_range("number of coordinates", genesis.num_coordinates, 1, MAX_COORDINATES)


def _find_config_problems(section: str, config: dict[str, Scalar]) -> Iterator[str]:
    yield from _check_range(f"number of keys in the {section} config", len(config), 0, MAX_CONFIG_KEYS)
    for key, value in config.items():
        yield from _check_range(f"length of a key in the {section} config", len(key), 1, MAX_NAME_CHARS)
        if isinstance(value, str):
            yield from _check_range(f"length of {section}.{key:.64}", len(value), 0, MAX_CONFIG_VALUE_CHARS)
        elif not math.isfinite(value) or (abs(value) >= 1 << 63 and isinstance(value, int)):
            yield f"{section}.{key:.64} must be a finite 64-bit number"


def _check_range(name: str, value: int, lowest: int, highest: int) -> Iterator[str]:
    if not lowest <= value <= highest:
        yield f"{name} must lie in {lowest}..{highest}, got {value}"


def _check_lengths(fields: dict[str, tuple[bytes, int]]) -> Iterator[str]:
    for name, (value, num_bytes) in fields.items():
        if len(value) != num_bytes:
            yield f"{name} must have {num_bytes} bytes, got {len(value)}"


def pack_records(wires: Iterable[bytes]) -> bytes:
    """Concatenate encoded records, prefixing each with its length as a little-endian uint16."""
    return b"".join(len(wire).to_bytes(2, "little") + wire for wire in wires)


def unpack_records(data: bytes) -> Iterator[bytes]:
    """Split the output of `pack_records` into encoded records, which the caller must pass to `decode_record`.

    Raises:
        InvalidData: If a record is empty, truncated or too long.
    """
    start = 0
    while start < len(data):
        end = start + 2 + int.from_bytes(data[start : start + 2], "little")
        if not start + 2 < end <= len(data) or end - start - 2 > MAX_RECORD_BYTES:
            raise InvalidData(f"the packed record at byte {start} is empty, truncated or over {MAX_RECORD_BYTES} bytes")
        yield data[start + 2 : end]
        start = end
