"""The file that a node's events are kept in: lines of JSON, bounded, and never a reason to stop."""

from __future__ import annotations

import json
from pathlib import Path

from spikemesh.node.events import Diverged
from spikemesh.run.monitor.events import Alone, Done, EventFile


def test_the_newest_events_are_kept(tmp_path: Path) -> None:
    listener = EventFile(tmp_path, max_bytes=2000)
    for number in range(200):
        listener(Diverged(peer=str(number)))
    sizes = [path.stat().st_size for path in sorted(tmp_path.iterdir())]
    assert len(sizes) == 2 and max(sizes) < 2200
    lines = (tmp_path / "events.jsonl").read_text().splitlines()
    older = (tmp_path / "events.older.jsonl").read_text().splitlines()
    found = [json.loads(line) for line in older + lines]
    assert [int(line["peer"]) for line in found] == list(range(200 - len(found), 200))
    assert all(line["event"] == "diverged" and line["time"].endswith("+00:00") for line in found)


def test_a_disk_that_refuses_ends_nothing(tmp_path: Path) -> None:
    EventFile(tmp_path / "gone")(Alone())
    (tmp_path / "events.jsonl").mkdir()
    EventFile(tmp_path)(Alone())


def test_whoever_comes_when_all_is_done_hears_that_others_did_it() -> None:
    assert "by others, and none is left for you" in str(Done(folder="my run", num_own=0))
    said = str(Done(folder="my run", num_own=3))
    assert "others, and" not in said and "`spikemesh generate 'my run'`" in said
