"""Decode the documents that start in a range of a file's bytes, and read as little else as possible.

A file consists of *segments*, which are the smallest parts that can be read alone. A range of bytes owns the segments
that start in it, as an input split does in Hadoop. Ranges that partition a file thus yield each document once.

    plain text        about 1 MB, up to a separator or the end of a line. Without separators, it is one document.
    JSON Lines        a line
    Parquet           a row group, or a part of a very large one
    all other files   the whole file, or a part of a very large one

Such a part can be reached only by decoding everything before it. That costs traffic, but keeps the cache small.

Whatever is compressed or stored in columns is decoded under a `DecodingLimit`.
"""

from __future__ import annotations

import codecs
import copy
import gzip
import io
import math
import os
import re
import zlib
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import accumulate, chain, islice
from typing import IO, Any, NamedTuple, cast

from spikemesh.errors import DataError, MissingPackage, SpikemeshError
from spikemesh.lm.data.encoding import SAMPLE_BYTES, check_text
from spikemesh.lm.data.files import RangeFile
from spikemesh.lm.data.layout import get_suffix
from spikemesh.lm.data.tables import (
    MARK_COST,
    OBJECT_COST,
    DecodingLimit,
    Row,
    check_table_format,
    has_json_lines,
    is_json,
    iter_batch_rows,
    iter_json_lines,
    iter_json_values,
    list_read_columns,
)
from spikemesh.utils.files.parquet_header import read_page_header
from spikemesh.utils.files.text import find_bom_encoding
from spikemesh.utils.retry import Stopped

GZIP_MAGIC = b"\x1f\x8b"
ZSTD_SKIPPABLE_MAGICS = tuple(bytes([first]) + b"\x2a\x4d\x18" for first in range(0x50, 0x60))  # As from pzstd.
ZSTD_MAGICS = (b"\x28\xb5\x2f\xfd", *ZSTD_SKIPPABLE_MAGICS)
COMPRESSION_MAGICS = (GZIP_MAGIC, *ZSTD_MAGICS)
PARQUET_MAGIC = b"PAR1"
ARROW_STREAM_MAGIC = b"\xff\xff\xff\xff"
"""The leading bytes that identify each format, regardless of the file name."""

PYARROW_SUFFIXES = (".parquet", ".arrow", ".zst", ".zstd")

BAD_END_MESSAGES = ("Compressed file ended", "Truncated compressed", "Not a gzipped file", "Unknown frame descriptor")
"""How gzip and pyarrow report a file that is cut short or has bytes appended. Neither harms the rows before."""

TEXT_SEGMENT_BYTES = 1 << 20
MAX_LINE_REST_BYTES = 16 << 10
"""A segment of plain text is extended by at most this much to reach a separator or the end of a line."""

SEPARATOR = re.compile(
    rb"""<\|endoftext\|> (?:
        [ \t\r]* (?:\n|\Z)         # at the end of a line,
        | (?<=^<\|endoftext\|>)    # at its start,
        | (?=[\w\x80-\xff])        # or directly before a word
    )""",
    re.MULTILINE | re.VERBOSE,
)
"""Ends a document in plain text. Source code and prose that only mention the marker stay whole."""

MAX_SEGMENT_BYTES = 64 << 20
MAX_DECODED_SEGMENT_BYTES = 256 << 20
"""A segment is cut if it is larger than the first of these, or is known to decode to more than the second."""

READ_BYTES = 1 << 20
LARGE_READ_BYTES = 4 << 20
"""Each read is a request. Large reads need fewer of them, but fetch more beyond the end of a range."""
BATCH_ROWS = 256
PAGE_HEADER_READ_BYTES = 256

MAX_FOOTER_LIST_ITEMS = 100_000
"""The most row groups or columns of Parquet. pyarrow fills 700 bytes for each column that a footer announces."""


@dataclass
class Survey:
    """Asks `iter_rows` for a sample of a file, and receives what it finds out.

    Attributes:
        windows: Disjoint ranges of bytes. About as many bytes are decoded, as close to them as is cheap.
        num_covered_bytes: How much of the file the rows of those windows stand for. It grows before they are yielded.
        is_table: Whether the file has columns. This is also set if there are no windows.
    """

    windows: Sequence[range] = ()
    num_covered_bytes: float = 0
    is_table: bool = False

    @property
    def num_window_bytes(self) -> int:
        return sum(map(len, self.windows))


