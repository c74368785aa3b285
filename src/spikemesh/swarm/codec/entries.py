"""Encode the entries in which an aggregate lists its guests.

Entries make up most of a public run's history, so they have a format of their own, in which one takes about 56 bytes
and its name:

    entry = key, reputation and size (float16), weight (1 byte), varints, name
    varints = seq, round, num_tokens, proven_tokens, speed, step,
              (256 * has_excess + 2 * num_updates + is_established) * 33 + the size of the name,
              and num_excess_tokens unless it is 0

The three floats are rounded. They only inform other aggregators and users, and never affect the model. Each list that
decodes has exactly one encoding. See docs/design/wire-format.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from spikemesh.errors import InvalidData
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES, AggregateEntry

NUM_NAME_SIZES = 33
"""A name has from 0 to 32 bytes."""

HAS_EXCESS = 256

FIXED_FIELDS = struct.Struct("<32seeB")
MAX_FLOAT16 = 65_504.0
WEIGHT_STEPS = 128
MAX_VARINT_BITS = 49


def encode_entries(entries: Iterable[AggregateEntry]) -> bytes:
    """Encode entries whose fields are in range."""
    data = bytearray()
    for entry in entries:
        reputation = max(-MAX_FLOAT16, min(entry.reputation, MAX_FLOAT16))
        size = min(entry.size, MAX_FLOAT16)
        data += FIXED_FIELDS.pack(entry.key, reputation, size, round(entry.weight * WEIGHT_STEPS))

        name = entry.name.encode()
        state = HAS_EXCESS * bool(entry.num_excess_tokens) + 2 * entry.num_updates + entry.is_established
        state_and_name_bytes = state * NUM_NAME_SIZES + len(name)
        unused = (entry.proven_tokens, entry.speed, entry.step)
        for number in (entry.seq, entry.round, entry.num_tokens, *unused, state_and_name_bytes):
            data += _encode_varint(number)
        if entry.num_excess_tokens:
            data += _encode_varint(entry.num_excess_tokens)
        data += name
    return bytes(data)


def decode_entries(data: bytes) -> tuple[AggregateEntry, ...]:
    """Decode untrusted entries. The caller checks the ranges of their fields.

    Raises:
        InvalidData: If `data` is malformed or not canonical, or has too many entries.
    """
    entries = list[AggregateEntry]()
    offset = 0
    while offset < len(data):
        if len(entries) == MAX_AGGREGATE_ENTRIES:
            raise InvalidData(f"an aggregate may have at most {MAX_AGGREGATE_ENTRIES} entries")
        try:
            entry, offset = _decode_entry(data, offset)
        except (struct.error, IndexError, UnicodeDecodeError) as error:
            raise InvalidData(f"entry {len(entries)} of an aggregate is malformed: {error}") from error
        entries.append(entry)
    if offset > len(data):
        raise InvalidData("the name in the last entry of an aggregate is truncated")
    return tuple(entries)


def _decode_entry(data: bytes, offset: int) -> tuple[AggregateEntry, int]:
    """Return the entry at `offset`, and where it ends."""
    key, reputation, size, num_weight_steps = FIXED_FIELDS.unpack_from(data, offset)
    offset += FIXED_FIELDS.size
    seq, offset = _decode_varint(data, offset)
    round_number, offset = _decode_varint(data, offset)
    num_tokens, offset = _decode_varint(data, offset)
    proven_tokens, offset = _decode_varint(data, offset)
    speed, offset = _decode_varint(data, offset)
    step, offset = _decode_varint(data, offset)
    state_and_name_bytes, offset = _decode_varint(data, offset)
    state, name_bytes = divmod(state_and_name_bytes, NUM_NAME_SIZES)
    num_excess_tokens = 0
    if state >= HAS_EXCESS:
        state -= HAS_EXCESS
        num_excess_tokens, offset = _decode_varint(data, offset)
        if not num_excess_tokens:
            raise InvalidData("an aggregate's entry must leave out an excess of 0 tokens")
    num_updates, is_established = divmod(state, 2)
    end = offset + name_bytes
    entry = AggregateEntry(
        key=key,
        seq=seq,
        round=round_number,
        num_updates=num_updates,
        num_tokens=num_tokens,
        num_excess_tokens=num_excess_tokens,
        name=data[offset:end].decode(),
        reputation=reputation,
        is_established=bool(is_established),
        size=size,
        weight=num_weight_steps / WEIGHT_STEPS,
        proven_tokens=proven_tokens,
        speed=speed,
        step=step,
    )
    return entry, end


def _encode_varint(number: int) -> bytes:
    """Encode a number as unsigned LEB128: seven bits per byte, lowest first, with the top bit set if more follow."""
    data = bytearray()
    while number >= 0x80:
        data.append(0x80 | (number & 0x7F))
        number >>= 7
    data.append(number)
    return bytes(data)


def _decode_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the number at `offset`, and where it ends."""
    number = 0
    for shift in range(0, MAX_VARINT_BITS, 7):
        byte = data[offset]
        offset += 1
        if byte == 0 and shift > 0:
            raise InvalidData("a number in an aggregate's entry is not in its shortest form")
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset
    raise InvalidData(f"a number in an aggregate's entry has more than {MAX_VARINT_BITS} bits")
