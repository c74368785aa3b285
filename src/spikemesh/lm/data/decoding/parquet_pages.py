"""Count what the pages of a Parquet file will cost, before pyarrow decodes them.

pyarrow allocates whatever a page's header claims, which can be 2 GB regardless of the footer. It also decodes at least
one whole row, and a list in that row can repeat a long string at a cost of less than a bit each time. The repeats in
lists are therefore measured here. See https://parquet.apache.org/docs/file-format/data-pages/encodings/.
"""

from __future__ import annotations

import copy
import io
from bisect import bisect_left, insort
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError
from spikemesh.lm.data.decoding.tables import MARK_COST, DecodingLimit, check_batch_size
from spikemesh.lm.data.files import RangeFile
from spikemesh.utils.files.parquet_header import PageHeader, read_page_header, read_varint, read_zigzag

HEADER_READ_BYTES = 256
MAX_REPEATED_BYTES = 512 << 20
"""The most text that the lists of one row group may take from dictionaries or from earlier strings."""

# Parquet's encodings.
RLE = 3
DICTIONARY_ENCODINGS = (2, 8)
DELTA_BYTE_ARRAY = 7

Integers = npt.NDArray[np.int64]


@dataclass
class Chunk:
    """The part of a row group that holds one leaf of the schema.

    Attributes:
        metadata: pyarrow's `ColumnChunkMetaData`.
        leaf: pyarrow's `ColumnSchema`.
        entry_sizes: The size of each string in the dictionary, once that has been read.
    """

    metadata: Any
    leaf: Any
    entry_sizes: Integers | None = None

    @property
    def value_cost(self) -> int:
        """A value of a fixed size takes that much memory, even if it is null."""
        return MARK_COST + (int(self.leaf.length) if self.leaf.physical_type == "FIXED_LEN_BYTE_ARRAY" else 0)

    @property
    def is_in_list(self) -> bool:
        return bool(self.leaf.max_repetition_level)

    def may_repeat(self, header: PageHeader) -> bool:
        uses_dictionary = header.is_dictionary or header.encoding in DICTIONARY_ENCODINGS
        is_text = self.leaf.physical_type == "BYTE_ARRAY"
        return is_text and (header.encoding == DELTA_BYTE_ARRAY or (uses_dictionary and self.is_in_list))

    def measure_repeats(self, header: PageHeader, stored: bytes) -> int:
        """Return the bytes of text that a page takes from the dictionary, or from the starts of earlier strings."""
        page = io.BytesIO(self._decompress(header, stored))
        if header.is_dictionary:
            self.entry_sizes = np.fromiter((_skip_string(page) for _ in range(header.num_values)), np.int64)
            return 0
        max_levels = self.leaf.max_repetition_level, self.leaf.max_definition_level
        for encoding in compress(header.level_encodings, max_levels):  # Levels that can only be 0 are not stored.
            if encoding != RLE:
                raise ValueError("a page has levels in an obsolete encoding")
            _skip_string(page)
        if header.encoding == DELTA_BYTE_ARRAY:
            return _sum_deltas(page, header.num_values)
        if self.entry_sizes is None:
            raise ValueError("a page refers to a missing dictionary")
        return _sum_entries(page, header.num_values, self.entry_sizes) if len(self.entry_sizes) else 0

    def _decompress(self, header: PageHeader, stored: bytes) -> bytes:
        import pyarrow as pa

        data = stored[header.level_bytes :]
        codec = self.metadata.compression
        if codec == "UNCOMPRESSED" or not header.is_compressed or not data:
            return data
        size = header.decoded_bytes - header.level_bytes
        return bytes(pa.decompress(data, size, "lz4_raw" if codec == "LZ4" else codec, asbytes=True))


def _skip_string(page: io.BytesIO) -> int:
    """Skip bytes that follow their size, and return that size."""
    size = int.from_bytes(page.read(4), "little")
    page.seek(size, io.SEEK_CUR)
    return size