def iter_rows(file: RangeFile, name: str, offsets: range, column: str, survey: Survey | None = None) -> Iterator[Row]:
    """Yield the documents of the segments that start at `offsets`.

    Args:
        name: The file's name. Its extension helps to tell JSON from plain text. Otherwise the content decides.
        column: The column of a table that holds the text.
        survey: If it has windows, they replace `offsets`.

    Raises:
        DataError: If the rest of the range cannot be used. The message has only the reason, and not the file's name.
        MissingPackage: If the format needs pyarrow, and that is not installed.
    """
    survey = survey or Survey()
    head = file.read_at(0, SAMPLE_BYTES)
    suffix = get_suffix(name)
    check_table_format(suffix, head)
    try:
        if head.startswith(COMPRESSION_MAGICS) and _is_downloaded_whole(file, offsets, survey):
            file = _load_into_memory(file)
            _verify_checksums(file, head)
        if head.startswith(PARQUET_MAGIC):
            yield from _iter_parquet(_PageCheckingFile(file), offsets, column, survey)
        elif head.startswith((*COMPRESSION_MAGICS, ARROW_STREAM_MAGIC)) or find_bom_encoding(head):
            yield from _iter_from_start(file, head, suffix, offsets, column, survey)
        else:
            check_text(head)
            if not is_json(suffix, head):
                yield from _iter_plain_text(file, offsets, survey)
            elif has_json_lines(suffix, head):
                survey.is_table = True
                for window in survey.windows or [offsets]:
                    survey.num_covered_bytes += len(window)
                    yield from _iter_json_lines_at(file, window, column)
            else:
                yield from _iter_from_start(file, head, suffix, offsets, column, survey)
    except (SpikemeshError, Stopped):
        raise
    except Exception as error:  # A damaged file can make pyarrow raise almost any of the built-in exceptions.
        raise _explain_failure(error, file) from error


def _explain_failure(error: Exception, file: RangeFile) -> DataError:
    """Translate the error of a library that has decoded `file`. Not every such error means damage."""
    if "Frame requires too much memory" in str(error):  # pyarrow passes on only the text of zstd's errors.
        return DataError(
            "compressed with `zstd --long`, so each worker would need up to 2 GiB of memory to decode it, and the "
            "limit is 128 MiB; compress it again with `zstd -dc --long=31 OLD | zstd -o NEW`"
        )
    if isinstance(error, UnicodeDecodeError):
        return DataError(f"not {error.encoding.upper()} before byte {file.tell()}; convert it to UTF-8 with `iconv`")
    if isinstance(error, RecursionError):
        return DataError(f"a row before byte {file.tell()} is nested too deeply")
    return DataError(f"damaged before byte {file.tell()} ({error}); download or copy it again")


def _is_downloaded_whole(file: RangeFile, offsets: range, survey: Survey) -> bool:
    """Return whether reading these rows of a compressed file takes all of its bytes, and those fit into memory."""
    if file.num_bytes > MAX_SEGMENT_BYTES:
        return False
    if survey.windows:
        return file.num_bytes <= max(READ_BYTES, survey.num_window_bytes)
    return 0 in offsets


def _load_into_memory(file: RangeFile) -> RangeFile:
    data = bytearray()
    for start in range(0, file.num_bytes, LARGE_READ_BYTES):
        data += file.read_at(start, LARGE_READ_BYTES)
    return RangeFile(lambda offset, num_bytes: bytes(data[offset : offset + num_bytes]), len(data))


def _verify_checksums(file: RangeFile, head: bytes) -> None:
    """Decompress a file without using it. Its checksum comes last, when the damaged rows would have been used."""
    limit = DecodingLimit(file.num_bytes)
    stream = _decompress(io.BufferedReader(RangeFile(file.read_at, file.num_bytes), READ_BYTES), head)
    try:
        while block := stream.read(READ_BYTES):
            limit.spend(len(block))
    except (OSError, EOFError, zlib.error) as error:
        if not any(message in str(error) for message in BAD_END_MESSAGES):
            file.seek(0, os.SEEK_END)  # The error names the position before which the damage lies.
            raise


def _decompress(source: IO[bytes], head: bytes) -> IO[bytes]:
    if head.startswith(GZIP_MAGIC):
        return cast(IO[bytes], gzip.GzipFile(fileobj=source))
    if head.startswith(ZSTD_MAGICS):
        # pyarrow's `read` leaks its buffer when it fails. This wrapper calls only `readinto`.
        return io.BufferedReader(_import_pyarrow("a .zst file").input_stream(source, compression="zstd"))
    return source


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


