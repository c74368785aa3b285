"""Invalid manifests and pages of the history. Most manifests are correctly signed, to exercise the other checks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from spikemesh.swarm.codec import curve, decisions, records
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES
from spikemesh.swarm.codec.manifests import DOMAIN, MAX_MANIFEST_BYTES
from spikemesh.swarm.codec.pages import MAX_PAGE_BYTES
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.swarm.crdt.manifest import MAX_POINTS, CurvePoint
from tests.swarm.codec.examples import ADMIN, ADMIN_KEY, AUTHOR, BODY, KEY, MANIFEST, PAGE, RUN_ID, UPDATE

LOW = bytes(32)
VALID: dict[str, Any] = msgspec.msgpack.decode(MANIFEST.wire[64:])

INVALID_VALUES: dict[str, tuple[Any, ...]] = {
    "run_id": (LOW, b"", None),
    "signer": (ADMIN, LOW[1:], None),
    "reset": ([-1, 0, LOW], [0, -1, LOW], [1 << 49, 0, LOW], [0, 1 << 49, LOW], [0, 0, LOW[1:]], [0, LOW], None),
    "rollback_id": (-1, (1 << 48) + 1),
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
    "shares": (
        [[-1, b"\1"]],
        [[0, b""]],
        [[1, b"\1\1"]],
        [[0, b"\x80"]],
        [[0, b"\1\1"], [1, b"\1"]],
        [[1, b"\1"], [0, b"\1"]],
    ),
    "chunks": ([], [[LOW, 1]] * 2, [[LOW[1:], 1]], [[LOW, -1]], [[LOW, MAX_CHUNK_BYTES + 1]]),
}


def sign(body: bytes) -> bytes:
    return KEY.sign(DOMAIN + body) + body


def make_point(num_tokens: int = 1, run_id: bytes = RUN_ID, **changes: Any) -> CurvePoint:
    fields = {"num_tokens": num_tokens, "loss_nats": 1.0, "digest": LOW, "signer": AUTHOR}
    return curve.sign_point(CurvePoint(**fields | changes), run_id, KEY)


def sign_with_curve(*points: CurvePoint) -> bytes:
    return sign(msgspec.msgpack.encode({**VALID, "curve": points}))


def _curve_attacks() -> Iterator[tuple[str, bytes]]:
    for loss in (float("nan"), float("inf"), -1.0, 1e300):
        yield f"a point with the loss {loss}", sign_with_curve(make_point(loss_nats=loss))
    for tokens in ([], [0], [-1], [1 << 49], [2, 1], [1, 1], range(1, MAX_POINTS + 2)):
        yield f"a curve with the tokens {tokens}", sign_with_curve(*map(make_point, tokens))
    yield "a point with a short digest", sign_with_curve(make_point(digest=LOW[1:]))
    yield "a point in the name of another key", sign_with_curve(make_point(signer=ADMIN))
    yield "a point of another run", sign_with_curve(make_point(run_id=LOW))
    yield "a changed point", sign_with_curve(msgspec.structs.replace(make_point(), loss_nats=0.5))


def attacks() -> Iterator[tuple[str, bytes]]:
    yield from _curve_attacks()
    for field, values in INVALID_VALUES.items():
        for value in values:
            yield f"{field} = {value!r:.60}", sign(msgspec.msgpack.encode({**VALID, field: value}))
        if field != "shares":  # It is left out when it is empty.
            yield f"without {field}", sign(msgspec.msgpack.encode({k: v for k, v in VALID.items() if k != field}))
    yield "unknown field", sign(msgspec.msgpack.encode({**VALID, "more": 1}))
    yield "other order", sign(msgspec.msgpack.encode(dict(reversed(VALID.items()))))
    pages = [[number.to_bytes(32, "little"), 1] for number in range(MAX_MANIFEST_BYTES // 32)]
    yield "too long", sign(msgspec.msgpack.encode({**VALID, "num_updates": 256 * len(pages), "pages": pages}))
    for name, second_hash in (("repeated page", LOW), ("pages with one name in the index", LOW[1:] + b"\1")):
        yield name, sign(msgspec.msgpack.encode({**VALID, "num_updates": 512, "pages": [[LOW, 1], [second_hash, 1]]}))
    body = MANIFEST.wire[64:]
    yield "signed by the admin in a sealer's name", ADMIN_KEY.sign(DOMAIN + body) + body
    yield "signed as a record", KEY.sign(records.DOMAIN + body) + body
    yield "signed as a decision", KEY.sign(decisions.DOMAIN + body) + body
    yield "trailing byte", sign(body + b"\0")
    yield "huge array", sign(body.replace(b"\xa5pages\x91", b"\xa5pages\xdd\xff\xff\xff\xff"))


def page_attacks() -> Iterator[tuple[str, bytes]]:
    """Yield pages that do not fit `MANIFEST`, whose history has two records."""
    one = pack_records([UPDATE])
    yield "three records", PAGE + one
    yield "trailing byte", PAGE + b"\0"
    yield "empty record", one + b"\0\0"
    yield "overstated length", one + (len(UPDATE.wire) + 1).to_bytes(2, "little") + UPDATE.wire
    yield "another run", one + pack_records([records.sign_record(msgspec.structs.replace(BODY, run_id=LOW), KEY)])
