"""Malformed safetensors files, whose headers are invalid or do not match their data."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator

VALID = {
    "a": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]},
    "b": {"dtype": "I64", "shape": [1], "data_offsets": [8, 16]},
}
DATA = bytes(range(16))


def pack_file(header: object, data: bytes = DATA, *, length: int | None = None) -> bytes:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    return struct.pack("<Q", len(text) if length is None else length) + text + data


def with_tensor(name: str = "a", **overrides: object) -> dict[str, object]:
    return VALID | {name: VALID["a"] | overrides}


def iter_attacks() -> Iterator[tuple[str, bytes]]:
    """Yield (description, file) pairs that must all be rejected."""
    valid = pack_file(VALID)
    yield "empty", b""
    yield "seven bytes", valid[:7]
    yield "a length alone", valid[:8]
    yield "all but one byte", valid[:-1]
    yield "a trailing byte", valid + b"\0"
    yield "a second file appended", valid + valid
    for length in (0, 1, 100_000_001, 1 << 32, 1 << 63, (1 << 64) - 1):
        yield f"a header of {length} bytes", pack_file(VALID, length=length)
    yield "a header one byte short", pack_file(VALID, length=len(json.dumps(VALID)) - 1)
    yield "a header one byte long", pack_file(VALID, length=len(json.dumps(VALID)) + 1)
    for name, header in {
        "invalid JSON": b"{",
        "JSON twice": b"{}{}",
        "a list": b"[]",
        "a number": b"1",
        "null": b"null",
        "invalid UTF-8": b'{"\xff": 1}',
        "half of a surrogate pair": b'{"\\ud800": {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]}}',
        "nested deeply": b"[" * 100_000,
        "nested deeply in a tensor": b'{"a":' * 10_000 + b"1" + b"}" * 10_000,
        "a tensor that is a list": b'{"a": []}',
        "a tensor that is null": b'{"a": null}',
    }.items():
        yield name, pack_file(header)
    for field in ("dtype", "shape", "data_offsets"):
        yield f"no {field}", pack_file(VALID | {"a": {k: v for k, v in VALID["a"].items() if k != field}})
    for dtype in ("F33", "f32", "", "BF16 ", "C64", 7, None):
        yield f"type {dtype}", pack_file(with_tensor(dtype=dtype))
    for shape in (
        [3],
        [1],
        [2, 2],
        [0],
        [-2],
        [2.0],
        ["2"],
        2,
        None,
        [1 << 62],
        [1 << 63],
        [1 << 64],
        [1 << 32, 1 << 32],
        [1 << 62, 4, 2],
        [1 << 63, 0],
        [10**30],
    ):
        yield f"shape {shape}", pack_file(with_tensor(shape=shape))
    for offsets in (
        [0, 4],
        [0, 16],
        [8, 0],
        [8, 16],
        [4, 12],
        [1, 9],
        [-8, 0],
        [0, 1 << 63],
        [(1 << 64) - 8, 0],
        [1 << 60, (1 << 60) + 8],
        [0],
        [0, 8, 16],
        [0.0, 8.0],
        None,
    ):
        yield f"offsets {offsets}", pack_file(with_tensor(data_offsets=offsets))
    yield "a hole at the start", pack_file({"b": VALID["b"]})
    yield "a hole in the middle", pack_file(with_tensor("b", dtype="I32", data_offsets=[12, 16]))
    yield "a hole at the end", pack_file({"a": VALID["a"]})
    yield "a hole as large as an empty tensor", pack_file(with_tensor("c", shape=[0], data_offsets=[24, 24]))
    yield "overlapping tensors", pack_file(with_tensor("b", data_offsets=[0, 8]), DATA[:8])
    yield (
        "one name twice",
        pack_file(
            b'{"a":{"dtype":"F32","shape":[2],"data_offsets":[0,8]},"a":{"dtype":"F32","shape":[2],"data_offsets":[8,16]}}'
        ),
    )
    yield "metadata that is a list", pack_file(VALID | {"__metadata__": []})
    yield "metadata of numbers", pack_file(VALID | {"__metadata__": {"a": 1}})
    yield "metadata of objects", pack_file(VALID | {"__metadata__": {"a": {"b": "c"}}})
    yield "metadata that is a tensor", pack_file({"__metadata__": VALID["a"], "b": VALID["b"]})
    yield "an unsupported dtype", pack_file(with_tensor(dtype="F8_E8M0", shape=[8]))
    yield "a pickle", b"\x80\x02}q\x00."
    yield "text", b'{"weights": "none"}'
    yield "a web page", b"<!DOCTYPE html><html><body>Sign in to download</body></html>"
    yield "a Git LFS pointer", b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 12\n"
    yield "a compressed file", b"\x1f\x8b\x08\0\0\0\0\0"
