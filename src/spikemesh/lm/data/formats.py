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
import gzip
import io
import math
import os
import zlib
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from itertools import accumulate, chain, islice
from typing import IO, Any, NamedTuple, cast

from spikemesh.errors import DataError, MissingPackage, SpikemeshError
from spikemesh.lm.data.decoding import plain_text, tables
from spikemesh.lm.data.decoding.arrow_batches import BatchCheckingStream
from spikemesh.lm.data.decoding.csv_tables import iter_csv_rows
from spikemesh.lm.data.decoding.encoding import HEAD_BYTES, REASON_NOT_UTF8, WrongEncoding, check_head
from spikemesh.lm.data.decoding.parquet_pages import Chunk, PageCheckingFile
from spikemesh.lm.data.decoding.rows import Columns, Row, RowReader
from spikemesh.lm.data.decoding.tables import (
    BATCH_ROWS,
    CSV_SUFFIXES,
    OBJECT_COST,
    DecodingLimit,
    check_table_format,
    has_json_lines,
    is_json,
    iter_batch_rows,
    iter_json_lines,
    iter_json_values,
    select_columns,
)
from spikemesh.lm.data.files import RangeFile
from spikemesh.lm.data.layout import get_suffix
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

MAX_SEGMENT_BYTES = 64 << 20
MAX_DECODED_SEGMENT_BYTES = 256 << 20
"""A segment is cut if it is larger than the first of these, or is known to decode to more than the second."""

READ_BYTES = 1 << 20
LARGE_READ_BYTES = 4 << 20
"""Each read is a request. Large reads need fewer of them, but fetch more beyond the end of a range."""

MAX_FOOTER_LIST_ITEMS = 100_000
"""The most row groups or columns of Parquet. pyarrow fills 700 bytes for each column that a footer announces."""


@dataclass
class Survey:
    """Asks `iter_rows` for a sample of a file, and receives what it finds out.

    Attributes:
        windows: Disjoint ranges of bytes. About as many bytes are decoded, as close to them as is cheap.
        num_covered_bytes: How much of the file the rows of those windows stand for. It grows before they are yielded.
        is_table: Whether the file has columns. This is also set if there are no windows.
        unused: The names of the columns that are not read. Likewise.
    """

    windows: Sequence[range] = ()
    num_covered_bytes: float = 0
    is_table: bool = False
    unused: set[str] = field(default_factory=set)

    @property
    def num_window_bytes(self) -> int:
        return sum(map(len, self.windows))


def iter_rows(
    file: RangeFile, name: str, offsets: range, column: str, survey: Survey | None = None, *, legacy: bool = False
) -> Iterator[Row]:
    """Yield the documents of the segments that start at `offsets`.

    Args:
        name: The file's name. Its extension helps to tell JSON from plain text. Otherwise the content decides.
        column: The column of a table that holds the text, or several with commas between them.
        survey: If it has windows, they replace `offsets`.
        legacy: See `RunDataset.is_legacy`.

    Raises:
        DataError: If the rest of the range cannot be used. The message has only the reason, and not the file's name.
        MissingPackage: If the format needs pyarrow, and that is not installed.
    """
    survey = survey or Survey()
    rows = RowReader(column, survey.unused, legacy=legacy)
    head = file.read_at(0, HEAD_BYTES)
    suffix = get_suffix(name)
    check_table_format(suffix, head)
    try:
        if head.startswith(COMPRESSION_MAGICS) and _is_downloaded_whole(file, offsets, survey):
            file = _load_into_memory(file)
            _verify_checksums(file, head)
        if head.startswith(PARQUET_MAGIC):
            yield from _iter_parquet(PageCheckingFile(file), offsets, rows, survey)
        elif (
            head.startswith((*COMPRESSION_MAGICS, ARROW_STREAM_MAGIC))
            or find_bom_encoding(head)
            or suffix in CSV_SUFFIXES
        ):
            yield from _iter_from_start(file, head, suffix, offsets, rows, survey)
        else:
            check_head(head)
            if not is_json(suffix, head):
                yield from _iter_plain_text(file, plain_text.TextSplitter(suffix, legacy=legacy), offsets, survey)
            elif has_json_lines(suffix, head):
                survey.is_table = True
                for window in survey.windows or [offsets]:
                    survey.num_covered_bytes += len(window)
                    yield from _iter_json_lines_at(file, window, rows)
            else:
                yield from _iter_from_start(file, head, suffix, offsets, rows, survey)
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
        if error.encoding == "utf-8":
            return WrongEncoding(REASON_NOT_UTF8)
        return WrongEncoding(f"not {error.encoding.upper()} before byte {file.tell()}; save it as UTF-8 in an editor")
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