def _iter_plain_text(file: RangeFile, offsets: range, survey: Survey) -> Iterator[Row]:
    first = math.ceil(offsets.start / TEXT_SEGMENT_BYTES) * TEXT_SEGMENT_BYTES
    starts = list(range(first, offsets.stop, TEXT_SEGMENT_BYTES))
    if survey.windows:  # A sample has whole segments, so that its documents are those of the workers.
        places = [place for window in survey.windows for place in window[::TEXT_SEGMENT_BYTES]]
        starts = [place - place % TEXT_SEGMENT_BYTES for place in places]
    for offset in dict.fromkeys(starts):
        survey.num_covered_bytes += min(TEXT_SEGMENT_BYTES, file.num_bytes - offset)
        data = file.read_at(offset, TEXT_SEGMENT_BYTES + MAX_LINE_REST_BYTES)
        start = _find_segment_end(data, 0) if offset else 0
        yield from _split_documents(data[start : _find_segment_end(data, TEXT_SEGMENT_BYTES)])


def _iter_streamed_text(stream: IO[bytes]) -> Iterator[Row]:
    rest = b""
    while data := rest + stream.read(TEXT_SEGMENT_BYTES + MAX_LINE_REST_BYTES - len(rest)):
        end = _find_segment_end(data, TEXT_SEGMENT_BYTES)
        yield from _split_documents(data[:end])
        rest = data[end:]


def _find_segment_end(data: bytes, offset: int) -> int:
    """Return the offset after the next separator or else newline, or `offset` itself if both are too far away."""
    # The segments on both sides look at exactly these bytes, so they agree.
    rest = data[offset : offset + MAX_LINE_REST_BYTES]
    if separator := SEPARATOR.search(rest):
        return offset + separator.end()
    return offset + rest.find(b"\n") + 1


def _split_documents(text: bytes) -> Sequence[Row]:
    """Return the documents in a segment of plain text, or the reason why it is not text."""
    middle = len(text) // 2
    try:
        check_text(text[:SAMPLE_BYTES])
        if len(text) > SAMPLE_BYTES:
            check_text(text[middle : middle + SAMPLE_BYTES])
    except DataError as error:
        return [error]
    documents = SEPARATOR.split(text)
    if len(documents) == 1:
        return documents
    return [document for document in documents if document.strip()]


def _iter_json_lines_at(file: RangeFile, offsets: range, column: str) -> Iterator[Row]:
    """Yield the rows of the lines that start at `offsets`."""
    stream = io.BufferedReader(file, READ_BYTES)
    stream.seek(max(0, offsets.start - 1))
    is_at_line_start = offsets.start == 0
    while not is_at_line_start and stream.tell() < offsets.stop:  # Skip the end of a line that has started earlier.
        rest = stream.readline(READ_BYTES)
        is_at_line_start = rest.endswith(b"\n") or not rest
    yield from iter_json_lines(stream, column, stream.tell(), offsets.stop)
    stream.detach()  # It would close the file, of which a sample reads further windows.


def _iter_from_start(
    file: RangeFile, head: bytes, suffix: str, offsets: range, column: str, survey: Survey
) -> Iterator[Row]:
    """Read a file that can be decoded only from its start. A row belongs to the offset that decoding has reached."""
    if survey.windows:
        yield from _sample_start(file, head, suffix, column, survey)
        return
    owned = widen_to_large_segments(offsets, file.num_bytes)
    if not owned:
        return
    source = io.BufferedReader(file, LARGE_READ_BYTES)
    for row in _iter_stream(source, head, suffix, column, survey, DecodingLimit(owned.stop)):
        last_offset = source.tell() - 1
        if last_offset >= owned.stop:
            return
        if last_offset >= owned.start:
            yield row


def _sample_start(file: RangeFile, head: bytes, suffix: str, column: str, survey: Survey) -> Iterator[Row]:
    """Decode as much of a file's start as all of its windows have, and at least one row."""
    source = io.BufferedReader(file, READ_BYTES)
    num_wanted_bytes = survey.num_window_bytes
    # Decoders read ahead, and that of Arrow takes in a whole batch before its first row.
    ahead_bytes = MAX_SEGMENT_BYTES if head.startswith(ARROW_STREAM_MAGIC) else READ_BYTES
    limit = DecodingLimit(min(file.num_bytes, num_wanted_bytes + ahead_bytes))
    for row in _iter_stream(source, head, suffix, column, survey, limit):
        # Decoders read ahead. Only when one reads again have the rows so far used up what it had read before.
        if source.tell() > survey.num_covered_bytes >= num_wanted_bytes:
            return
        survey.num_covered_bytes = source.tell()
        yield row


