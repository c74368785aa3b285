"""The log file that stores all events of a node, as lines of JSON."""

from __future__ import annotations

import datetime
from pathlib import Path

import msgspec

from spikemesh.notices import Notice

LOG_NAME = "events.jsonl"
ROTATED_LOG_NAME = "events.older.jsonl"
MAX_LOG_BYTES = 8 << 20
"""The size at which the event log is rotated."""


class EventLog:
    """An event listener that appends JSON lines to `events.jsonl` and rotates it to `events.older.jsonl`.

    Write errors are ignored, because losing a log line should not stop the node.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_LOG_BYTES) -> None:
        self._path = folder / LOG_NAME
        self._rotated_path = folder / ROTATED_LOG_NAME
        self._max_bytes = max_bytes

    def __call__(self, event: Notice) -> None:
        try:
            if self._path.exists() and self._path.stat().st_size >= self._max_bytes:
                self._path.replace(self._rotated_path)
            with self._path.open("ab") as file:
                file.write(encode_event(event))
        except (OSError, UnicodeError):
            pass


def encode_event(event: Notice) -> bytes:
    """Encode an event as one flat JSON object on one line, with the current time in UTC."""
    line = {
        "time": datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds"),
        "event": event.code,
        "level": event.level,
        "count": event.count,
        **event.fields,
        "message": event.text,
        "hint": event.hint,
    }
    return msgspec.json.encode(line) + b"\n"
