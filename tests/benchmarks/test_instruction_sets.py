"""Check that per-instruction-set runs limit all libraries equally and keep the results of other sets."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks import ROOT
from benchmarks.common import instruction_sets
from spikemesh.kernels import native
from testbed.hang import HANG_S

SETS = native.instruction_sets
X86 = "avx2" in SETS

SCRIPT = """
import argparse, pathlib, sys
from benchmarks.common import instruction_sets, report
from benchmarks.common.report import Spread

report.RESULTS = instruction_sets.RESULTS = pathlib.Path(__file__).parent

def measure(report):
    import numpy, torch
    report.record("torch", torch.backends.cpu.get_cpu_capability(), "", note="")
    report.record("numpy", " ".join(numpy.show_config(mode="dicts")["SIMD Extensions"].get("found", [])), "", note="")
    ratio = Spread.from_ratios([4.0, 9.0, 8.0], [2.0, 3.0])
    report.at_least("ratio", ratio, "", target=instruction_sets.target_if_simd(report, 2.0), note="")

sys.exit(instruction_sets.run_per_instruction_set(__file__, argparse.ArgumentParser(), measure))
"""


def run_trial(folder: Path, *arguments: str) -> tuple[dict[str, dict[str, dict[str, object]]], str]:
    """Run the trial benchmark. Return its results by instruction set and name, and its stderr."""
    script = folder / "trial.py"
    script.write_text(SCRIPT)
    environment = {**os.environ, "ATEN_CPU_CAPABILITY": "default", "OPENBLAS_CORETYPE": "Prescott"}
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    command = [sys.executable, script, *arguments]
    process = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=False, env=environment)
    assert process.returncode == 0, process.stderr
    lines = [json.loads(line) for line in process.stdout.splitlines()]
    return {name: {line["name"]: line for line in lines if line["set"] == name} for name in SETS}, process.stderr


@dataclass(frozen=True)
class TrialResults:
    folder: Path
    by_set: dict[str, dict[str, dict[str, object]]]


@pytest.fixture(scope="module")
def trial(tmp_path_factory: pytest.TempPathFactory) -> TrialResults:
    """Run the trial for all instruction sets once, because each set starts a process that imports torch."""
    folder = tmp_path_factory.mktemp("trial")
    return TrialResults(folder, run_trial(folder, "--commit")[0])


@pytest.mark.long
def test_each_set_has_its_own_results_file(trial: TrialResults) -> None:
    by_set = trial.by_set
    assert all(set(lines) == {"torch", "numpy", "ratio"} for lines in by_set.values())
    for name, lines in by_set.items():
        document = json.loads((trial.folder / f"trial.{name}.json").read_text())
        assert document["set"] == name and document["hardware"]["cpu"] and f"--set {name}" in document["command"]
        assert document["results"] == list(lines.values())
        assert lines["ratio"]["spread"] == [2.0, 3.0] and lines["ratio"]["value"] == 2.5
        assert lines["ratio"]["target"] == (None if name == "generic" else 2.0)


@pytest.mark.long
@pytest.mark.skipif(not X86, reason="this CPU has only one instruction set")
def test_torch_and_numpy_are_limited(trial: TrialResults) -> None:
    by_set = trial.by_set
    assert by_set["avx2"]["torch"]["value"] == "AVX2" and by_set["generic"]["torch"]["value"] == "DEFAULT"
    assert "X86_V4" not in by_set["avx2"]["numpy"]["value"].split() and by_set["generic"]["numpy"]["value"] == ""
    if "avx512" in by_set:
        assert by_set["avx512"]["torch"]["value"] == "AVX512", "an inherited limit must be ignored"
    limits = json.loads((trial.folder / "trial.avx2.json").read_text())["limits"]
    assert limits["MKL_ENABLE_INSTRUCTIONS"] == "AVX2" and limits["OPENBLAS_CORETYPE"] == "Haswell"


def commit_ratio(folder: Path, value: float) -> None:
    document = {"date": "2026-01-02", "hardware": {"cpu": "Another"}, "set": SETS[-1]}
    document["results"] = [{"name": "ratio", "value": value}]
    (folder / f"trial.{SETS[-1]}.json").write_text(json.dumps(document))


@pytest.mark.long
def test_results_of_other_sets_are_kept_and_a_regression_is_reported(tmp_path: Path) -> None:
    commit_ratio(tmp_path, 3.1)
    committed = json.dumps({"set": "sve", "date": "2026-01-02", "hardware": {"cpu": "Another"}, "results": []})
    (tmp_path / "trial.sve.json").write_text(committed)
    by_set, stderr = run_trial(tmp_path, "--commit", "--set", SETS[-1])
    assert [name for name, lines in by_set.items() if lines] == [SETS[-1]]
    assert "trial: sve was not measured; its results are from 2026-01-02 on Another" in stderr
    assert (tmp_path / "trial.sve.json").read_text() == committed
    assert "ratio fell to 2.5 (2.0 to 3.0) from 3.1 (2026-01-02 on Another)" in stderr


def test_result_within_the_spread_is_no_regression(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(instruction_sets, "RESULTS", tmp_path)
    commit_ratio(tmp_path, 3.0)
    measured = {"name": "ratio", "value": 2.5, "unit": "", "spread": [2.0, 3.0]}
    instruction_sets.print_regressions("trial", SETS[-1], [measured])
    assert not capsys.readouterr().err
