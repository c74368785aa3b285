"""A run folder in an unknown format is rejected with a one-line error and left unchanged."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from spikemesh.swarm.crdt.records import FORMAT
from tests.ui.cli.conftest import Run


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("subcommand", ["join", "status", "doctor", "generate"])
def test_unknown_format_is_rejected_without_changes(subcommand: str, tmp_path: Path, run: Run) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    (folder / "genesis.msgpack").write_bytes(msgspec.msgpack.encode({"format": FORMAT + 1}))
    (folder / "identity.key").write_bytes(bytes(range(32)))
    (folder / "state").write_bytes(b"a state in an unknown format")
    before = read_files(folder)
    code, _, err = run(subcommand, folder)
    assert code == 3
    assert f"this run has format {FORMAT + 1}" in err and err.count("\n") == 1
    assert read_files(folder) == before
