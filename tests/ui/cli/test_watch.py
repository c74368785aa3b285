"""Tests that `spikemesh generate --watch` rejects bad arguments before it loads a model, and suits the console."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.ui.cli.conftest import Run


@pytest.mark.parametrize(
    ("options", "code", "reason"),
    [
        (("-o", "x.pdf"), 2, "expected a file name that ends in .svg or .png, got x.pdf"),
        (("-o", "there.svg"), 11, "there.svg already exists"),
        (("gone",), 3, "there is no model file or run folder at gone"),
    ],
)
def test_invalid_arguments_are_rejected(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...], code: int, reason: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "there.svg").touch()
    actual_code, _, err = run("generate", "--watch", *options)
    assert actual_code == code and reason in err
    assert [path.name for path in tmp_path.iterdir()] == ["there.svg"]


@pytest.mark.parametrize("has_braille", [False, True])
def test_a_console_without_braille_gets_ascii(run: Run, monkeypatch: pytest.MonkeyPatch, has_braille: bool) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.delenv("WT_SESSION", raising=False)
    monkeypatch.delenv("TERM_PROGRAM", raising=False)
    monkeypatch.setenv("TERM", "xterm" if has_braille else "linux")
    if has_braille:
        monkeypatch.setenv("WT_SESSION", "1")
    code, out, _ = run("generate", "--watch", "--prompt", "Once", "--length", "0")
    assert code == 0 and out.isascii() != has_braille
