"""Decode the rows of a table, which is in JSON or in the batches of pyarrow, within limits.

A `DataError` from here has only the reason, and the caller adds the file name.
"""

from __future__ import annotations

import io
import json
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import IO, Any

from spikemesh.errors import DataError
from spikemesh.lm.data.decoding.encoding import REASON_NOT_UTF8, WrongEncoding
from spikemesh.lm.data.decoding.rows import Columns, Row, RowReader, explain_missing_text, note_unused

FEATHER_MAGIC = b"ARROW1\0\0"

MAX_ROW_BYTES = 32 << 20
MAX_ROW_VALUES = 1_000_000
"""The limits for a row of JSON. A parsed value such as `{}` takes over 20 times its size, so bytes do not suffice."""
REASON_TOO_LARGE = f"larger than {MAX_ROW_BYTES >> 20} MiB or {MAX_ROW_VALUES:,} values"

MAX_COST_PER_BYTE = 256
MIN_MAX_COST = 1 << 20
"""Decoding may cost this much per stored byte, and this much more per file. Ordinary text costs less than 20."""

MARKS = b"\n[{:,"
MARK_COST = 16
"""The cost of a byte that starts a line or a value of JSON, or of a value that pyarrow decodes."""

OBJECT_COST = 128
"""The cost of a row, or of a value that is converted from Arrow to Python."""

MAX_ROW_COST = 64 << 20
"""The limit for converting one row from Arrow to Python."""

MIN_BATCH_BYTES = 128 << 20
MAX_BATCH_BYTES = 1 << 30
BATCH_BYTES_PER_BYTE = 8
"""pyarrow may always decode the least of these at once, and up to the most if that is no more compressed than text."""

BATCH_ROWS = 256
JSON_BLOCK_BYTES = 64 << 10
JSON_START = re.compile(rb'\s*(\[\s*)?\{\s*"[^"\n]*"\s*:')
"""The start of an object or of an array of objects, up to the first value."""
JSON_ROW_START = re.compile(r"[^\s,]")


class BrokenArray(DataError):
    """Bad syntax has cost the rest of a JSON file, which is estimated to have `num_lost_rows`."""

    num_lost_rows = 1


class DecodingLimit:
    """What one reading of a file may still cost. Its methods raise `DataError` once that is exceeded.

    A few kilobytes of gzip or Parquet can stand for millions of lines, rows or values. The cost is counted in bytes of
    text, and not in seconds, so that all machines read the same rows.
    """

    def __init__(self, stored_bytes: int) -> None:
        self.remaining = MIN_MAX_COST + MAX_COST_PER_BYTE * stored_bytes
        self._remaining_after_row = 0  # What is left once the current row has reached its own limit.

    def start_row(self) -> None:
        """Limit the cost until `end_row`, because a row must fit into memory whatever the size of its file."""
        self._remaining_after_row = max(0, self.remaining - MAX_ROW_COST)

    def end_row(self) -> None:
        self._remaining_after_row = 0

    def extend(self, stored_bytes: int) -> None:
        """Allow for the decoding of further bytes of the file."""
        self.remaining += MAX_COST_PER_BYTE * stored_bytes

    def check(self, cost: int) -> None:
        if cost > self.remaining:
            raise DataError(
                "it decodes to far more than text of its size does; remove its blank or repeated rows, or convert it "
                "to JSON Lines without compression"
            )
        if cost > self.remaining - self._remaining_after_row:
            raise DataError(f"a row decodes to more than {MAX_ROW_COST >> 20} MiB; split it into several rows")

    def spend(self, cost: int) -> None:
        self.check(cost)
        self.remaining -= cost

    def spend_on_text(self, text: bytes) -> None:
        """Count text that is about to be split into lines or parsed as JSON."""
        num_marks = len(text) - len(text.translate(None, MARKS))
        self.spend(len(text) + MARK_COST * num_marks)


def check_batch_size(decoded_bytes: int, stored_bytes: int) -> None:
    """Raise `DataError` if pyarrow is about to decode too much at once. Padding a file raises only `DecodingLimit`."""
    max_bytes = min(MIN_BATCH_BYTES + BATCH_BYTES_PER_BYTE * stored_bytes, MAX_BATCH_BYTES)
    if decoded_bytes > max_bytes:
        raise DataError(
            f"it decodes to more than {max_bytes >> 20} MiB at once; write it with smaller row groups or batches"
        )


JSON_SUFFIXES = frozenset({".jsonl", ".ndjson", ".json"})
CSV_SUFFIXES = frozenset({".csv", ".tsv"})
TABLE_SUFFIXES = frozenset({*JSON_SUFFIXES, *CSV_SUFFIXES, ".feather", ".parquet", ".arrow"})


