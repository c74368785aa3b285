"""Invalid messages that `decode_message` must reject, as `(description, bytes)` pairs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

HASH, PEER_ID = bytes(32), b"\x01" * 32
PEER = {"id": PEER_ID, "addresses": ["127.0.0.1:4000"], "relay_url": None}
MIB = 1 << 20


def attacks() -> Iterator[tuple[str, bytes]]:
    for kind, fields in _invalid_messages():
        yield f"{kind} {fields!r:.60}", msgspec.msgpack.encode({"type": kind, **fields})
    yield "nothing", b""
    yield "nil", b"\xc0"
    yield "no type", msgspec.msgpack.encode({"run_id": HASH})
    yield "record as a message", msgspec.msgpack.encode({"type": "contribution"})
    yield "two messages", msgspec.msgpack.encode({"type": "get_genesis", "run_id": HASH}) * 2
    yield "five megabytes", msgspec.msgpack.encode({"type": "blob", "data": bytes(5 * MIB), "total_bytes": 5 * MIB})
    yield "a million peers", b"\x82\xa4type\xa7welcome\xa5peers\xdd\x00\x10\x00\x00" + b"\x80" * MIB
    yield "four billion peers", b"\x82\xa4type\xa7welcome\xa5peers\xdd\xff\xff\xff\xff"
    yield "a million empty records", _encode_sync(b"\xa7records\xdd\x00\x10\x00\x00" + b"\xc4\x00" * MIB)
    yield (
        "a million summaries",
        _encode_sync(b"\xa9summaries\xdd\x00\x10\x00\x00" + b"\x92\x93\xc4\x00\x00\x90\xc4\x00" * (MIB // 2)),
    )
    yield "deep", _encode_sync(b"\xa9summaries" + b"\x91" * MIB)
    yield "deep unknown", _encode_sync(b"\xa4more" + b"\x91" * MIB)
    yield "bad text", b"\x81\xa4type\xa2\xff\xfe"


def _encode_sync(last_field: bytes) -> bytes:
    return b"\x84\xa4type\xa4sync\xaaset_digest\xc4\x20" + HASH + b"\xb2accumulator_digest\xc4\x20" + HASH + last_field


def _invalid_messages() -> Iterator[tuple[str, dict[str, Any]]]:
    yield "hello", {"run_id": HASH[:31], "address": PEER, "version": 3}
    for version in (0, 1, 2, -1, 1 << 20, "1"):
        yield "hello", {"run_id": HASH, "address": PEER, "version": version}
    for change in (
        {"id": b""},
        {"addresses": ["127.0.0.1:1"] * 17},
        {"relay_url": "x"},
        {"relay_url": "https://" + "x" * 300},
        {"relay_url": "https://a b"},
        {"relay_url": "https://\n"},
        {"relay_url": "https://\u00e9"},
    ):
        yield "hello", {"run_id": HASH, "address": {**PEER, **change}, "version": 3}
    for address in (
        "",
        ":",
        "1.2.3.4",
        "1.2.3.4:",
        "1.2.3.4:0",
        "1.2.3.4:65536",
        "1.2.3.4:+1",
        "1.2.3.4: 1",
        "1.2.3.4:01",
        "1.2.3.4:\u0661",
        "01.2.3.4:1",
        "1.2.3:1",
        "localhost:1",
        "::1:1",
        "[1.2.3.4]:1",
        "[::1]",
        "[::0001]:1",
        "[[::1]]:1",
        "1.2.3.4:1\n",
        "[" + "1:" * 40 + ":1]:1",
        "[fe80::1%eth0]:1",
        "[fe80::1%9999999999]:1",
    ):
        yield "welcome", {"peers": [{**PEER, "addresses": [address]}]}
    yield "welcome", {"peers": [PEER] * 65}
    yield "get_blob", {"hash": HASH, "offset": -1, "length": 1}
    yield "get_blob", {"hash": HASH, "offset": 1 << 41, "length": 1}
    yield "get_blob", {"hash": HASH, "offset": 0, "length": 0}
    yield "get_blob", {"hash": HASH, "offset": 0, "length": 4 * MIB + 1}
    yield "get_blob", {"hash": HASH + b"\0", "offset": 0, "length": 1}
    yield "get_blob", {"hash": HASH, "offset": 0.0, "length": 1}
    yield "blob", {"data": bytes(4 * MIB + 1), "total_bytes": 8 * MIB}
    yield "blob", {"data": bytes(2), "total_bytes": 1}
    yield "genesis", {"data": bytes(MIB + 1)}
    yield (
        "snapshot",
        {
            "set_digest": HASH,
            "accumulator_digest": HASH,
            "records_hash": HASH,
            "records_bytes": 0,
            "chunk_hashes": [HASH] * 65_537,
        },
    )
    snapshot = {
        "set_digest": HASH,
        "accumulator_digest": HASH,
        "records_hash": HASH,
        "records_bytes": 0,
        "chunk_hashes": [HASH],
    }
    for change in (
        {"records_bytes": -1},
        {"chunk_hashes": []},
        {"chunk_hashes": [HASH[1:]]},
        {"chunk_hashes": [HASH] * 65_537},
    ):
        yield "snapshot", {**snapshot, **change}
    for attestations in (
        None,
        [[PEER_ID, bytes(95)]],
        [[PEER_ID[1:], bytes(96)]],
        [[PEER_ID]],
        [[PEER_ID, bytes(96)]] * 65,
    ):
        yield "attestations", {"attestations": attestations}
    yield "hello", {"run_id": HASH, "address": PEER, "version": 3, "name": "x" * 33}
    yield "refusal", {"reason": "x" * 33, "text": ""}
    yield "refusal", {"reason": "x", "text": "x" * 1025}
    yield from (
        ("sync", {"set_digest": HASH, "accumulator_digest": HASH, **change}) for change in _invalid_sync_fields()
    )


def _invalid_sync_fields() -> Iterator[dict[str, Any]]:
    yield {"set_digest": b""}
    yield {"accumulator_digest": HASH + b"\0"}
    yield {"records": [b""]}
    yield {"records": [bytes(4097)]}
    yield {"records": [bytes(4096)] * 257}
    yield {"records": [b"x"] * 8193}
    yield {"summaries": [[[PEER_ID, 1, []], b""]]}
    yield {"summaries": [[[PEER_ID, 1, []], HASH], [[PEER_ID, 1, []], HASH]]}
    yield {"summaries": [[[PEER_ID, 1, []], HASH], [[HASH, 1, []], HASH]]}
    yield {"summaries": [[[PEER_ID, 0, []], HASH]]}
    yield {"restart": "again"}
    yield {"restart": 1}
    yield {"complete_prefixes": ["A"]}
    yield {"complete_prefixes": ["0" * 65]}
    yield {"complete_prefixes": ["0\n"]}
    yield {"complete_prefixes": [""] * 65_537}
    yield {"branches": [["", [bytes(16)] * 15]]}
    yield {"branches": [["", [bytes(16)] * 15 + [bytes(17)]]]}
    yield {"branches": [["0" * 64, [bytes(16)] * 16]]}
    yield {"branches": [["g", [bytes(16)] * 16]]}
    yield {"branches": [["", [bytes(16)] * 16]] * 257}
    yield {"summaries": [[[PEER_ID, 1, [2]], HASH]]}
    yield {"summaries": [[[PEER_ID, 1, []], HASH, 0]]}
    yield {"summaries": [[[n.to_bytes(32, "big"), 1, []], b""] for n in range(65_537)]}
