"""Check that a cached run is reused unless its inputs change or `--rerun` selects it."""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from benchmarks.common import cache

pytestmark = pytest.mark.long


def test_only_changed_or_selected_runs_are_measured_again(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(cache, "RESULTS", tmp_path)
    counter = count()

    def run(name: str, rerun: list[str] | None, steps: int = 10) -> int:
        value: int = cache.load_or_measure("f", name, {"steps": steps}, lambda: {"n": next(counter)}, rerun=rerun)["n"]
        return value

    assert [run("nano.prose", None), run("nano.prose", None), run("lstm.prose", None)] == [0, 0, 1]
    assert run("nano.prose", None, steps=20) == 2
    assert run("nano.prose", ["nano"], steps=20) == 3
    assert run("lstm.prose", ["nano"]) == 1
    assert run("lstm.prose", []) == 4
