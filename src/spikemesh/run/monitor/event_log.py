"""The log file that stores all events of a node, as lines of JSON."""

from __future__ import annotations

import contextlib
import datetime
import json
from collections.abc import Iterator
from pathlib import Path

from spikemesh.notices import Code, Notice
from spikemesh.utils.files.json_output import encode_json
from spikemesh.utils.files.os_errors import skip_if_in_use
from spikemesh.utils.system.files import read_file, rename

LOG_NAME = "events.jsonl"
ROTATED_LOG_NAME = "events.older.jsonl"
MAX_LOG_BYTES = 8 << 20
"""The size at which the event log is rotated."""


def log_event(folder: Path, event: Notice, max_bytes: int = MAX_LOG_BYTES) -> None:
    """Append an event to the log in `folder`. Errors are ignored, because a lost line should not stop the node."""
    path = folder / LOG_NAME
    with contextlib.suppress(OSError):
        if path.exists() and path.stat().st_size >= max_bytes:
            with skip_if_in_use(wait_s=0):
                rename(path, folder / ROTATED_LOG_NAME)
        with path.open("ab") as file:
            file.write(encode_event(event.with_folder(folder.absolute())))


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
    return encode_json(line) + b"\n"


def read_events(folder: Path) -> Iterator[Notice]:
    """Yield the events in the current log of `folder`, oldest first. Skip lines that a crash has cut short."""
    path = folder / LOG_NAME
    for line in read_file(path).splitlines() if path.exists() else ():
        with contextlib.suppress(ValueError, KeyError):
            fields = json.loads(line)
            del fields["time"]
            yield Notice(
                code=Code(fields.pop("event")),
                level=fields.pop("level"),
                count=fields.pop("count"),
                text=fields.pop("message"),
                hint=fields.pop("hint"),
                fields=fields,
            )
