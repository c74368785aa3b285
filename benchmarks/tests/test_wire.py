"""Check that the wire benchmark matches its committed results."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.common.report import Report
from testbed.hang import HANG_S

ROOT = Path(__file__).parents[2]


def test_wire_benchmark_matches_its_results() -> None:
    process = subprocess.run(
        [sys.executable, "-m", "benchmarks", "wire"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=HANG_S,
        check=False,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    lines = [json.loads(line) for line in process.stdout.splitlines()]
    committed: dict[str, Any] = json.loads((ROOT / "benchmarks" / "results" / "wire.json").read_text())
    sizes = {line["name"]: line["value"] for line in lines}
    assert {r["name"]: r["value"] for r in committed["results"] if r["name"] in sizes} == pytest.approx(sizes, rel=1e-3)
    assert committed["command"] == "python -m benchmarks wire --commit"


def test_missed_target_fails_the_benchmark(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("benchmarks.common.report.RESULTS", tmp_path / "results")
    report = Report("some/script.py", arguments=["--commit"])
    report.at_most("a", 1.0, "s", target=1.0, note="x")
    report.at_least("b", 1.0, "s", target=1.0, note="x")
    report.record("c", 123.456789, "s", note="x")
    assert report.finish() == 0
    report.at_most("d", 1.00001, "s", target=1.0, note="x")
    assert report.finish() == 1
    report = Report("some/script.py", arguments=["--commit"])
    report.at_least("e", float("nan"), "s", target=1.0, note="x")
    assert report.finish() == 1
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [line.get("holds") for line in lines] == [True, True, None, False, False]
    document = json.loads((tmp_path / "results" / "script.json").read_text())
    assert [line["name"] for line in document["results"]] == ["e"]
    assert document["command"] == "python -m benchmarks script --commit"
    assert {"cpu", "cores", "memory_bytes", "python", "numpy", "torch"} <= document["hardware"].keys()
