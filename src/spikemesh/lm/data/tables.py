"""Take the text from a row of a table, which `formats` has decoded from JSON, Parquet or Arrow.

A column may hold strings, lists of strings or chat turns. A null value gives an empty text. A `DataError` from here has
only the reason, and the caller adds the file name.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from spikemesh.errors import DataError
from spikemesh.lm.tokenizer.protocol import Messages

FEATHER_MAGIC = b"ARROW1\0\0"

MAX_LISTED_COLUMNS = 8

SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}

_NOT_TEXT = object()
"""Stands for a missing column, which is an error, unlike a null value."""


class Conversation(NamedTuple):
    """The turns of a chat, and the text that stands for them if the model has no chat template."""

    messages: Messages
    plain_text: bytes


def read_row(row: object, column: str) -> bytes | Conversation:
    """Return the text in `column` of a row, or raise `DataError`. A row that is a string or a list is used whole."""
    value = row.get(column, _NOT_TEXT) if isinstance(row, Mapping) else row
    text = _to_text(value)
    if text is None:
        raise _explain_missing_text(row, column)
    data = text.encode(errors="replace")
    messages = list(map(_to_message, value)) if isinstance(value, list) else []
    return Conversation(messages, data) if data and messages and all(messages) else data


def _to_message(item: object) -> dict[str, object]:
    """Convert a chat turn to OpenAI's layout. The result is empty for anything else."""
    match item:
        case {"from": str(role), "value": content}:
            return {"role": SHAREGPT_ROLES.get(role, role), "content": _to_text(content)}
        case {"role": str(role), **fields} if "content" in fields or "tool_calls" in fields:
            # In Parquet, every turn has the fields of all turns, and a template would take a null for a tool call.
            present = {str(key): value for key, value in fields.items() if value is not None}
            return present | {"role": role, "content": _to_text(fields.get("content"))}
    return {}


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


def _explain_missing_text(row: object, column: str) -> DataError:
    problem = f"a row has no text in the column {column!r}"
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


JSON_SUFFIXES = frozenset({".jsonl", ".ndjson", ".json"})

PANDAS_READERS = {".csv": "read_csv", ".tsv": "read_table", ".feather": "read_feather"}
"""The tables that spikemesh does not read, each with the pandas function that does."""

TABLE_SUFFIXES = frozenset({*JSON_SUFFIXES, *PANDAS_READERS, ".parquet", ".arrow"})


def check_table_format(suffix: str, head: bytes) -> None:
    """Refuse a table that must be converted first, so that it is not taken for plain text."""
    reader = "read_feather" if head.startswith(FEATHER_MAGIC) else PANDAS_READERS.get(suffix)
    if reader is not None:
        raise DataError(
            "CSV, TSV and Feather tables must be converted first. Replace OLD with the file's name, and run "
            f"`import pandas; pandas.{reader}('OLD').to_json('NEW.jsonl', orient='records', lines=True)`"
        )


def decode_json(value: Any, data_type: Any) -> object:
    """Parse the values that have Arrow's JSON type. `datasets` uses it for chat turns whose layout varies."""
    if isinstance(value, list) and hasattr(data_type, "value_type"):
        return [decode_json(item, data_type.value_type) for item in value]
    if isinstance(value, dict) and data_type.num_fields:
        return {field.name: decode_json(value[field.name], field.type) for field in data_type}
    is_json = isinstance(value, str) and getattr(data_type, "extension_name", None) == "arrow.json"
    return json.loads(value) if is_json else value