def _iter_plain_text(
    file: RangeFile, splitter: plain_text.TextSplitter, offsets: range, survey: Survey
) -> Iterator[Row]:
    size = plain_text.SEGMENT_BYTES
    starts = list(range(math.ceil(offsets.start / size) * size, offsets.stop, size))
    if survey.windows:  # A sample has whole segments, so that its documents are those of the workers.
        starts = [place - place % size for window in survey.windows for place in window[::size]]
    for offset in dict.fromkeys(starts):
        survey.num_covered_bytes += min(size, file.num_bytes - offset)
        yield from splitter.read_segment(file, offset)


def _iter_json_lines_at(file: RangeFile, offsets: range, rows: RowReader) -> Iterator[Row]:
    """Yield the rows of the lines that start at `offsets`."""
    stream = io.BufferedReader(file, READ_BYTES)
    stream.seek(max(0, offsets.start - 1))
    is_at_line_start = offsets.start == 0
    while not is_at_line_start and stream.tell() < offsets.stop:  # Skip the end of a line that has started earlier.
        rest = stream.readline(READ_BYTES)
        is_at_line_start = rest.endswith(b"\n") or not rest
    yield from iter_json_lines(stream, rows, stream.tell(), offsets.stop)
    stream.detach()  # It would close the file, of which a sample reads further windows.


def _iter_from_start(
    file: RangeFile, head: bytes, suffix: str, offsets: range, rows: RowReader, survey: Survey
) -> Iterator[Row]:
    """Read a file that can be decoded only from its start. A row belongs to the offset that decoding has reached."""
    if survey.windows:
        yield from _sample_start(file, head, suffix, rows, survey)
        return
    owned = widen_to_large_segments(offsets, file.num_bytes)
    if not owned:
        return
    source = io.BufferedReader(file, LARGE_READ_BYTES)
    for row in _iter_stream(source, head, suffix, rows, survey, DecodingLimit(owned.stop)):
        last_offset = source.tell() - 1
        if last_offset >= owned.stop:
            return
        if last_offset >= owned.start:
            yield row


def _sample_start(file: RangeFile, head: bytes, suffix: str, rows: RowReader, survey: Survey) -> Iterator[Row]:
    """Decode as much of a file's start as all of its windows have, and at least one row."""
    source = io.BufferedReader(file, READ_BYTES)
    num_wanted_bytes = survey.num_window_bytes
    # Decoders read ahead, and that of Arrow takes in a whole batch before its first row.
    ahead_bytes = MAX_SEGMENT_BYTES if head.startswith(ARROW_STREAM_MAGIC) else READ_BYTES
    limit = DecodingLimit(min(file.num_bytes, num_wanted_bytes + ahead_bytes))
    for row in _iter_stream(source, head, suffix, rows, survey, limit):
        # Decoders read ahead. Only when one reads again have the rows so far used up what it had read before.
        if source.tell() > survey.num_covered_bytes >= num_wanted_bytes:
            return
        survey.num_covered_bytes = source.tell()
        yield row


def _iter_stream(
    source: IO[bytes], head: bytes, suffix: str, rows: RowReader, survey: Survey, limit: DecodingLimit
) -> Iterator[Row]:
    if head.startswith(ARROW_STREAM_MAGIC):
        survey.is_table = True
        batches = _import_pyarrow("an Arrow file").ipc.open_stream(BatchCheckingStream(source, limit))
        yield from iter_batch_rows(batches, select_columns(batches.schema, rows), rows, limit)
        return
    stream = io.BufferedReader(_Utf8Stream(_decompress(source, head), limit), HEAD_BYTES)
    head = stream.peek()
    check_head(head)
    survey.is_table = suffix in CSV_SUFFIXES or is_json(suffix, head)
    decoded: Iterator[Row]
    if not survey.is_table:
        decoded = plain_text.TextSplitter(suffix, legacy=rows.legacy).iter_stream(stream)
    elif suffix in CSV_SUFFIXES:
        decoded = iter_csv_rows(stream, suffix, rows)
    elif has_json_lines(suffix, head):
        decoded = iter_json_lines(stream, rows)
    else:
        decoded = iter_json_values(stream, rows)
    for row in decoded:
        limit.spend(OBJECT_COST)
        yield row


