"""Tests for the event log, which is size-bounded JSON lines and never stops the node."""

from __future__ import annotations

import json
from pathlib import Path

from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.event_log import encode_event, log_event


def test_event_log_rotates_and_keeps_newest_events(tmp_path: Path) -> None:
    for number in range(200):
        log_event(tmp_path, Notice.warning(Code.PEER_DIVERGED, "diverged", peer=str(number)), max_bytes=2000)
    sizes = [path.stat().st_size for path in sorted(tmp_path.iterdir())]
    assert len(sizes) == 2 and max(sizes) < 2200
    lines = (tmp_path / "events.jsonl").read_text().splitlines()
    older = (tmp_path / "events.older.jsonl").read_text().splitlines()
    entries = [json.loads(line) for line in older + lines]
    assert [int(line["peer"]) for line in entries] == list(range(200 - len(entries), 200))
    assert all(line["event"] == Code.PEER_DIVERGED and line["time"].endswith("+00:00") for line in entries)


def test_event_log_loses_nothing_while_a_viewer_keeps_it_from_rotating(tmp_path: Path) -> None:
    event = Notice.info(Code.PEER_LOST, "lost")
    log_event(tmp_path, event)
    with (tmp_path / "events.jsonl").open("rb"):
        log_event(tmp_path, event, max_bytes=1)
    assert sum(len(path.read_bytes().splitlines()) for path in tmp_path.iterdir()) == 2


def test_event_log_ignores_write_errors(tmp_path: Path) -> None:
    log_event(tmp_path / "gone", Notice.info(Code.PEER_LOST, "lost"))
    (tmp_path / "events.jsonl").mkdir()
    log_event(tmp_path, Notice.info(Code.PEER_LOST, "lost"))


def test_line_has_the_code_the_level_and_the_fields() -> None:
    line = json.loads(encode_event(Notice.info(Code.PEER_CONNECTED, "connected", hint="Wave.", name="Ada")))
    del line["time"]
    assert line == {
        "event": "peer_connected",
        "level": "info",
        "count": 1,
        "name": "Ada",
        "message": "connected",
        "hint": "Wave.",
    }
