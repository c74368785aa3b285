"""Read the header of a page in a Parquet file, to which pyarrow gives no access.

It is a struct in Thrift's compact protocol. See https://parquet.apache.org/docs/file-format/metadata/.
"""

from __future__ import annotations

import io
from typing import IO, Any, NamedTuple

# Thrift's types.
STOP = 0
BOOLEANS = (1, 2)
INTEGERS = (4, 5, 6)
BINARY = 8
STRUCT = 12

MAX_FIELD = 64


class PageHeader(NamedTuple):
    """The sizes that a page claims. The values of a dictionary do not count among those of its column.

    Attributes:
        encoding: How the values of a data page are stored.
        level_encodings: In version 1, how the levels of repetition and definition before those values are stored.
        level_bytes: In version 2, the size of those levels, which are never compressed.
    """

    decoded_bytes: int
    stored_bytes: int
    num_values: int
    is_dictionary: bool
    encoding: int = 0
    level_encodings: tuple[int, ...] = ()
    level_bytes: int = 0
    is_compressed: bool = True


def read_page_header(stream: IO[bytes]) -> PageHeader:
    """Read a header, and leave `stream` at the page's data. Raise `ValueError` if it is malformed."""
    # Field 1 is the type of the page. Each type has a struct of its own, which starts with the number of values.
    match _read_struct(stream):
        case {1: 2, 2: int(decoded), 3: int(stored), 7: {1: int(count)}}:
            header = PageHeader(decoded, stored, count, is_dictionary=True)
        case {1: 0, 2: int(decoded), 3: int(stored), 5: {1: int(count), 2: int(encoding), 3: int(), 4: int()} as page}:
            header = PageHeader(decoded, stored, count, False, encoding, level_encodings=(page[4], page[3]))
        case {1: 3, 2: int(decoded), 3: int(stored), 8: {1: int(count), 4: int(encoding), 5: int(), 6: int()} as page}:
            header = PageHeader(
                decoded, stored, count, False, encoding, (), page[5] + page[6], page.get(7) is not False
            )
        case _:
            raise ValueError("a page's header is incomplete")
    if min(decoded, stored, count, header.level_bytes) < 0:
        raise ValueError("a page has a negative size")
    return header


def _read_struct(stream: IO[bytes]) -> dict[int, Any]:
    """Return the integers, booleans and structs in a struct, by the numbers of their fields."""
    fields: dict[int, Any] = {}
    number = 0
    while True:
        step, kind = divmod(_read_byte(stream), 16)
        if kind == STOP:
            return fields
        number += step
        if step == 0 or number > MAX_FIELD:  # Otherwise a field could occur twice, and pyarrow might use the other.
            raise ValueError("the fields of a page's header are out of order")
        if kind in INTEGERS:
            fields[number] = read_zigzag(stream)
        elif kind in BOOLEANS:
            fields[number] = kind == BOOLEANS[0]
        elif kind == STRUCT:
            fields[number] = _read_struct(stream)
        elif kind == BINARY:
            stream.seek(read_varint(stream), io.SEEK_CUR)
        else:
            raise ValueError(f"a page's header has a field of the unknown type {kind}")


def read_zigzag(stream: IO[bytes]) -> int:
    """Read an integer whose lowest bit is its sign."""
    zigzag = read_varint(stream)
    return (zigzag >> 1) ^ -(zigzag & 1)


def read_varint(stream: IO[bytes]) -> int:
    """Read an integer from groups of 7 bits."""
    value = 0
    for shift in range(0, 64, 7):
        byte = _read_byte(stream)
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value
    raise ValueError("a page's header has an overlong integer")


def _read_byte(stream: IO[bytes]) -> int:
    data = stream.read(1)
    if not data:
        raise ValueError("the file ends within a page's header")
    return data[0]
