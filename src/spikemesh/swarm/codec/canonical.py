"""Canonical MessagePack, in which each value has exactly one encoding and therefore exactly one hash."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta

from spikemesh.errors import InvalidData

T = TypeVar("T")

ID_BYTES = 32
HASH_BYTES = 32

Id = Annotated[bytes, Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
Hash = Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]

_ENCODER = msgspec.msgpack.Encoder(order="deterministic")


def encode(value: object) -> bytes:
    """Encode a value canonically: fields in declaration order, sorted map keys, and shortest-form numbers."""
    return _ENCODER.encode(value)


def parse(decoder: msgspec.msgpack.Decoder[T], data: bytes, kind: str) -> T:
    """Decode `data` into the decoder's type.

    Raises:
        InvalidData: If decoding fails. The message names the expected `kind` of data, such as "record".
    """
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError, MemoryError) as error:
        raise InvalidData(f"not a valid {kind}: {str(error) or type(error).__name__:.200}") from error


def parse_canonical(decoder: msgspec.msgpack.Decoder[T], data: bytes, kind: str) -> T:
    """Decode `data` like `parse`, and also raise `InvalidData` if its encoding is not canonical."""
    value = parse(decoder, data, kind)
    if encode(value) != data:
        raise InvalidData(f"the {kind} is not in canonical MessagePack encoding")
    return value


def is_strictly_ascending(items: Iterable[Any]) -> bool:
    """Return whether `items` are sorted and distinct."""
    return all(a < b for a, b in pairwise(items))