def _iter_stream(
    source: IO[bytes], head: bytes, suffix: str, column: str, survey: Survey, limit: DecodingLimit
) -> Iterator[Row]:
    if head.startswith(ARROW_STREAM_MAGIC):
        survey.is_table = True
        batches = _import_pyarrow("an Arrow file").ipc.open_stream(source)
        yield from iter_batch_rows(batches, column, limit)
        return
    stream = io.BufferedReader(_Utf8Stream(_decompress(source, head), limit), SAMPLE_BYTES)
    head = stream.peek()
    check_text(head)
    survey.is_table = is_json(suffix, head)
    if not survey.is_table:
        rows = _iter_streamed_text(stream)
    elif has_json_lines(suffix, head):
        rows = iter_json_lines(stream, column)
    else:
        rows = iter_json_values(stream, column)
    for row in rows:
        limit.spend(OBJECT_COST)
        yield row


class _Utf8Stream(io.RawIOBase):
    """Converts a stream that starts with a byte order mark to UTF-8, and passes any other on unchanged.

    All text counts against `limit` here, because blank lines and overlong ones take time without giving a row.
    """

    def __init__(self, source: IO[bytes], limit: DecodingLimit) -> None:
        self._limit = limit
        head = source.read(SAMPLE_BYTES)
        self._blocks: Iterator[bytes] = chain([head], iter(lambda: source.read(SAMPLE_BYTES), b""))
        if encoding := find_bom_encoding(head):
            self._blocks = (text.encode() for text in codecs.iterdecode(self._blocks, encoding))
        self._rest = b""

    def readinto(self, buffer: Any) -> int:
        data = self._rest or next(self._blocks, b"")
        num_bytes = min(len(buffer), len(data))
        self._limit.spend_on_text(data[:num_bytes])
        buffer[:num_bytes] = data[:num_bytes]
        self._rest = data[num_bytes:]
        return num_bytes

    def readable(self) -> bool:
        return True


class _NextPage(NamedTuple):
    """Where a column of Parquet continues, and how many of its values are still to come."""

    offset: int
    num_values: int


class _PageCheckingFile(RangeFile):
    """Passes reads on to a Parquet file, and raises an exception if they contain the header of too costly a page.

    pyarrow allocates whatever a header claims, which can be 2 GB regardless of the footer.
    """

    def __init__(self, file: RangeFile) -> None:
        super().__init__(self._read_and_check, file.num_bytes)
        self._file = file
        self._next_pages: list[_NextPage] = []  # They are sorted.
        self._limit = DecodingLimit(0)

    def watch(self, chunks: Iterable[Any], limit: DecodingLimit) -> None:
        """Check the pages of these column chunks from now on. Together, they may cost what remains of `limit`."""
        self._limit = copy.copy(limit)  # The caller counts the decoded rows, which must not count twice.
        self._next_pages = []
        for chunk in chunks:
            starts_with_dictionary = 0 < (chunk.dictionary_page_offset or 0) < chunk.data_page_offset
            offset = chunk.dictionary_page_offset if starts_with_dictionary else chunk.data_page_offset
            insort(self._next_pages, _NextPage(offset, chunk.num_values))

    def _read_and_check(self, offset: int, num_bytes: int) -> bytes:
        self._file.seek(offset + num_bytes)  # An error names the position before which the damage lies.
        data = self._file.read_at(offset, num_bytes)

        def read_header_part(start: int, size: int) -> bytes:
            """Only a header that continues after `data` needs another request."""
            return data[start - offset : start - offset + size] or self._file.read_at(start, size)

        stream = io.BufferedReader(RangeFile(read_header_part, self.num_bytes), PAGE_HEADER_READ_BYTES)
        index = bisect_left(self._next_pages, offset, key=lambda page: page.offset)
        while index < len(self._next_pages) and self._next_pages[index].offset < offset + len(data):
            page = self._next_pages.pop(index)
            if page.num_values <= 0:
                continue
            stream.seek(page.offset)
            header = read_page_header(stream)
            self._limit.spend(max(header.stored_bytes, header.decoded_bytes) + MARK_COST * header.num_values)
            num_values = page.num_values if header.is_dictionary else page.num_values - header.num_values
            insort(self._next_pages, _NextPage(stream.tell() + header.stored_bytes, num_values))
        return data


