"""Invalid records that `decode_record` must reject. Most are correctly signed, to exercise the other checks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from spikemesh.codec.records import DOMAIN
from spikemesh.crdt.records import MAX_SEQ
from tests.codec.examples import AUTHOR, CONTRIBUTION, KEY, RETRACTION

ID_B, ID_C = b"\xb1" * 32, b"\xc1" * 32

GROUP_ORDER = 2**252 + 27742317777372353535851937790883648493
"""The Ed25519 group order. Adding it to `s` gives a non-canonical signature (RFC 8032, section 8.4)."""

VALID: dict[str, dict[str, Any]] = {
    "contribution": msgspec.msgpack.decode(CONTRIBUTION.wire[64:]),
    "retraction": msgspec.msgpack.decode(RETRACTION.wire[64:]),
}


def sign(body: bytes) -> bytes:
    return KEY.sign(DOMAIN + body) + body


def attacks() -> Iterator[tuple[str, bytes]]:
    for kind, field, value in _invalid_fields():
        yield f"{kind}: {field} = {value!r:.60}", sign(msgspec.msgpack.encode({**VALID[kind], field: value}))
    for kind, body in VALID.items():
        yield f"{kind}: unknown field", sign(msgspec.msgpack.encode({**body, "more": 1}))
        yield f"{kind}: other order", sign(msgspec.msgpack.encode(dict(reversed(body.items()))))
        yield f"{kind}: as an array", sign(msgspec.msgpack.encode(list(body.values())))
        for field in body:
            without = {name: value for name, value in body.items() if name != field}
            yield f"{kind}: without {field}", sign(msgspec.msgpack.encode(without))
    yield from _encoding_attacks()


def _invalid_fields() -> Iterator[tuple[str, str, Any]]:
    for kind in VALID:
        for field in ("run_id", "author"):
            for value in (b"", VALID[kind][field][:31], VALID[kind][field] + b"\0", ID_B, None, "x" * 32, 5):
                yield kind, field, value
        for seq in (0, -1, MAX_SEQ + 1, 1 << 63, 1.0, 3.5, True, None, "3"):
            yield kind, "seq", seq
        yield kind, "type", "genesis"
        for past in _invalid_contexts():
            yield kind, "past", past
    for field, bad in (
        ("weight", (0, -1, 4097, 1 << 64, 1 << 63, 1.0)),
        ("delta_bytes", (0, -1, 1 << 40, 1 << 63)),
        ("num_tokens", (-1, 1 << 49, None)),
        ("delta_hash", (b"", bytes(31), bytes(33))),
    ):
        for value in bad:
            if not (isinstance(value, int) and value >= 1 << 64):
                yield "contribution", field, value
    for targets in (
        [],
        [ID_B, ID_B],
        [ID_C, ID_B],
        [b""],
        [bytes(31)],
        [bytes(33)],
        [b"%32d" % n for n in range(200)],
        None,
        [1],
        ID_B,
    ):
        yield "retraction", "targets", targets


def _invalid_contexts() -> Iterator[Any]:
    yield from (
        None,
        {},
        1,
        [[ID_B]],
        [[ID_B, 1, [], 0]],
        [[ID_B, 1]],
        [[ID_B, "1", []]],
        [ID_B],
        [[b"", 1, []]],
        [[ID_B[:31], 1, []]],
    )
    yield [[ID_B, 0, []]]
    yield [[ID_B, -1, []]]
    yield [[ID_B, MAX_SEQ + 1, []]]
    yield [[ID_B, 1, [2]]]  # continues the prefix
    yield [[ID_B, 2, [1]]]
    yield [[ID_B, 0, [1]]]
    yield [[ID_B, 1, [4, 3]]]
    yield [[ID_B, 1, [3, 3]]]
    yield [[ID_B, 1, [MAX_SEQ + 1]]]
    yield [[ID_B, 1, [-5]]]
    yield [[ID_C, 1, []], [ID_B, 1, []]]
    yield [[ID_B, 1, []], [ID_B, 2, []]]
    yield [[AUTHOR, 4, []]]  # The retraction has seq 4 and the contribution has seq 3.
    yield [[AUTHOR, 0, [4]]]
    yield [[AUTHOR, 1, [3, 4]]]
    yield [[bytes([n]) * 32, 1, []] for n in range(65)]
    yield [[ID_B, 1, list(range(3, 132))]]


def _encoding_attacks() -> Iterator[tuple[str, bytes]]:
    valid, body = CONTRIBUTION.wire, CONTRIBUTION.wire[64:]
    yield "nothing", b""
    yield "only a signature", valid[:64]
    yield "signature of another message", KEY.sign(body) + body
    yield "no signature", bytes(64) + body
    yield "signature of another record", RETRACTION.wire[:64] + body
    s = int.from_bytes(valid[32:64], "little") + GROUP_ORDER
    yield "the same signature, unreduced", valid[:32] + s.to_bytes(32, "little") + body
    yield "trailing byte, signed", sign(body + b"\0")
    yield "trailing byte, unsigned", valid + b"\0"
    yield "number in more bytes", sign(body.replace(b"\xa3seq\x03", b"\xa3seq\xcc\x03"))
    yield "string in more bytes", sign(body.replace(b"\xa3seq", b"\xd9\x03seq"))
    yield "bytes in more bytes", sign(body.replace(b"\xc4\x20", b"\xc5\x00\x20", 1))
    yield "map in more bytes", sign(b"\xde\x00\x09" + body[1:])
    yield "duplicate key", sign(bytes([body[0] + 1]) + body[1:] + b"\xa3seq\x03")
    yield "too long", sign(body + bytes(4096))
    yield "huge array", sign(body.replace(b"\xa4past\x92", b"\xa4past\xdd\xff\xff\xff\xff"))
    yield "huge map", sign(b"\xdf\xff\xff\xff\xff" + body[1:])
    yield "huge bytes", sign(body.replace(b"\xc4\x20", b"\xc6\xff\xff\xff\xff", 1))
    yield "deep", sign(body.replace(b"\xa4past\x92", b"\xa4past" + b"\x91" * 3500))
    yield "bad text", sign(body.replace(b"contribution", b"contributio\xff"))
