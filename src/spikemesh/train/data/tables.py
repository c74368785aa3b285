"""Read the text in one column of a table: JSON Lines, JSON, CSV, Parquet or Arrow.

Each reader yields one text per row, which is empty for a null value. A reader raises `DataError` with only the reason,
and the caller adds the file name.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from spikemesh.errors import DataError
from spikemesh.train.data.documents import MAX_IN_MEMORY_BYTES, FileSlice
from spikemesh.train.data.extraction import import_pyarrow

PARQUET_MAGIC, ARROW_FILE_MAGIC, ARROW_STREAM_MAGIC = b"PAR1", b"ARROW1\0\0", b"\xff\xff\xff\xff"
COLUMNAR_MAGICS = (PARQUET_MAGIC, ARROW_FILE_MAGIC, ARROW_STREAM_MAGIC)

MAX_LISTED_COLUMNS = 8

_NOT_TEXT = object()


def read_column(rows: Iterable[object], column: str) -> Iterator[str]:
    """Yield the text in `column` of each row. A row that is None, a string or a list of chat turns has no columns."""
    for number, row in enumerate(rows, 1):
        text = _to_text(row.get(column, _NOT_TEXT) if isinstance(row, Mapping) else row)
        if text is None:
            raise DataError(f"row {number} has no text in the column {column!r}{_suggest_column(row)}")
        yield text


def _to_text(value: object) -> str | None:
    """Convert a string, a list of strings or a conversation to text. Return None for any other value."""
    if value is None or isinstance(value, str):
        return value or ""
    if not isinstance(value, list):
        return None
    parts = [_format_item(item) if isinstance(item, Mapping) else _to_text(item) for item in value]
    return None if None in parts else "\n".join(filter(None, parts))


def _format_item(item: Mapping[str, object]) -> str | None:
    """Format a chat turn in the OpenAI or ShareGPT layout, or one part of a turn's content."""
    for role, content in (("role", "content"), ("from", "value")):
        if role in item and (content in item or "tool_calls" in item):
            text = _to_text(item.get(content))
            return text and f"{item[role]}: {text}\n"
    return _to_text(item.get("text")) if "type" in item or "text" in item else None


def _suggest_column(row: object) -> str:
    if not isinstance(row, Mapping):
        return ". Each row must be an object with a text field."
    names = f" (its columns are {', '.join(map(repr, list(row)[:MAX_LISTED_COLUMNS]))})"
    lengths = {name: len(text) for name, value in row.items() if (text := _to_text(value))}
    if lengths:
        return f"{names}. Select one with --column, such as {max(lengths, key=lengths.__getitem__)!r}."
    if "input_ids" in row:
        return f"{names}. The dataset is tokenized, but the models read bytes. Use the original text."
    return f"{names}. Select a column of strings or chat turns with --column."


def _iter_json_lines(text: FileSlice) -> Iterator[object]:
    for number, line in enumerate(text.iter_lines(), 1):
        try:
            yield json.loads(line) if line.strip() else None
        except (ValueError, RecursionError) as error:
            raise DataError(f"line {number} is not JSON in UTF-8. Each line must be one JSON object.") from error


def _iter_json(text: FileSlice) -> Iterator[object]:
    """Yield the items of an array, or a single object. Many `.json` files hold JSON Lines instead."""
    if bytes(text[:1]) == b"{" and next(text.iter_lines()).rstrip().endswith(b"}"):
        yield from _iter_json_lines(text)
        return
    try:
        value = json.loads(bytes(text))
    except (ValueError, RecursionError) as error:
        raise DataError(f"not JSON ({error}). To use it as plain text, rename it to .txt.") from error
    yield from value if isinstance(value, list) else [value]


def _iter_csv(text: FileSlice) -> Iterator[object]:
    """Yield the rows below the header. The delimiter is the header's most frequent comma, tab or semicolon."""
    yield from _parse_csv(text, delimiter=max(",\t;", key=next(text.iter_lines()).decode(errors="replace").count))


def _iter_tsv(text: FileSlice) -> Iterator[object]:
    """Yield the rows below the header. Some tools quote fields as in CSV, and others treat quotes as text."""
    try:
        sum(1 for _ in _parse_csv(text, delimiter="\t"))
    except DataError:
        return _parse_csv(text, delimiter="\t", quoting=csv.QUOTE_NONE)
    return _parse_csv(text, delimiter="\t")


def _parse_csv(text: FileSlice, **dialect: Any) -> Iterator[object]:
    csv.field_size_limit(max(csv.field_size_limit(), MAX_IN_MEMORY_BYTES))
    reader = csv.DictReader((line.decode(errors="replace") for line in text.iter_lines()), strict=True, **dialect)
    try:
        for row in reader:
            if None in row:
                raise csv.Error("more fields than the header has")
            yield row
    except csv.Error as error:
        raise DataError(
            f"invalid table near line {reader.line_num} ({error}). Correct the quoting, or rename the file to .txt to "
            "use it as plain text."
        ) from error


ROW_PARSERS = {
    ".jsonl": _iter_json_lines,
    ".ndjson": _iter_json_lines,
    ".json": _iter_json,
    ".csv": _iter_csv,
    ".tsv": _iter_tsv,
}
"""The parser for each extension of a table that is stored as text."""

TABLE_SUFFIXES = frozenset({*ROW_PARSERS, ".parquet", ".arrow", ".feather"})


def iter_columnar_rows(path: Path, head: bytes, column: str) -> Iterator[object]:
    """Yield the rows of a Parquet or Arrow file that starts with `head`.

    The other columns are read only if `column` is missing, so that the error can suggest one of them.
    """
    pyarrow = import_pyarrow("a Parquet or Arrow file")
    try:
        with path.open("rb") as file:
            names, batches = _open_batches(file, head, column)
            for batch in batches:
                if column not in names:
                    yield from batch[:1].to_pylist()
                    continue
                values, row = batch.column(column), dict.fromkeys(names)
                yield from (row | {column: _decode_json(value, values.type)} for value in values.to_pylist())
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        raise DataError(f"damaged ({error}); download or copy it again") from error


def _open_batches(file: object, head: bytes, column: str) -> tuple[list[str], Iterable[Any]]:
    """Return a file's column names and its record batches."""
    from pyarrow import ipc, parquet

    if head.startswith(PARQUET_MAGIC):
        table = parquet.ParquetFile(file)
        names = table.schema_arrow.names
        return names, table.iter_batches(columns=[column] if column in names else None, batch_size=1024)
    if head.startswith(ARROW_FILE_MAGIC):
        reader = ipc.open_file(file)
        return reader.schema.names, map(reader.get_batch, range(reader.num_record_batches))
    stream = ipc.open_stream(file)
    return stream.schema.names, stream


def _decode_json(value: Any, data_type: Any) -> object:
    """Parse the values that have Arrow's JSON type. `datasets` uses it for chat turns whose layout varies."""
    if isinstance(value, list) and hasattr(data_type, "value_type"):
        return [_decode_json(item, data_type.value_type) for item in value]
    if isinstance(value, dict) and data_type.num_fields:
        return {field.name: _decode_json(value[field.name], field.type) for field in data_type}
    is_json = isinstance(value, str) and getattr(data_type, "extension_name", None) == "arrow.json"
    return json.loads(value) if is_json else value
