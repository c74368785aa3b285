"""Tests that `spikemesh simulate` prints its results and fails when an invariant is violated."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from spikemesh.cli import build_app
from spikemesh.errors import InvariantViolation
from spikemesh.sim import SCENARIOS


def run(*arguments: str) -> str:
    result = CliRunner().invoke(build_app("simulate"), ["simulate", *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_list_shows_all_scenarios() -> None:
    assert set(json.loads(run("--list", "--json"))) == set(SCENARIOS)
    assert all(name.split("-")[0] in run("--list") for name in SCENARIOS)


def test_results_are_printed_as_text_and_json() -> None:
    arguments = ("--scenario", "only-peer-leaves", "--nodes", "3", "--seed", "4")
    summary = json.loads(run(*arguments, "--json"))
    assert (summary["num_nodes"], summary["seed"], summary["num_acknowledged"]) == (3, 4, 8)
    output = run(*arguments)
    assert summary["trace"] in output and "convergence time (s)" in output and "{" not in output
    assert summary["set_digest"] in "".join(output.split())


@pytest.mark.parametrize("arguments", [("--scenario", "sunshine"), ("--scenario", "chaos", "--nodes", "2")])
def test_invalid_scenario_is_usage_error(arguments: tuple[str, ...]) -> None:
    result = CliRunner().invoke(build_app("simulate"), ["simulate", *arguments])
    assert result.exit_code == 2
    assert "scenario" in result.output


def test_invariant_violation_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.sim.history.History._compute_reference", lambda self, replica: 0)
    with pytest.raises(InvariantViolation):
        run("--scenario", "only-peer-leaves")