def _iter_parquet(file: _PageCheckingFile, offsets: range, column: str, survey: Survey) -> Iterator[Row]:
    _import_pyarrow("a Parquet file")
    from pyarrow import parquet

    # Without `pre_buffer`, pyarrow reads a row group in blocks, and only as far as it is needed.
    buffer_bytes = READ_BYTES if survey.windows else LARGE_READ_BYTES
    survey.is_table = True
    table = parquet.ParquetFile(
        file,
        buffer_size=buffer_bytes,
        pre_buffer=False,
        page_checksum_verification=True,
        thrift_container_size_limit=MAX_FOOTER_LIST_ITEMS,
    )
    groups = [table.metadata.row_group(number) for number in range(table.num_row_groups)]

    # The row groups are assumed to fill the file in proportion to their decoded sizes. Positions are multiplied by the
    # total of those sizes, so that they stay integers.
    sizes = [max(1, group.total_byte_size) for group in groups]
    total = sum(sizes)
    if survey.windows:
        ends = [file.num_bytes * end // total for end in accumulate(sizes)]
        yield from _sample_row_groups(file, table, [0, *ends], column, survey)
        return
    scaled_offsets = range(offsets.start * total, offsets.stop * total)
    limit = DecodingLimit(len(offsets))
    stop = 0
    for number, (group, size) in enumerate(zip(groups, sizes, strict=True)):
        start = stop
        stop = start + size * file.num_bytes
        stored_bytes = (stop - start) / total
        num_segments = math.ceil(max(stored_bytes / MAX_SEGMENT_BYTES, size / MAX_DECODED_SEGMENT_BYTES))
        segments = find_segments(scaled_offsets, range(start, stop), num_segments)
        if segments:
            limit.extend(math.ceil(stored_bytes))
            first_row = group.num_rows * segments.start // num_segments
            end_row = group.num_rows * segments.stop // num_segments
            yield from islice(_iter_row_group(file, table, number, column, BATCH_ROWS, limit), first_row, end_row)


def _list_columns(table: Any, column: str) -> list[str]:
    """Return the columns that are downloaded. Without the one for the text, those are all."""
    schema = table.schema_arrow
    return list_read_columns(schema, column) if column in schema.names else list(schema.names)


def _list_chunks(table: Any, number: int, columns: list[str]) -> list[Any]:
    """Return the metadata of the parts of a row group that hold these columns."""
    indices = [index for index, path in enumerate(table.reader.column_paths) if path[0] in columns]
    if not indices:
        raise DataError("a Parquet file without any values in its columns")
    # `group.column` aborts the whole process if the metadata is invalid. The reader checks the same, but raises an
    # exception. With a batch of no rows, it downloads and decodes nothing.
    next(table.reader.iter_batches(0, [number], indices, use_threads=False), None)
    group = table.metadata.row_group(number)
    return [group.column(index) for index in indices]


def _iter_row_group(
    file: _PageCheckingFile, table: Any, number: int, column: str, max_batch_rows: int, limit: DecodingLimit
) -> Iterator[Row]:
    # pyarrow decodes a whole batch before its cost can be counted, so that is first estimated from the footer.
    columns = _list_columns(table, column)
    chunks = _list_chunks(table, number, columns)
    page_bytes = sum(chunk.total_uncompressed_size for chunk in chunks)
    limit.check(page_bytes + MARK_COST * sum(chunk.num_values for chunk in chunks))
    file.watch(chunks, limit)
    # All rows may refer to one string that fills the pages.
    batch_rows = max(1, min(max_batch_rows, limit.remaining // max(1, page_bytes)))
    batches = table.iter_batches(batch_rows, row_groups=[number], columns=columns, use_threads=False)
    return iter_batch_rows(batches, column, limit)


def _sample_row_groups(
    file: _PageCheckingFile, table: Any, starts: list[int], column: str, survey: Survey
) -> Iterator[Row]:
    """Yield the first rows of each row group that a window touches. `starts` has their offsets, and the file's end."""
    wanted_bytes = Counter[int]()
    for window in survey.windows:
        first = bisect_right(starts, window.start) - 1
        for number in range(first, bisect_left(starts, window.stop, hi=table.num_row_groups)):
            wanted_bytes[number] += min(window.stop, starts[number + 1]) - max(window.start, starts[number])

    limit = DecodingLimit(survey.num_window_bytes)
    for number, num_bytes in wanted_bytes.items():
        group = table.metadata.row_group(number)
        group_bytes = starts[number + 1] - starts[number]
        # Only the text column is downloaded, so a table with large further columns can give more rows.
        chunks = _list_chunks(table, number, _list_columns(table, column))
        column_bytes = sum(chunk.total_compressed_size for chunk in chunks)
        num_rows = max(1, math.ceil(group.num_rows * num_bytes / max(1, min(column_bytes, group_bytes))))
        limit.extend(group_bytes)
        for row in islice(_iter_row_group(file, table, number, column, min(num_rows, BATCH_ROWS), limit), num_rows):
            survey.num_covered_bytes += group_bytes / group.num_rows
            yield row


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