def _unpack(page: io.BytesIO, count: int, width: int) -> Integers:
    """Read `count` integers of `width` bits. Those beyond the end of the page are 0."""
    if width > 32:
        raise ValueError("a page has integers of more than 32 bits")
    data = np.frombuffer(page.read((count * width + 7) // 8).ljust(1, b"\0"), np.uint8)
    bits = np.unpackbits(data, count=count * width, bitorder="little").reshape(count, width)
    values = np.zeros(count, np.int64)
    for position in range(width):
        values |= bits[:, position].astype(np.int64) << position
    return values


def _sum_entries(page: io.BytesIO, count: int, sizes: Integers) -> int:
    """Add up the `sizes` at up to `count` indices, which are stored in runs. Nulls count, but have no index."""
    end = len(page.getvalue())
    width = int.from_bytes(page.read(1))
    total = 0
    while count > 0 and page.tell() < end:
        length, is_packed = divmod(read_varint(page), 2)
        length = min(count, 8 * length if is_packed else length)
        if length == 0:
            break
        if is_packed:
            total += int(sizes.take(_unpack(page, length, width), mode="clip").sum())
        else:
            index = int.from_bytes(page.read((width + 7) // 8), "little")
            total += length * int(sizes[min(index, len(sizes) - 1)])
        count -= length
    return total


def _sum_deltas(page: io.BytesIO, max_count: int) -> int:
    """Add up 32-bit integers that are stored as their differences, in blocks that consist of miniblocks."""
    block_size, num_miniblocks, count = (read_varint(page) for _ in range(3))
    if not 0 < 32 * num_miniblocks <= block_size:
        raise ValueError("a page has invalid blocks")
    value = read_zigzag(page) % (1 << 32)
    total = value
    count = min(count, max_count) - 1
    while count > 0:
        min_delta = read_zigzag(page) % (1 << 32)
        for width in page.read(num_miniblocks):
            if count > 0:
                deltas = _unpack(page, min(count, block_size // num_miniblocks), width) + min_delta
                values = (value + deltas.cumsum()) % (1 << 32)
                total += int(values.sum())
                value = int(values[-1])
                count -= len(values)
    return total


class _NextPage(NamedTuple):
    """Where a chunk continues, and how many of its values are still to come."""

    offset: int
    num_values: int
    chunk_index: int
    is_first: bool = False


class PageCheckingFile(RangeFile):
    """Passes reads on to a Parquet file, and raises an exception if they contain the header of too costly a page.

    Attributes:
        dictionary_bytes: The size of the dictionaries outside lists. Each row may refer to a string that fills one.
    """

    def __init__(self, file: RangeFile) -> None:
        super().__init__(self._read_and_check, file.num_bytes)
        self._file = file
        self.watch([], DecodingLimit(0))

    def watch(self, chunks: Iterable[Chunk], limit: DecodingLimit) -> None:
        """Check the pages of these chunks from now on. Together, they may cost what remains of `limit`."""
        self._limit = copy.copy(limit)  # The caller counts the decoded rows, which must not count twice.
        self._chunks = list(chunks)
        self._num_repeated_bytes = 0
        self.dictionary_bytes = 0
        self.start_batch()
        self._next_pages: list[_NextPage] = []  # They are sorted.
        for index, chunk in enumerate(self._chunks):
            metadata = chunk.metadata
            starts_with_dictionary = 0 < (metadata.dictionary_page_offset or 0) < metadata.data_page_offset
            offset = metadata.dictionary_page_offset if starts_with_dictionary else metadata.data_page_offset
            insort(self._next_pages, _NextPage(offset, metadata.num_values, index, is_first=True))

    def start_batch(self) -> None:
        """Note that pyarrow has returned a batch. The pages that it reads until the next may all be in that one."""
        self._batch_cost = 0
        self._batch_stored_bytes = 0

    def _read_and_check(self, offset: int, num_bytes: int) -> bytes:
        self._file.seek(offset + num_bytes)  # An error names the position before which the damage lies.
        data = self._file.read_at(offset, num_bytes)

        def read_part(start: int, size: int) -> bytes:
            """Only a page that continues after `data` needs another request."""
            return data[start - offset : start - offset + size] or self._file.read_at(start, size)

        stream = io.BufferedReader(RangeFile(read_part, self.num_bytes), HEADER_READ_BYTES)
        index = bisect_left(self._next_pages, offset, key=lambda page: page.offset)
        while index < len(self._next_pages) and self._next_pages[index].offset < offset + len(data):
            page = self._next_pages.pop(index)
            if page.num_values <= 0:
                continue
            chunk = self._chunks[page.chunk_index]
            stream.seek(page.offset)
            header = read_page_header(stream)
            end = stream.tell() + header.stored_bytes
            if header.is_dictionary and not page.is_first:  # It would come after the size of a batch was chosen.
                raise ValueError("a dictionary follows another page")
            if header.is_dictionary and not chunk.is_in_list:
                self.dictionary_bytes += max(header.stored_bytes, header.decoded_bytes)
            self._batch_stored_bytes += header.stored_bytes
            self._count_in_batch(max(header.stored_bytes, header.decoded_bytes) + chunk.value_cost * header.num_values)
            if chunk.may_repeat(header):
                count = self._count_repeats if chunk.is_in_list else self._count_in_batch
                count(chunk.measure_repeats(header, stream.read(header.stored_bytes)))
            num_values = page.num_values if header.is_dictionary else page.num_values - header.num_values
            insort(self._next_pages, _NextPage(end, num_values, page.chunk_index))
        return data

    def _count_in_batch(self, cost: int) -> None:
        self._limit.spend(cost)
        self._batch_cost += cost
        check_batch_size(self._batch_cost, min(self._batch_stored_bytes, self.num_bytes))

    def _count_repeats(self, num_bytes: int) -> None:
        self._limit.spend(num_bytes)
        self._num_repeated_bytes += num_bytes
        if self._num_repeated_bytes > MAX_REPEATED_BYTES:
            raise DataError(
                f"the lists of one row group repeat more than {MAX_REPEATED_BYTES >> 20} MiB of text; write it with "
                "smaller row groups"
            )
