"""The help is short, and leads to every command and every option."""

from __future__ import annotations

import sys

import pytest

from spikemesh import __version__
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.ui.cli import SUBCOMMANDS
from spikemesh.utils.system.install import CHECK_OPTION
from tests.test_docs_examples import get_flags
from tests.ui.cli.conftest import Run


def test_help_of_join_fits_one_screen_and_hides_nothing(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    text = run("join", "--help")[1]
    lines = text.splitlines()
    assert len(lines) <= 35 and max(map(len, lines)) <= 80
    assert get_flags()["join"] - {"run"} <= set(text.split())
    assert "config --help" in text
    assert set(NodeConfig.__struct_encode_fields__) <= set(run("config", "--help")[1].split())


def test_help_and_version_of_the_program(run: Run) -> None:
    assert {*SUBCOMMANDS, "Exit"} <= set(run("--help")[1].split())
    assert run("--version") == (0, f"spikemesh {__version__}\n", "")


def test_installers_check_loads_the_compiled_modules(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run(CHECK_OPTION)[0] == 0
    monkeypatch.setitem(sys.modules, "iroh", None)
    code, _, err = run(CHECK_OPTION)
    assert code != 0 and "iroh" in err
