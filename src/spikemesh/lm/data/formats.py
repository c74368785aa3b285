"""Decode the documents that start in a range of a file's bytes, and read as little else as possible.

A file consists of *segments*, which are the smallest parts that can be read alone. A range of bytes owns the segments
that start in it, as an input split does in Hadoop. Ranges that partition a file thus yield each document once.

    plain text        about 1 MB, up to the end of a line. Each segment is a document.
    JSON Lines        a line
    Parquet           a row group, or a part of a very large one
    all other files   the whole file, or a part of a very large one

Such a part can be reached only by decoding everything before it. That costs traffic, but keeps the cache small.
"""

from __future__ import annotations

import codecs
import gzip
import io
import json
import math
import os
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from itertools import chain, islice
from typing import IO, Any, cast

from spikemesh.errors import DataError, MissingPackage, SpikemeshError
from spikemesh.lm.data.encoding import SAMPLE_BYTES, check_text
from spikemesh.lm.data.files import RangeFile, Stopped
from spikemesh.lm.data.layout import get_suffix
from spikemesh.lm.data.tables import JSON_SUFFIXES, Conversation, check_table_format, decode_json, read_row
from spikemesh.utils.files.text import find_bom_encoding

Row = bytes | Conversation | DataError
"""The text of a document, or the reason why a row has none."""

GZIP_MAGIC = b"\x1f\x8b"
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
PARQUET_MAGIC = b"PAR1"
ARROW_STREAM_MAGIC = b"\xff\xff\xff\xff"
"""The leading bytes that identify each format, regardless of the file name."""

PYARROW_SUFFIXES = (".parquet", ".arrow", ".zst", ".zstd")

TEXT_SEGMENT_BYTES = 1 << 20
MAX_LINE_REST_BYTES = 16 << 10
"""A segment of plain text is extended by at most this much to reach the end of a line."""

MAX_SEGMENT_BYTES = 64 << 20
MAX_DECODED_SEGMENT_BYTES = 256 << 20
"""A segment is cut if it is larger than the first of these, or is known to decode to more than the second."""

MAX_ROW_BYTES = 32 << 20
MAX_JSON_BYTES = 256 << 20
"""The limit for a file with a single JSON array, which is parsed in memory."""

READ_BYTES = 1 << 20
LARGE_READ_BYTES = 4 << 20
"""Each read is a request. Large reads need fewer of them, but fetch more beyond the end of a range."""
BATCH_ROWS = 256


def iter_rows(file: RangeFile, name: str, offsets: range, column: str) -> Iterator[Row]:
    """Yield the documents of the segments that start at `offsets`.

    Args:
        name: The file's name. Its extension tells JSON from plain text. Other formats are recognized by their content.
        column: The column of a table that holds the text.

    Raises:
        DataError: If the rest of the range cannot be used. The message has only the reason, and not the file's name.
        MissingPackage: If the format needs pyarrow, and that is not installed.
    """
    head = file.read_at(0, SAMPLE_BYTES)
    suffix = get_suffix(name)
    check_table_format(suffix, head)
    try:
        if head.startswith(PARQUET_MAGIC):
            yield from _iter_parquet(file, offsets, column)
        elif head.startswith((GZIP_MAGIC, ZSTD_MAGIC, ARROW_STREAM_MAGIC)) or find_bom_encoding(head):
            yield from _iter_from_start(file, head, suffix, offsets, column)
        else:
            check_text(head)
            if suffix not in JSON_SUFFIXES:
                yield from _iter_plain_text(file, offsets)
            elif suffix != ".json" or _has_json_lines(head):
                yield from _iter_json_lines(_iter_lines_at(file, offsets), column)
            elif 0 in offsets:
                yield from _iter_json_array(io.BufferedReader(file, READ_BYTES), column)
    except (SpikemeshError, Stopped):
        raise
    except Exception as error:  # A damaged file can make pyarrow raise almost any of the built-in exceptions.
        raise DataError(f"damaged ({error}); download or copy it again") from error


