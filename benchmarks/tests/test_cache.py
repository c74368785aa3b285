"""Check that a cached run is reused unless its inputs change or `--rerun` selects it."""

from __future__ import annotations

import json
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks.common import cache
from benchmarks.common.report import Report


def test_only_changed_or_selected_runs_are_measured_again(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(cache, "RESULTS", tmp_path)
    counter = count()

    def run(name: str, rerun: list[str] | None, steps: int = 10) -> int:
        value: int = cache.load_or_measure("f", name, {"steps": steps}, lambda: {"n": next(counter)}, rerun=rerun)["n"]
        return value

    assert [run("nano.prose", None), run("nano.prose", None), run("lstm.prose", None)] == [0, 0, 1]
    assert run("nano.prose", None, steps=20) == 2
    monkeypatch.setattr(cache, "RERUN_BEFORE", cache._format_now())  # The next command begins.
    assert run("nano.prose", ["nano"], steps=20) == 3
    assert run("lstm.prose", ["nano"]) == 1
    assert run("lstm.prose", []) == run("lstm.prose", []) == 4


def test_report_names_the_commit_of_a_cached_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(cache, "RESULTS", tmp_path)
    monkeypatch.setattr("benchmarks.common.report.RESULTS", tmp_path)
    for commit in ("old", "new"):
        monkeypatch.setattr(cache, "describe_commit", Mock(return_value=commit))
        report = Report("script.py", arguments=["--commit"], silent=True)
        cache.load_or_measure("f", "run", {}, dict, rerun=None)
        report.finish()
        assert json.loads((tmp_path / "script.json").read_text())["run_commits"] == ["old"]