class _Utf8Stream(io.RawIOBase):
    """Converts a stream that starts with a byte order mark to UTF-8, and passes any other on unchanged.

    All text counts against `limit` here, because blank lines and overlong ones take time without giving a row.
    """

    def __init__(self, source: IO[bytes], limit: DecodingLimit) -> None:
        self._limit = limit
        # UTF-8 is not decoded here, so that an invalid byte costs only its row.
        head = source.read(HEAD_BYTES).removeprefix(codecs.BOM_UTF8)
        self._blocks: Iterator[bytes] = chain([head], iter(lambda: source.read(HEAD_BYTES), b""))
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


def _iter_parquet(file: PageCheckingFile, offsets: range, rows: RowReader, survey: Survey) -> Iterator[Row]:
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
    selection = _select(table, rows)
    groups = [table.metadata.row_group(number) for number in range(table.num_row_groups)]

    # The row groups are assumed to fill the file in proportion to their decoded sizes. Positions are multiplied by the
    # total of those sizes, so that they stay integers.
    sizes = [max(1, group.total_byte_size) for group in groups]
    total = sum(sizes)
    if survey.windows:
        ends = [file.num_bytes * end // total for end in accumulate(sizes)]
        yield from _sample_row_groups(file, table, [0, *ends], selection, rows, survey)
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
            yield from islice(
                _iter_row_group(file, table, number, selection, rows, BATCH_ROWS, limit), first_row, end_row
            )


class _Selection(NamedTuple):
    """What is downloaded of a Parquet file. Without the columns for the text, that is everything.

    Attributes:
        leaves: The numbers of the arrays in which those columns are stored. A nested column has several.
    """

    columns: Columns | None
    names: list[str]
    leaves: list[int]


def _select(table: Any, rows: RowReader) -> _Selection:
    schema = table.schema_arrow
    columns = select_columns(schema, rows)
    names = list(schema.names) if columns is None else columns.names
    wanted = set(names)
    leaves = [index for index, path in enumerate(table.reader.column_paths) if path[0] in wanted]
    return _Selection(columns, names, leaves)


def _list_chunks(table: Any, number: int, leaves: list[int]) -> list[Chunk]:
    """Return the metadata of the parts of a row group that hold these leaves."""
    if not leaves:
        raise DataError("a Parquet file without any values in its columns")
    # `group.column` aborts the whole process if the metadata is invalid. The reader checks the same, but raises an
    # exception. With a batch of no rows, it downloads and decodes nothing.
    next(table.reader.iter_batches(0, [number], leaves, use_threads=False), None)
    group = table.metadata.row_group(number)
    return [Chunk(group.column(index), table.schema.column(index)) for index in leaves]


def _iter_row_group(
    file: PageCheckingFile,
    table: Any,
    number: int,
    selection: _Selection,
    rows: RowReader,
    max_batch_rows: int,
    limit: DecodingLimit,
) -> Iterator[Row]:
    # pyarrow decodes a whole batch before its cost can be counted, so that is first estimated from the footer.
    chunks = _list_chunks(table, number, selection.leaves)
    page_bytes = sum(chunk.metadata.total_uncompressed_size for chunk in chunks)
    limit.check(page_bytes + sum(chunk.value_cost * chunk.metadata.num_values for chunk in chunks))
    file.watch(chunks, limit)
    mean_row_bytes = max(0, page_bytes) // max(1, table.metadata.row_group(number).num_rows)

    def iter_batches() -> Iterator[Any]:
        """The first batch has one row. Reading that shows the true sizes of the dictionaries."""
        for batch in table.iter_batches(1, row_groups=[number], columns=selection.names, use_threads=False):
            yield batch
            file.start_batch()
            row_bytes = 1 + mean_row_bytes + file.dictionary_bytes
            batch_rows = min(limit.remaining, tables.MIN_BATCH_BYTES) // row_bytes
            table.reader.set_batch_size(max(1, min(batch_rows, max_batch_rows)))

    return iter_batch_rows(iter_batches(), selection.columns, rows, limit)


def _sample_row_groups(
    file: PageCheckingFile, table: Any, starts: list[int], selection: _Selection, rows: RowReader, survey: Survey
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
        chunks = _list_chunks(table, number, selection.leaves)
        column_bytes = sum(chunk.metadata.total_compressed_size for chunk in chunks)
        num_rows = max(1, math.ceil(group.num_rows * num_bytes / max(1, min(column_bytes, group_bytes))))
        limit.extend(group_bytes)
        for row in islice(
            _iter_row_group(file, table, number, selection, rows, min(num_rows, BATCH_ROWS), limit), num_rows
        ):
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
