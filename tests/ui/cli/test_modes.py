"""Tests of the list of subcommands, and of options that apply in only one mode of a subcommand."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.ui.cli.conftest import Run

REFUSALS = {
    "dashboard run --no-sample": "--sample/--no-sample applies only with --report",
    "dashboard run --force": "--force applies only with --report",
    "dashboard run --report a.html --bind 127.0.0.1:0": "--bind cannot be combined with --report",
    "config run --new-identity --unset relay": "--unset cannot be combined with --new-identity",
    "doctor --preset 25m": "--preset applies only with --bench",
    "doctor --device cpu": "--device applies only with --bench",
    "doctor --precision fp32": "--precision applies only with --bench",
    "doctor --micro-batch 0": "--micro-batch applies only with --bench",
    "doctor --steps 5": "--steps applies only with --bench",
    "doctor run --bench": "RUN cannot be combined with --bench",
    "doctor --bench --folder run": "--folder cannot be combined with --bench",
    "doctor --bench --bind 127.0.0.1:0": "--bind cannot be combined with --bench",
    "generate run -o a.svg": "--out/-o applies only with --watch",
    "generate run --force": "--force applies only with --watch",
    "generate run --watch --force": "--force applies only with --out/-o",
    "generate run --length 0": "--length 0 applies only with --watch",
    "generate run --watch --prompts -": "--prompts cannot be combined with --watch",
    "generate run --watch --stop x": "--stop cannot be combined with --watch",
    "generate run --watch --top-k 0": "--top-k cannot be combined with --watch",
    "generate run --watch --top-p 0.5": "--top-p cannot be combined with --watch",
    "generate run --watch --json": "--json cannot be combined with --watch",
}


@pytest.mark.parametrize(("command", "message"), REFUSALS.items(), ids=list(REFUSALS))
def test_option_of_another_mode_is_refused(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    code, _, err = run(*command.split())
    assert code == 2 and message in err
    assert not [*tmp_path.iterdir()]


def list_subcommands(help_text: str) -> str:
    return " ".join(re.findall(r"^  ([a-z]+)  ", help_text, re.MULTILINE))


def test_help_lists_the_subcommands(run: Run) -> None:
    assert list_subcommands(run("--help")[1]) == (
        "demo plan init join ticket site admin status dashboard pause resume stop config generate eval export merge "
        "verify inspect doctor"
    )
    assert list_subcommands(run("admin", "--help")[1]) == "invite steer sealer members log ban retract rollback sync"


def test_join_lists_the_common_options_first(run: Run) -> None:
    help_text = run("join", "--help")[1]
    flags = re.findall(r"^  (--[a-z-]+)", help_text, re.MULTILINE)
    assert flags[:6] == ["--data", "--folder", "--name", "--device", "--hours", "--dashboard"]
    assert "Common options:\n  --data " in help_text
