"""Count what the compressed batches of an Arrow stream will cost, before pyarrow decodes them.

pyarrow allocates whatever size a compressed buffer claims. Each message of a stream is a FlatBuffer, followed by a body
with the buffers. See https://github.com/apache/arrow/blob/main/format/Message.fbs.
"""

from __future__ import annotations

import io
import struct
from typing import IO, NamedTuple

from spikemesh.lm.data.decoding.tables import DecodingLimit, check_batch_size

CONTINUATION = b"\xff\xff\xff\xff"
VERSION_5 = 4
DICTIONARY_BATCH = 2
RECORD_BATCH = 3

# The numbers of the fields of a message, of a dictionary batch, and of a record batch.
VERSION, HEADER_TYPE, HEADER, BODY_BYTES, CUSTOM_METADATA = range(5)
DATA = 1
BUFFERS = 2
COMPRESSION = 3


class _Table(NamedTuple):
    """A table or a vector at `offset` in a FlatBuffer."""

    data: bytes
    offset: int

    def _read(self, code: str, offset: int) -> int:
        if offset < 0:
            raise ValueError("a message has a negative offset")
        return int(struct.unpack_from(f"<{code}", self.data, offset)[0])

    def find(self, field: int) -> int:
        """Return the offset of a field from the table's start, or 0 if it is absent."""
        offsets = self.offset - self._read("i", self.offset)
        entry = 4 + 2 * field
        return self._read("H", offsets + entry) if entry < self._read("H", offsets) else 0

    def get_number(self, field: int, code: str) -> int:
        return self._read(code, self.offset + self.find(field)) if self.find(field) else 0

    def get_table(self, field: int) -> _Table:
        if not self.find(field):
            raise ValueError("a message is incomplete")
        return _Table(self.data, self.offset + self.find(field) + self.get_number(field, "I"))

    def list_pairs(self) -> list[tuple[int, int]]:
        """Read a vector whose items are two 64-bit integers."""
        start = self.offset + 4
        return list(struct.iter_unpack("<qq", self.data[start : start + 16 * self._read("I", self.offset)]))


def _list_compressed_buffers(message: _Table) -> list[tuple[int, int]]:
    """Return the offset and the stored size of each in the message's body."""
    kind = message.get_number(HEADER_TYPE, "B")
    if kind not in (DICTIONARY_BATCH, RECORD_BATCH):
        return []
    batch = message.get_table(HEADER)
    if kind == DICTIONARY_BATCH:
        batch = batch.get_table(DATA)
    has_old_codec = message.get_number(VERSION, "h") < VERSION_5 and message.find(CUSTOM_METADATA)
    return batch.get_table(BUFFERS).list_pairs() if batch.find(COMPRESSION) or has_old_codec else []


class BatchCheckingStream(io.RawIOBase):
    """Passes reads on to an Arrow stream, and raises an exception at the start of too costly a message."""

    def __init__(self, source: IO[bytes], limit: DecodingLimit) -> None:
        self._source = source
        self._limit = limit
        self._checked = io.BytesIO()  # The start of the current message, which was taken from `source` to check it.
        self._num_unread_bytes = 0  # Of the current message. No read of pyarrow goes beyond one.
        self._dictionary_bytes = 0  # They stay in memory.

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        if size and self._num_unread_bytes <= 0:
            self._start_message()
        data = self._checked.read(size)
        data += self._source.read(size - len(data))
        self._num_unread_bytes -= len(data)
        return data

    def _start_message(self) -> None:
        prefix = self._source.read(4)
        if prefix == CONTINUATION:
            prefix += self._source.read(4)
        metadata = self._source.read(max(0, int.from_bytes(prefix[-4:], "little", signed=True)))
        body = b""
        body_bytes = 0
        if metadata:  # The end of the stream has none.
            message = _Table(metadata, int.from_bytes(metadata[:4], "little"))
            body_bytes = max(0, message.get_number(BODY_BYTES, "q"))
            if buffers := _list_compressed_buffers(message):
                body = self._source.read(body_bytes)
                self._check_body(body, buffers, is_dictionary=message.get_number(HEADER_TYPE, "B") == DICTIONARY_BATCH)
        self._checked = io.BytesIO(prefix + metadata + body)
        self._num_unread_bytes = len(prefix) + len(metadata) + body_bytes

    def _check_body(self, body: bytes, buffers: list[tuple[int, int]], *, is_dictionary: bool) -> None:
        # Each buffer starts with its decoded size, or with -1 if it is stored as it is.
        sizes = (int.from_bytes(body[start : start + 8], "little", signed=True) for start, size in buffers if size)
        num_bytes = sum(max(0, size) for size in sizes)
        self._limit.check(num_bytes)
        check_batch_size(self._dictionary_bytes + num_bytes, len(body))
        if is_dictionary:
            self._dictionary_bytes += num_bytes
