"""Invalid encodings that `decode_genesis` must reject, as `(description, bytes)` pairs."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import msgspec

from spikemesh.swarm.codec import encode_genesis
from spikemesh.swarm.crdt.records import FORMAT
from tests.swarm.codec.examples import GENESIS

VALID: dict[str, Any] = msgspec.msgpack.decode(encode_genesis(GENESIS))


def attacks() -> Iterator[tuple[str, bytes]]:
    for field, value in _invalid_fields():
        yield f"{field} = {value!r:.60}", msgspec.msgpack.encode({**VALID, field: value})
    for field in VALID:
        if field != "max_audited_tokens":  # Only a run of version 3 has it.
            yield f"without {field}", msgspec.msgpack.encode({k: v for k, v in VALID.items() if k != field})
    for value in (0, -1, None, 1.0, 1 << 39):
        yield f"max_audited_tokens = {value}", msgspec.msgpack.encode({**VALID, "max_audited_tokens": value})
    private = {"is_public": False, "round_s": None, "num_fragments": 1}
    yield "audits in a private run", msgspec.msgpack.encode(VALID | private)
    yield "unknown field", msgspec.msgpack.encode({**VALID, "more": 1})
    yield "other order", msgspec.msgpack.encode(dict(reversed(VALID.items())))
    yield "map not sorted", msgspec.msgpack.encode({**VALID, "model": {"b": 1, "a": 2}})
    valid = encode_genesis(GENESIS)
    yield "duplicate setting", valid.replace(b"\xa5train\x81", b"\xa5train\x82\xa2lr\x01")
    yield "trailing byte", valid + b"\0"
    yield "huge", msgspec.msgpack.encode({**VALID, "dataset": bytes(4 << 20)})
    yield "float of 32 bits", valid.replace(b"\xa4leak\xcb\x3f\xe0" + bytes(6), b"\xa4leak\xca\x3f\x00\x00\x00")
    yield "huge array of tensors", valid.replace(b"\xa7tensors\x92", b"\xa7tensors\xdd\xff\xff\xff\xff")


def _invalid_fields() -> Iterator[tuple[str, Any]]:
    for name in ("", "x" * 257, None, b"x"):
        yield "name", name
    for value in (0, True, None, "x" * 257):
        yield "architecture", value
    for value in (0, FORMAT - 1, FORMAT + 1, -1, 1 << 70 - 7, None, str(FORMAT)):
        yield "format", value
    for value in (0.0, -1.0, 1e-3, 1e6, math.nan, math.inf, 300, "300"):
        yield "round_s", value
        yield "min_round_s", value
    for value in (0, -1, 17, 2.0, None):
        yield "num_fragments", value
    for field in ("admin", "founder", "default_invite", "init_hash"):
        for value in (b"", bytes(31), bytes(33), "x" * 32):
            yield field, value
    for value in (0, -1, 1 << 41, 1.0):
        yield "init_bytes", value
    for value in (0, 1, None, "true", False):  # A private run has no `round_s`.
        yield "is_public", value
    for value in (-65, 1, 1 << 63, -26.0, None):
        yield "fixed_point_exponent", value
    for value in ({"": 1}, {"x" * 257: 1}, {"a": math.nan}, {"a": math.inf}, {"a": None}, {"a": []}):
        yield "model", value
    yield "model", {"a": "x" * ((1 << 19) + 1)}
    for field in ("train", "outer"):
        yield field, {"a": (1 << 64) - 1}
        yield field, {f"{n:04}": n for n in range(257)}
        yield field, {1: 2}
    for tensors in (
        [],
        None,
        [["a", [2], 2]],
        [["a", [2], 2, False, 0]],
        [["b", [2], 2, False], ["a", [2], 2, False]],
        [["a", [2], 2, False], ["a", [2], 2, False]],
        [["", [2], 2, False]],
        [["x" * 257, [2], 2, False]],
        [["a", [2], 1, False]],
        [["a", [2], 3, True]],
        [["a", [2], -1, True]],
        [["a", [2], 0, True]],  # no coordinate at all
        [["a", [0], 0, False]],
        [["a", [-1, -2], 2, False]],
        [["a", [1] * 9, 1, False]],
        [["a", [1 << 48, 2], 1, True]],
        [["a", [1 << 63, 1 << 63], 1, True]],
        [["a", [1 << 33], 1 << 33, False]],
        [["a", [1 << 32], 1 << 32, False], ["b", [1], 1, False]],
        [["a", [2.0], 2, False]],
        [["a", [2], 2, 0]],
        [[b"a", [2], 2, False]],
        [[f"{n:08}", [1], 1, False] for n in range(65_537)],
    ):
        yield "tensors", tensors
    for local_tensors in (
        [["x", "constant", ""]],
        [["", "buffer", ""]],
        [["x", "frozen", "0" * 257]],
        [["y", "buffer", ""], ["x", "buffer", ""]],
        [["b.bias", "buffer", ""]],
        [["x", "tied", "missing"]],
        [["x", "tied", "y"], ["y", "tied", "x"]],
    ):
        yield "local_tensors", local_tensors
    for buffers in (
        [["", "float32", [1]]],
        [["x", "object", [1]]],
        [["x", "float32", [-1, -1]]],
        [["x", "float32", [1] * 33]],
        [["x", "float32", [0, 1 << 62]]],
        [["x", "float32", [1 << 21]], ["y", "float32", [1 << 21]], ["z", "bool", []]],
        [["y", "bool", []], ["x", "bool", []]],
        [["b.bias", "float32", [8]]],
    ):
        yield "buffers", buffers
