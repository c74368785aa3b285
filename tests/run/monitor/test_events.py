"""Tests for the event log, which is size-bounded JSON lines and never stops the node."""

from __future__ import annotations

import json
from pathlib import Path

from spikemesh.run.monitor.events import EventLog, NoPeersReachable, TrainingFinished, encode_event
from spikemesh.swarm.events import PeerDiverged


def test_event_log_rotates_and_keeps_newest_events(tmp_path: Path) -> None:
    listener = EventLog(tmp_path, max_bytes=2000)
    for number in range(200):
        listener(PeerDiverged(peer=str(number)))
    sizes = [path.stat().st_size for path in sorted(tmp_path.iterdir())]
    assert len(sizes) == 2 and max(sizes) < 2200
    lines = (tmp_path / "events.jsonl").read_text().splitlines()
    older = (tmp_path / "events.older.jsonl").read_text().splitlines()
    entries = [json.loads(line) for line in older + lines]
    assert [int(line["peer"]) for line in entries] == list(range(200 - len(entries), 200))
    assert all(line["event"] == "peer_diverged" and line["time"].endswith("+00:00") for line in entries)


def test_event_log_ignores_write_errors(tmp_path: Path) -> None:
    EventLog(tmp_path / "gone")(NoPeersReachable())
    (tmp_path / "events.jsonl").mkdir()
    EventLog(tmp_path)(NoPeersReachable())


def test_finished_message_notes_when_others_trained_all_rounds() -> None:
    assert "by other nodes, so none is left for you" in str(TrainingFinished(folder="my run", num_own_updates=0))
    message = str(TrainingFinished(folder="my run", num_own_updates=3))
    assert "by other nodes" not in message and "`spikemesh.generate('my run')`" in message


def test_logged_event_is_worded_for_the_command_line() -> None:
    entry = json.loads(encode_event(TrainingFinished(folder="my run", num_own_updates=3)))
    assert "`spikemesh generate 'my run'`" in entry["message"]
