"""Invalid manifests and pages of the history. Most manifests are signed by the admin, to exercise the other checks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from spikemesh.swarm.codec import records
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES
from spikemesh.swarm.codec.manifests import DOMAIN, MAX_MANIFEST_BYTES, MAX_PAGE_BYTES
from spikemesh.swarm.crdt.manifest import pack_records
from tests.swarm.codec.examples import ADMIN_KEY, BODY, INVITE_KEY, KEY, MANIFEST, PAGE, UPDATE

LOW, HIGH = bytes(32), b"\xff" * 32
VALID: dict[str, Any] = msgspec.msgpack.decode(MANIFEST.wire[64:])

INVALID_VALUES: dict[str, tuple[Any, ...]] = {
    "run_id": (LOW, b"", None),
    "revision": (0, -1, (1 << 48) + 1, 1.0),
    "rollback_id": (-1, (1 << 48) + 1),
    "admin_node": (LOW[1:], None),
    "invites": ([["", LOW, True]], [["x" * 33, LOW, True]], [["a", LOW[1:], True]], [["a", LOW]], [["a", LOW, 1]]),
    **dict.fromkeys(("admitted", "banned"), ([HIGH, LOW], [LOW, LOW], [LOW[1:]], None)),
    "num_updates": (-1, 0, 1, 257, 1 << 63),
    "pages": ([], [[LOW, 1]] * 2, [[LOW[1:], 1]], [[LOW, 0]], [[LOW, MAX_PAGE_BYTES + 1]]),
    "removals": (
        [[-1, 1, "retracted"]],
        [[1, 1, "retracted"]],
        [[1, 3, "retracted"]],
        [[0, 1, "censored"]],
        [[0, 2, "retracted"], [1, 2, "rolled back"]],
        [[1, 2, "retracted"], [0, 1, "retracted"]],
    ),
    "chunks": ([], [[LOW, 1]] * 2, [[LOW[1:], 1]], [[LOW, -1]], [[LOW, MAX_CHUNK_BYTES + 1]]),
}


def sign(body: bytes) -> bytes:
    return ADMIN_KEY.sign(DOMAIN + body) + body


def attacks() -> Iterator[tuple[str, bytes]]:
    for field, values in INVALID_VALUES.items():
        for value in values:
            yield f"{field} = {value!r:.60}", sign(msgspec.msgpack.encode({**VALID, field: value}))
        yield f"without {field}", sign(msgspec.msgpack.encode({k: v for k, v in VALID.items() if k != field}))
    yield "unknown field", sign(msgspec.msgpack.encode({**VALID, "more": 1}))
    yield "other order", sign(msgspec.msgpack.encode(dict(reversed(VALID.items()))))
    too_many_keys = [number.to_bytes(32, "big") for number in range(MAX_MANIFEST_BYTES // 32)]
    yield "too long", sign(msgspec.msgpack.encode({**VALID, "banned": too_many_keys}))
    body = MANIFEST.wire[64:]
    yield "signed by the admin's node", KEY.sign(DOMAIN + body) + body
    yield "signed by an invite", INVITE_KEY.sign(DOMAIN + body) + body
    yield "signed as a record", ADMIN_KEY.sign(records.DOMAIN + body) + body
    yield "trailing byte", sign(body + b"\0")
    yield "huge array", sign(body.replace(b"\xa6banned\x91", b"\xa6banned\xdd\xff\xff\xff\xff"))


def page_attacks() -> Iterator[tuple[str, bytes]]:
    """Yield pages that do not fit `MANIFEST`, whose history has two records."""
    one = pack_records([UPDATE])
    yield "three records", PAGE + one
    yield "trailing byte", PAGE + b"\0"
    yield "empty record", one + b"\0\0"
    yield "overstated length", one + (len(UPDATE.wire) + 1).to_bytes(2, "little") + UPDATE.wire
    yield "another run", one + pack_records([records.sign_record(msgspec.structs.replace(BODY, run_id=LOW), KEY)])
