"""Tests that `spikemesh generate --watch` rejects bad arguments before it loads a model."""

from __future__ import annotations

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
