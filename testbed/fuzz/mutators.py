"""Mutations that keep an input well-formed, so that it gets past the parser and reaches the validation behind it.

The MessagePack and JSON parsers are compiled code, from which the fuzzer gets no coverage to guide it.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from random import Random
from typing import Any

import msgspec
import numpy as np

from spikemesh.kernels.delta.codes import num_groups
from spikemesh.swarm.codec import TOP_K, delta
from spikemesh.utils.coordinates import count_chunks
from spikemesh.utils.files.safetensors_header import HEADER_LENGTH
from testbed.fuzz.seeds import split_delta_input

INTEGERS = (
    -1,
    -(1 << 63),
    (1 << 64) - 1,
    *((1 << n) + d for n in (0, 8, 10, 12, 20, 32, 48, 61, 63) for d in (-1, 0, 1)),
)
TEXTS = ("", "\0", "\n", "\x1b[2J", "é", "\ud800", "BOOL", "BF16", "F16", "F64", "F4", "__metadata__")
VALUES = (None, True, False, 0, 0.5, float("nan"), float("inf"), b"", "", (), ((),), {})

MALFORMED = (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError, MemoryError)
"""What a mutator raises if its input lacks the format's structure."""


def mutate_msgpack(data: bytes, rng: Random) -> bytes:
    """Change one value in a MessagePack document."""
    return msgspec.msgpack.encode(_mutate_tree(msgspec.msgpack.decode(data), rng))


def mutate_header(data: bytes, rng: Random) -> bytes:
    """Change one value in a safetensors header, and correct its length."""
    end = HEADER_LENGTH.size + int.from_bytes(data[: HEADER_LENGTH.size], "little")
    header = json.dumps(_mutate_tree(json.loads(data[HEADER_LENGTH.size : end]), rng)).encode()
    return HEADER_LENGTH.pack(len(header)) + header + data[end:]


def mutate_delta(data: bytes, rng: Random) -> bytes:
    """Change one byte after a delta's header, and adjust the header and the length to the resulting chunk table."""
    size, wire = split_delta_input(data)
    body = bytearray(wire[HEADER_LENGTH.size + int.from_bytes(wire[: HEADER_LENGTH.size], "little") :])
    table_bytes = count_chunks(size) * delta.CHUNK_ENTRY.itemsize
    body[rng.randrange(len(body))] ^= rng.choice((1 << rng.randrange(8), rng.randrange(256)))
    table = np.frombuffer(bytes(body), delta.CHUNK_ENTRY, count_chunks(size))
    counts = (table["form_and_count"] & 0xFFFF).astype(np.int64)
    sections_bytes = int(((counts + 1) // 2 + table["num_bytes"] + num_groups(counts)).sum())
    header = delta._encode_header(size, TOP_K, [table_bytes, sections_bytes, 0])
    return data[:1] + header + (body + bytes(sections_bytes))[: table_bytes + sections_bytes]


def _mutate_tree(tree: Any, rng: Random) -> Any:
    root = [tree]
    parent, key = rng.choice(list(_find_slots(root)))
    parent[key] = _mutate_value(parent[key], rng)
    return root[0]


def _find_slots(parent: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of each value below `parent`."""
    for key, value in parent.items() if isinstance(parent, dict) else enumerate(parent):
        yield parent, key
        if isinstance(value, list | dict):
            yield from _find_slots(value)


def _mutate_value(value: Any, rng: Random) -> Any:
    match None if rng.random() < 0.1 else value:
        case bool():
            return not value
        case int():
            return rng.choice((value - 1, value + 1, rng.choice(INTEGERS)))
        case str() if rng.random() < 0.5:
            cut = rng.choice((0, rng.randint(0, len(value))))
            return value[:cut] + rng.choice(TEXTS) + rng.choice(("", value[cut:]))
        case str() | bytes() | list() if value:
            cut = rng.randrange(len(value))
            return rng.choice((value[:cut], value[cut:] + value[:cut], value + value[cut:], value * 9))
        case list():
            return [rng.choice(INTEGERS + TEXTS)]
        case dict():
            old = rng.choice([None, *value])
            return {_mutate_value(key, rng) if key == old else key: item for key, item in value.items()} or {"a": 1}
    return rng.choice(VALUES)