def check_table_format(suffix: str, head: bytes) -> None:
    """Refuse a table that must be converted first, so that it is not taken for plain text."""
    if head.startswith(FEATHER_MAGIC) or suffix == ".feather":
        raise DataError(
            "Feather tables must be converted first. Replace OLD with the file's name, and run "
            "`import pandas; pandas.read_feather('OLD').to_json('NEW.jsonl', orient='records', lines=True)`"
        )


def is_json(suffix: str, head: bytes) -> bool:
    """Tell JSON from plain text by a file's extension, or else by its first bytes."""
    if suffix in JSON_SUFFIXES:
        return True
    if suffix == ".txt" or not JSON_START.match(head):
        return False
    first_line, newline, rest = head.lstrip().partition(b"\n")
    if not newline:  # The first row may be longer than `head`.
        return True
    try:
        json.loads(first_line)
    except (ValueError, RecursionError):
        return False
    return rest.lstrip()[:1] in (b"{", b"")


def has_json_lines(suffix: str, head: bytes) -> bool:
    """Return whether a JSON file has a row in each line, and not an array or indented objects. Names often mislead."""
    first_line, newline, _ = head.lstrip().partition(b"\n")
    first_line = first_line.rstrip()
    if suffix in (".jsonl", ".ndjson"):
        return first_line not in (b"{", b"[")
    return first_line.startswith(b"{") and (not newline or first_line.endswith(b"}"))


def iter_json_lines(stream: IO[bytes], rows: RowReader, start: int = 0, stop: int = sys.maxsize) -> Iterator[Row]:
    """Yield the rows of the lines that begin before the offset `stop`. `stream` is at the offset `start`."""
    offset = start
    number = 0
    while offset < stop and (line := stream.readline(MAX_ROW_BYTES)):
        number += 1
        if not line.isspace():
            row = _read_json_line(line, rows)
            if isinstance(row, DataError):  # Only a reader that has started at the top knows the number of a line.
                row = add_place(row, f"the line at byte {offset}" if start else f"line {number}")
            yield row
        offset += len(line)
        while line and not line.endswith(b"\n"):  # Skip the rest of a line that is too long.
            line = stream.readline(JSON_BLOCK_BYTES)
            offset += len(line)


def _read_json_line(line: bytes, rows: RowReader) -> Row:
    try:
        if len(line) >= MAX_ROW_BYTES:
            return DataError(REASON_TOO_LARGE)
        text = line.decode().removeprefix("\ufeff")
        if _has_too_many_values(text):
            return DataError(REASON_TOO_LARGE)
        return rows.read(json.loads(text))
    except UnicodeDecodeError:
        return WrongEncoding(REASON_NOT_UTF8)
    except (ValueError, RecursionError):
        return DataError("not JSON, or cut short. Each line must be one JSON object.")


