"""Read the text in one column of a table: JSON Lines or JSON, or, through pyarrow, Parquet or Arrow.

`discovery` picks a parser (`JSON_PARSERS` or `iter_columnar_rows`), which yields the rows, and `read_column` turns each
row into a text. A null value gives an empty text. A `DataError` from here has only the reason, and the caller adds the
file name.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from spikemesh.errors import DataError
from spikemesh.lm.data.documents import FileSlice
from spikemesh.lm.data.extraction import import_pyarrow

PARQUET_MAGIC = b"PAR1"
ARROW_STREAM_MAGIC = b"\xff\xff\xff\xff"
FEATHER_MAGIC = b"ARROW1\0\0"
COLUMNAR_MAGICS = (PARQUET_MAGIC, ARROW_STREAM_MAGIC)

MAX_LISTED_COLUMNS = 8

_NOT_TEXT = object()
"""Stands for a missing column, which is an error, unlike a null value."""


def read_column(rows: Iterable[object], column: str) -> Iterator[str]:
    """Yield the text in `column` of each row. A row that is None, a string or a list of chat turns is used whole."""
    for number, row in enumerate(rows, 1):
        yield read_row(row, column, f"row {number}")


def read_row(row: object, column: str, description: str) -> str:
    """Return the text in `column` of a row. If there is none, raise a `DataError` that starts with `description`."""
    text = _to_text(row.get(column, _NOT_TEXT) if isinstance(row, Mapping) else row)
    if text is None:
        raise _explain_missing_text(row, description, column)
    return text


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
    is_content_part = "type" in item or "text" in item
    return _to_text(item.get("text")) if is_content_part else None


def _explain_missing_text(row: object, description: str, column: str) -> DataError:
    problem = f"{description} has no text in the column {column!r}"
    if not isinstance(row, Mapping):
        return DataError(f"{problem}. Each row must be an object with a text field.")
    names = ", ".join(map(repr, list(row)[:MAX_LISTED_COLUMNS]))
    problem = f"{problem} (its columns are {names})."
    lengths = {name: len(text) for name, value in row.items() if (text := _to_text(value))}
    if lengths:
        longest = max(lengths, key=lengths.__getitem__)
        return DataError(problem, hint=f"Select one, such as {longest!r} (--column).")
    if "input_ids" in row:
        return DataError(f"{problem} The dataset is tokenized, but a run has its own tokenizer. Use the original text.")
    return DataError(problem, hint="Select a column of strings or chat turns (--column).")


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


JSON_PARSERS = {".jsonl": _iter_json_lines, ".ndjson": _iter_json_lines, ".json": _iter_json}

PANDAS_READERS = {".csv": "read_csv", ".tsv": "read_table", ".feather": "read_feather"}
"""The tables that spikemesh does not read, each with the pandas function that does."""

TABLE_SUFFIXES = frozenset({*JSON_PARSERS, *PANDAS_READERS, ".parquet", ".arrow"})


def check_table_format(suffix: str, head: bytes) -> None:
    """Refuse a table that must be converted first, so that it is not taken for plain text."""
    reader = "read_feather" if head.startswith(FEATHER_MAGIC) else PANDAS_READERS.get(suffix)
    if reader is not None:
        raise DataError(
            "CSV, TSV and Feather tables must be converted first. Replace OLD with the file's name, and run "
            f"`import pandas; pandas.{reader}('OLD').to_json('NEW.jsonl', orient='records', lines=True)`"
        )


def iter_columnar_rows(path: Path, head: bytes, column: str) -> Iterator[object]:
    """Yield the rows of a Parquet file or an Arrow stream that starts with `head`.

    The other columns are read only if `column` is missing, so that the error can suggest one of them.
    """
    pyarrow = import_pyarrow("a Parquet or Arrow file")
    from pyarrow import ipc, parquet

    try:
        with path.open("rb") as file:
            if head.startswith(PARQUET_MAGIC):
                table = parquet.ParquetFile(file)
                names = table.schema_arrow.names
                batches = table.iter_batches(columns=[column] if column in names else None, batch_size=1024)
            else:
                batches = ipc.open_stream(file)
                names = batches.schema.names
            for batch in batches:
                if column not in names:  # One whole row lets `read_column` raise that error.
                    yield from batch[:1].to_pylist()
                    continue
                values = batch.column(column)
                for value in values.to_pylist():
                    yield dict.fromkeys(names) | {column: decode_json(value, values.type)}
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        raise DataError(f"damaged ({error}); download or copy it again") from error


def decode_json(value: Any, data_type: Any) -> object:
    """Parse the values that have Arrow's JSON type. `datasets` uses it for chat turns whose layout varies."""
    if isinstance(value, list) and hasattr(data_type, "value_type"):
        return [decode_json(item, data_type.value_type) for item in value]
    if isinstance(value, dict) and data_type.num_fields:
        return {field.name: decode_json(value[field.name], field.type) for field in data_type}
    is_json = isinstance(value, str) and getattr(data_type, "extension_name", None) == "arrow.json"
    return json.loads(value) if is_json else value