def find_segments(offsets: range, extent: range, num_segments: int) -> range:
    """Cut `extent` into equal segments, and return the numbers of those that start at `offsets`."""

    def count_before(offset: int) -> int:
        num_segments_before = -((extent.start - offset) * num_segments // (extent.stop - extent.start))  # Rounded up.
        return min(max(num_segments_before, 0), num_segments)

    return range(count_before(offsets.start), count_before(offsets.stop))


def widen_to_large_segments(offsets: range, file_bytes: int) -> range:
    """Return the bytes that `offsets` owns of a file that is expensive to open. For most ranges, there are none."""
    num_segments = math.ceil(file_bytes / MAX_SEGMENT_BYTES)
    segments = find_segments(offsets, range(file_bytes), num_segments)
    return range(file_bytes * segments.start // num_segments, file_bytes * segments.stop // num_segments)


def _iter_plain_text(file: RangeFile, offsets: range) -> Iterator[Row]:
    first = math.ceil(offsets.start / TEXT_SEGMENT_BYTES) * TEXT_SEGMENT_BYTES
    for offset in range(first, offsets.stop, TEXT_SEGMENT_BYTES):
        data = file.read_at(offset, TEXT_SEGMENT_BYTES + MAX_LINE_REST_BYTES)
        start = _find_line_end(data, 0) if offset else 0
        yield _check_passage(data[start : _find_line_end(data, TEXT_SEGMENT_BYTES)])


def _find_line_end(data: bytes, offset: int) -> int:
    """Return the offset after the next newline, or `offset` itself if that is too far away."""
    return max(offset, data.find(b"\n", offset, offset + MAX_LINE_REST_BYTES) + 1)


def _check_passage(text: bytes) -> Row:
    middle = len(text) // 2
    try:
        check_text(text[:SAMPLE_BYTES])
        if len(text) > SAMPLE_BYTES:
            check_text(text[middle : middle + SAMPLE_BYTES])
    except DataError as error:
        return error
    return text


def _iter_lines_at(file: RangeFile, offsets: range) -> Iterator[bytes | None]:
    """Yield the lines that start at `offsets`."""
    stream = io.BufferedReader(file, READ_BYTES)
    stream.seek(max(0, offsets.start - 1))
    is_at_line_start = offsets.start == 0
    while not is_at_line_start and stream.tell() < offsets.stop:  # Skip the end of a line that has started earlier.
        rest = stream.readline(READ_BYTES)
        is_at_line_start = rest.endswith(b"\n") or not rest
    lines = _iter_lines(stream)
    while stream.tell() < offsets.stop and stream.peek(1):
        yield next(lines)


def _iter_lines(stream: IO[bytes]) -> Iterator[bytes | None]:
    """Yield the lines, with None in place of each that is too long."""
    while line := stream.readline(MAX_ROW_BYTES):
        if len(line) < MAX_ROW_BYTES:
            yield line
            continue
        while line and not line.endswith(b"\n"):
            line = stream.readline(READ_BYTES)
        yield None


def _has_json_lines(head: bytes) -> bool:
    """Return whether a `.json` file holds JSON Lines, as many do, and not an array or one indented object."""
    first_line, newline, _ = head.partition(b"\n")
    return head.startswith(b"{") and (not newline or first_line.rstrip().endswith(b"}"))


def _iter_json_lines(lines: Iterable[bytes | None], column: str) -> Iterator[Row]:
    for line in lines:
        if line is None:
            yield DataError(f"a line is longer than {MAX_ROW_BYTES >> 20} MiB")
        elif line.strip():
            try:
                yield _read_text(json.loads(line), column)
            except (ValueError, RecursionError):
                yield DataError("a line is not JSON in UTF-8. Each line must be one JSON object.")


def _iter_json_array(stream: IO[bytes], column: str) -> Iterator[Row]:
    data = bytearray()
    while block := stream.read(READ_BYTES):
        data += block
        if len(data) > MAX_JSON_BYTES:
            raise DataError(f"a JSON array may have at most {MAX_JSON_BYTES >> 20} MiB. Convert it to JSON Lines.")
    try:
        value = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise DataError(f"not JSON ({error}). To use it as plain text, rename it to .txt.") from error
    for row in value if isinstance(value, list) else [value]:
        yield _read_text(row, column)


def _read_text(row: object, column: str) -> Row:
    try:
        return read_row(row, column)
    except DataError as error:
        return error
    except RecursionError:
        return DataError("a row is nested too deeply")


def _iter_from_start(file: RangeFile, head: bytes, suffix: str, offsets: range, column: str) -> Iterator[Row]:
    """Read a file that can be decoded only from its start. A row belongs to the offset that decoding has reached."""
    owned = widen_to_large_segments(offsets, file.num_bytes)
    if not owned:
        return
    source = io.BufferedReader(file, LARGE_READ_BYTES)
    for row in _iter_stream(source, head, suffix, column):
        last_offset = source.tell() - 1
        if last_offset >= owned.stop:
            return
        if last_offset >= owned.start:
            yield row


def _iter_stream(source: IO[bytes], head: bytes, suffix: str, column: str) -> Iterator[Row]:
    if head.startswith(ARROW_STREAM_MAGIC):
        batches = _import_pyarrow("an Arrow file").ipc.open_stream(source)
        yield from _iter_batch_rows(batches, column)
        return
    if head.startswith(GZIP_MAGIC):
        source = cast(IO[bytes], gzip.GzipFile(fileobj=source))
    elif head.startswith(ZSTD_MAGIC):
        source = _import_pyarrow("a .zst file").input_stream(source, compression="zstd")
    stream = io.BufferedReader(_Utf8Stream(source), SAMPLE_BYTES)
    head = stream.peek()
    check_text(head)
    if suffix not in JSON_SUFFIXES:
        while text := stream.read(TEXT_SEGMENT_BYTES):
            yield _check_passage(text + stream.readline(MAX_LINE_REST_BYTES))
    elif suffix != ".json" or _has_json_lines(head):
        yield from _iter_json_lines(_iter_lines(stream), column)
    else:
        yield from _iter_json_array(stream, column)


class _Utf8Stream(io.RawIOBase):
    """Converts a stream that starts with a byte order mark to UTF-8, and passes any other on unchanged."""

    def __init__(self, source: IO[bytes]) -> None:
        head = source.read(SAMPLE_BYTES)
        self._blocks: Iterator[bytes] = chain([head], iter(lambda: source.read(SAMPLE_BYTES), b""))
        if encoding := find_bom_encoding(head):
            self._blocks = (text.encode() for text in codecs.iterdecode(self._blocks, encoding))
        self._rest = b""

    def readinto(self, buffer: Any) -> int:
        data = self._rest or next(self._blocks, b"")
        num_bytes = min(len(buffer), len(data))
        buffer[:num_bytes] = data[:num_bytes]
        self._rest = data[num_bytes:]
        return num_bytes

    def readable(self) -> bool:
        return True


def _iter_parquet(file: RangeFile, offsets: range, column: str) -> Iterator[Row]:
    _import_pyarrow("a Parquet file")
    from pyarrow import parquet

    # Without `pre_buffer`, pyarrow reads a row group in blocks, and only as far as it is needed.
    table = parquet.ParquetFile(file, buffer_size=LARGE_READ_BYTES, pre_buffer=False)
    groups = [table.metadata.row_group(number) for number in range(table.num_row_groups)]
    columns = [column] if column in table.schema_arrow.names else None

    # The row groups are assumed to fill the file in proportion to their decoded sizes. Positions are multiplied by the
    # total of those sizes, so that they stay integers.
    sizes = [max(1, group.total_byte_size) for group in groups]
    total = sum(sizes)
    scaled_offsets = range(offsets.start * total, offsets.stop * total)
    stop = 0
    for number, (group, size) in enumerate(zip(groups, sizes, strict=True)):
        start = stop
        stop = start + size * file.num_bytes
        stored_bytes = (stop - start) / total
        num_segments = math.ceil(max(stored_bytes / MAX_SEGMENT_BYTES, size / MAX_DECODED_SEGMENT_BYTES))
        segments = find_segments(scaled_offsets, range(start, stop), num_segments)
        if segments:
            batches = table.iter_batches(BATCH_ROWS, row_groups=[number], columns=columns, use_threads=False)
            first_row = group.num_rows * segments.start // num_segments
            end_row = group.num_rows * segments.stop // num_segments
            yield from islice(_iter_batch_rows(batches, column), first_row, end_row)


def _iter_batch_rows(batches: Iterable[Any], column: str) -> Iterator[Row]:
    for batch in batches:
        # pyarrow trusts the offsets in an Arrow file. Forged ones would make this process's memory a document.
        batch.validate(full=True)
        if column not in batch.schema.names:
            for row in batch[:1].to_pylist():
                read_row(row, column)  # This raises an error that suggests one of the other columns.
            continue
        values = batch.column(column)
        for value in values.to_pylist():
            yield _read_text({column: decode_json(value, values.type)}, column)


def check_packages(names: Iterable[str]) -> None:
    """Raise `MissingPackage` if files with these names would need pyarrow, and that is not installed."""
    if any(name.lower().endswith(PYARROW_SUFFIXES) for name in names) and find_spec("pyarrow") is None:
        raise MissingPackage({"pyarrow": "text"}, "reading the run's dataset")


def _import_pyarrow(file_kind: str) -> Any:
    # With an allocator of its own, pyarrow cannot reuse what training has freed, and a worker needs more memory.
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    try:
        import pyarrow
    except ModuleNotFoundError as error:
        raise MissingPackage({"pyarrow": "text"}, f"reading {file_kind}") from error
    return pyarrow