def iter_json_values(stream: IO[bytes], rows: RowReader) -> Iterator[Row]:
    """Yield the rows of a JSON array, or of objects that follow each other. Only one is parsed at a time."""
    source = io.TextIOWrapper(stream, "utf-8")
    decoder = json.JSONDecoder()
    text = source.read(JSON_BLOCK_BYTES).lstrip()
    is_array = text.startswith("[")
    position = 1 if is_array else 0
    number = 1
    num_parsed_chars = 0
    while True:
        row_start = JSON_ROW_START.search(text, position)
        position = row_start.start() if row_start else len(text)
        if is_array and text.startswith("]", position):
            break
        try:
            row, position = decoder.raw_decode(text, position)
        except json.JSONDecodeError as error:
            reason = error.msg.removesuffix(" at").removesuffix(" starting")
        else:
            yield add_place(rows.read(row), f"row {number}")
            number += 1
            continue

        # The row may only be incomplete so far. Doubling its text keeps the time for all attempts linear.
        num_parsed_chars += position
        text = text[position:]
        position = 0
        more = source.read(max(JSON_BLOCK_BYTES, min(len(text), MAX_ROW_BYTES - len(text))))
        if not more and not text and not is_array:
            return
        text += more
        if not more:
            remedy = "If it is plain text, rename it to .txt." if number == 1 else "Repair it to use the later rows."
            broken = BrokenArray(f"row {number}: not JSON, or cut short ({reason}). {remedy}")
        elif len(text) > MAX_ROW_BYTES or _has_too_many_values(text):
            broken = BrokenArray(f"row {number}: not JSON ({reason}), or {REASON_TOO_LARGE}")
        else:
            continue
        broken.num_lost_rows = max(1, (number - 1) * len(text) // max(1, num_parsed_chars))
        raise broken
    if text[position + 1 :].strip() or source.read(JSON_BLOCK_BYTES).strip():
        raise DataError("it continues after its JSON array. If each line is a row, rename it to .jsonl.")


def _has_too_many_values(text: str) -> bool:
    """Bound the values in JSON without parsing it. Each follows one of four marks, which also count within strings."""
    return len(text) > MAX_ROW_VALUES and sum(map(text.count, "[{:,")) > MAX_ROW_VALUES


def add_place(row: Row, place: str) -> Row:
    return type(row)(f"{place}: {row.problem}", hint=row.hint) if isinstance(row, DataError) else row


def select_columns(schema: Any, rows: RowReader) -> Columns | None:
    """Choose among the columns of an Arrow schema. Those that belong to a conversation are read only beside one."""
    import pyarrow as pa

    columns = rows.select(schema.names)
    if columns is None or columns.prompts:
        return columns
    item_type = getattr(schema.field(columns.text).type, "value_type", None)
    if isinstance(item_type, (pa.StructType, pa.BaseExtensionType)):
        return columns
    note_unused(rows.unused, columns.names[1:])
    return Columns(columns.text)


def iter_batch_rows(
    batches: Iterable[Any], columns: Columns | None, rows: RowReader, limit: DecodingLimit
) -> Iterator[Row]:
    """Yield the rows of pyarrow's record batches. Raise `DataError` if they lack the columns, or exceed the limit."""
    import pyarrow as pa

    binary_types = {pa.StringArray: pa.binary(), pa.LargeStringArray: pa.large_binary()}
    for batch in batches:
        limit.spend(OBJECT_COST + batch.get_total_buffer_size())
        # pyarrow trusts the offsets in an Arrow file. Forged ones would make this process's memory a document.
        batch.validate(full=True)
        if columns is None:
            if batch.num_rows:
                limit.start_row()
                first_row = batch[:1].to_struct_array()[0]
                raise explain_missing_text(_convert_scalar(first_row, limit), rows.column)
            continue
        names = columns.names
        texts = batch.column(columns.text)
        if len(names) == 1 and type(texts) in binary_types:
            # These strings are valid UTF-8 and share no bytes, so they need neither decoding nor counting one by one.
            for start in range(0, len(texts), BATCH_ROWS):
                part = texts[start : start + BATCH_ROWS]
                limit.spend(OBJECT_COST * len(part))
                yield from (text or b"" for text in part.view(binary_types[type(texts)]).to_pylist())
            continue
        for scalars in zip(*map(batch.column, names), strict=True):
            limit.start_row()
            row = {name: _convert_scalar(scalar, limit) for name, scalar in zip(names, scalars, strict=True)}
            limit.end_row()
            yield rows.read_columns(row, columns)


def _convert_scalar(scalar: Any, limit: DecodingLimit, *, is_nested: bool = False) -> object:
    """Convert a value from Arrow to Python.

    `as_py` would do that without any limit, although a list of a billion nulls or of references to one long string
    takes hardly any space in Arrow.

    A struct has the fields of all rows, so a call of one tool has nulls for the arguments of all others. Structs that
    are nested in another one therefore lose their nulls.
    """
    import pyarrow as pa

    limit.spend(OBJECT_COST)
    if not scalar.is_valid:
        return None
    if isinstance(scalar, pa.StringScalar):  # It is counted first, because a `str` can take four times its size.
        buffer = scalar.as_buffer()
        limit.spend(buffer.size)
        return str(buffer, "utf-8")
    if isinstance(scalar, pa.StructScalar):
        fields = {name: _convert_scalar(item, limit, is_nested=True) for name, item in scalar.items()}
        return {name: value for name, value in fields.items() if value is not None or not is_nested}
    if isinstance(scalar, pa.MapScalar):
        return [(_convert_scalar(pair[0], limit), _convert_scalar(pair[1], limit)) for pair in scalar.values]
    if isinstance(scalar, pa.ListScalar):
        return [_convert_scalar(item, limit, is_nested=is_nested) for item in scalar.values]
    if isinstance(scalar, pa.ExtensionScalar) and scalar.type.extension_name == "arrow.json":
        limit.check(scalar.value.as_buffer().size)
        text = scalar.value.as_py()  # `datasets` uses this type for varying chat turns.
        limit.spend_on_text(text.encode())
        return json.loads(text)
    if isinstance(scalar, (pa.DictionaryScalar, pa.RunEndEncodedScalar, pa.UnionScalar, pa.ExtensionScalar)):
        return _convert_scalar(scalar.value, limit, is_nested=is_nested)

    value = scalar.as_py()
    if isinstance(value, bytes):
        limit.spend(len(value))
    if isinstance(value, bytes) and b"\0" not in value:  # Packed numbers can be valid UTF-8, but have zeros.
        with suppress(UnicodeDecodeError):
            return value.decode()
    return value
