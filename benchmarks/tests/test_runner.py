"""Check `python -m benchmarks`: the listing, unknown names, and the files of committed results."""

from __future__ import annotations

import importlib
import subprocess
import sys

import pytest

from benchmarks import ROOT
from benchmarks.__main__ import find_benchmarks, main, read_summary
from testbed.hang import HANG_S

BENCHMARKS = find_benchmarks()


def test_listing_describes_every_benchmark_without_importing_torch() -> None:
    command = [sys.executable, "-X", "importtime", "-m", "benchmarks"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANG_S, check=True)
    lines = [line.split(maxsplit=1) for line in process.stdout.splitlines()]
    assert all([name, read_summary(path)] in lines for name, path in BENCHMARKS.items())
    assert "torch" not in process.stderr


def test_unknown_name_suggests_a_similar_one(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["benchmarks", "wires"])
    assert main() == 2
    assert "Unknown benchmark 'wires'. Did you mean wire?" in capsys.readouterr().err


@pytest.mark.parametrize("name", BENCHMARKS)
def test_benchmark_imports_and_has_committed_results(name: str) -> None:
    assert callable(importlib.import_module(f"benchmarks.{BENCHMARKS[name].parent.name}.{name}").main)
    paths = list((ROOT / "benchmarks" / "results").glob(f"{name}.*json"))
    # Only `gpu` needs hardware that a contributor may lack. The manual must say so exactly while it has no result.
    manual = (ROOT / "docs" / "benchmarks" / "index.md").read_text(encoding="utf-8")
    is_marked_unmeasured = name == "gpu" and "None of its rows has been measured" in manual
    assert bool(paths) != is_marked_unmeasured
