"""Invalid deltas that `decode_delta` must reject, as `(description, bytes)` pairs."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence

import numpy as np

from spikemesh.swarm.codec import encode_delta
from spikemesh.utils.files.safetensors_header import pack_header
from tests.swarm.codec.examples import CHUNK, DELTA

NUM_COORDINATES = DELTA.num_coordinates

VALID = encode_delta(DELTA)
BODY_OFFSET = 8 + int.from_bytes(VALID[:8], "little")

Chunk = tuple[int, int, int]
"""A chunk table entry: position form, number of sent values, and size of the positions in bytes."""

RICE_2 = 4


def build_delta(
    *,
    chunks: Sequence[Chunk] = ((RICE_2, 5, 3),),
    codes: bytes = bytes.fromhex("f0870a"),
    positions: bytes = bytes.fromhex("b22c24"),
    scales: bytes = b"\x1d",
    metadata: dict[str, str] | None = None,
) -> bytes:
    """Assemble a delta with a consistent header. The codes, positions and scales belong to the first chunk."""
    chunk_table = b"".join(
        (form << 24 | count).to_bytes(4, "little") + size.to_bytes(2, "little") for form, count, size in chunks
    )
    parts = {"chunks": chunk_table, "sections": codes + positions + scales}
    metadata = metadata or {"coordinates": "40", "format": "spikemesh.delta.3", "codebook": "topk"}
    header = pack_header([(name, "U8", (len(part),), len(part)) for name, part in parts.items()], metadata)
    return header + b"".join(parts.values())


def build_large_delta(count: int, form: int, positions: bytes) -> bytes:
    """Assemble a delta over one full chunk that is valid except for its positions."""
    return build_delta(
        chunks=((form, count, len(positions)),),
        codes=bytes(-(-count // 2)),
        positions=positions,
        scales=bytes(-(-count // 64)),
        metadata={"coordinates": str(CHUNK), "format": "spikemesh.delta.3", "codebook": "topk"},
    )


def large_attacks() -> Iterator[tuple[str, bytes]]:
    """Yield invalid deltas over `CHUNK` coordinates. All other attacks use `NUM_COORDINATES`."""
    yield "one value after a long unary run", build_large_delta(1, 2, bytes(8191) + b"\x80")
    yield "one value after the longest unary run", build_large_delta(1, 2, bytes(0xFFFE) + b"\x80")
    yield "a unary run without end", build_large_delta(1, 2, bytes(0xFFFF))
    yield "many unary runs without end", build_large_delta(1000, 2, bytes(0xFFFF))
    yield "largest gap of k = 15", build_large_delta(1, 17, b"\xff\xff\x80")
    yield "gaps that add up to more than the chunk", build_large_delta(8, 17, b"\xff" * 16)
    yield "padding of a kilobyte", build_large_delta(1, 2, b"\x01" + bytes(1024))
    yield "65535 ones", build_large_delta(CHUNK, 2, b"\xff" * 0xFFFF)
    yield "everything as a bitmap", build_large_delta(CHUNK, 1, b"\xff" * 8192)
    yield "everything as gaps", build_large_delta(CHUNK, 2, b"\xff" * 8192)
    yield "a bitmap with one extra bit", build_large_delta(CHUNK, 1, b"\xff" * 8192 + b"\x01")
    yield "half of it as gaps of k = 0", build_large_delta(CHUNK // 2, 2, b"\xaa" * 8192)
    yield "low parts longer than the bytes", build_large_delta(CHUNK // 2, 17, bytes(100))


def with_header(text: bytes) -> bytes:
    return len(text).to_bytes(8, "little") + text + VALID[BODY_OFFSET:]


def attacks() -> Iterator[tuple[str, bytes]]:
    yield from _header_attacks()
    yield from _size_attacks()
    yield from _position_attacks()
    yield from _value_attacks()


def _header_attacks() -> Iterator[tuple[str, bytes]]:
    text = VALID[8:BODY_OFFSET]
    rest = VALID[BODY_OFFSET:]
    header = json.loads(text)
    for length in (0, 1, len(text) - 8, len(text) + 8, 512, 513, 1 << 32, 1 << 63, (1 << 64) - 1):
        yield f"header of {length} bytes", length.to_bytes(8, "little") + text + rest
    yield "no padding", with_header(text.rstrip())
    yield "more padding", with_header(text + b" " * 8)
    yield "padding with newlines", with_header(text.rstrip() + b"\n" * (len(text) - len(text.rstrip())))
    yield "padding in front", with_header(b"      " + text.rstrip())
    yield "spaces inside", with_header(json.dumps(header).encode())
    yield (
        "other order of tensors",
        with_header(json.dumps(dict(reversed(header.items())), separators=(",", ":")).encode()),
    )
    yield "duplicate key", with_header(text.replace(b'"shape":[6],', b'"shape":[6],"shape":[6],'))
    yield (
        "duplicate tensor",
        with_header(
            text.replace(b'},"sections"', b'},"chunks":{"dtype":"U8","shape":[6],"data_offsets":[0,6]},"sections"')
        ),
    )
    yield "escaped name", with_header(text.replace(b'"chunks"', b'"\\u0063hunks"'))
    yield "overlapping tensors", with_header(text.replace(b"[6,13]", b"[5,13]"))
    yield "other shape", with_header(text.replace(b'"shape":[6]', b'"shape":[2,3]'))
    yield "other element", with_header(text.replace(b'"U8"', b'"I8"', 1))
    yield "empty header", with_header(b"{}")
    yield "no JSON", with_header(b"\xff" * 320)
    yield "deep JSON", with_header(b"[" * 512)
    valid = {"coordinates": "40", "format": "spikemesh.delta.3", "codebook": "topk"}
    for key, value in (
        ("coordinates", "41"),
        ("coordinates", "040"),
        ("coordinates", "-40"),
        ("format", "spikemesh.delta.2"),
        ("codebook", "nf4"),
        ("codebook", ""),
        ("more", "x"),
    ):
        yield f"metadata {key}={value}", build_delta(metadata={**valid, key: value})
    yield "metadata without codebook", build_delta(metadata={"coordinates": "40", "format": "spikemesh.delta.3"})


def _size_attacks() -> Iterator[tuple[str, bytes]]:
    yield "nothing", b""
    yield "trailing zero", VALID + b"\0"
    yield "twice", VALID + VALID
    yield "trailing megabyte", VALID + bytes(1 << 20)
    yield "no chunks", build_delta(chunks=())
    yield "a chunk too many", build_delta(chunks=((RICE_2, 5, 3), (2, 0, 0)))
    for count in (0, 4, 6, 40, 41, CHUNK, 0xFFFFFF):
        yield f"{count} sent", build_delta(chunks=((RICE_2, count, 3),))
    for count in (41, CHUNK, 0xFFFFFF):
        arrays = {"codes": bytes(-(-count // 2)), "scales": bytes(-(-count // 64))}
        yield f"{count} sent, with their codes", build_delta(chunks=((0, count, 0),), positions=b"", **arrays)
    for size in (0, 2, 4, 0xFFFF):
        yield f"{size} bytes of positions in the chunk table", build_delta(chunks=((RICE_2, 5, size),))
    yield (
        "65535 bytes of positions",
        build_delta(chunks=((RICE_2, 5, 0xFFFF),), positions=b"\xb2\x2c\x24" + bytes(0xFFFF - 3)),
    )
    yield "a code too many", build_delta(codes=bytes.fromhex("f0870a00"))
    yield "a scale too many", build_delta(scales=b"\x1d\x1d")
    yield "no scale", build_delta(scales=b"")
    yield "a position byte too many", build_delta(positions=bytes.fromhex("b22c2400"), chunks=((RICE_2, 5, 4),))


def _position_attacks() -> Iterator[tuple[str, bytes]]:
    bitmap = np.packbits(np.isin(np.arange(40), DELTA.indices), bitorder="little").tobytes()
    yield "bitmap where gaps are smaller", build_delta(chunks=((1, 5, 5),), positions=bitmap)
    yield "full with too few", build_delta(chunks=((0, 5, 3),))
    yield (
        "full with bytes",
        build_delta(chunks=((0, 40, 3),), codes=bytes(20), positions=bytes.fromhex("b22c24"), scales=b"\x00"),
    )
    for k in range(16):
        if 2 + k != RICE_2:
            yield f"the same bytes as k = {k}", build_delta(chunks=((2 + k, 5, 3),))
    for form in (18, 19, 255):
        yield f"form {form}", build_delta(chunks=((form, 5, 3),))
    # k = 3 encodes the same positions in 3 bytes and ties with k = 2, but only the lower form is canonical.
    gaps = [2, 0, 7, 18, 8]
    bits = [gap >> b & 1 for gap in gaps for b in range(3)] + [b for gap in gaps for b in [0] * (gap >> 3) + [1]]
    yield (
        "k = 3 of equal size",
        build_delta(chunks=((5, 5, 3),), positions=np.packbits(bits, bitorder="little").tobytes()),
    )
    yield "padding bits set", build_delta(positions=bytes.fromhex("b22c64"))
    yield "a unary run without end", build_delta(chunks=((2, 5, 5),), positions=bytes(5))
    yield "a unary run past the chunk", build_delta(chunks=((2, 1, 6),), codes=b"\x08", positions=b"\0\0\0\0\0\x80")
    yield "a gap past the chunk", build_delta(chunks=((17, 1, 2),), codes=b"\x08", positions=b"\xff\xff")
    yield "largest gap", build_delta(chunks=((17, 1, 3),), codes=b"\x08", positions=b"\xff\xff\x80")
    yield "long unary run", build_delta(chunks=((2, 1, 0xFFFF),), codes=b"\x08", positions=bytes(0xFFFE) + b"\x80")
    yield "all ones", build_delta(chunks=((2, 5, 3),), positions=b"\xff\xff\xff")
    yield (
        "bitmap past the end",
        build_delta(chunks=((1, 20, 6),), codes=bytes(10), positions=b"\xff\xff\x0f\0\0\0", scales=b"\x00"),
    )
    yield "empty as a bitmap", build_delta(chunks=((1, 0, 5),), codes=b"", positions=bytes(5), scales=b"")
    yield "empty as k = 1", build_delta(chunks=((3, 0, 0),), codes=b"", positions=b"", scales=b"")
    yield "empty as full", build_delta(chunks=((0, 0, 0),), codes=b"", positions=b"", scales=b"")


def _value_attacks() -> Iterator[tuple[str, bytes]]:
    yield "unused half of the last code", build_delta(codes=bytes.fromhex("f0871a"))
    for scale in (136, 255):
        yield f"scale {scale}", build_delta(scales=bytes([scale]))
