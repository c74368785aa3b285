"""A file of a later format is refused with the advice to upgrade, and is never taken for a damaged one."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import spikemesh
from spikemesh.diloco.rounds import saved_state
from spikemesh.errors import StoreError
from spikemesh.run.restore import points
from spikemesh.swarm.codec.checksum import append_checksum
from tests.compatibility import runs
from tests.compatibility.generate import ROOT
from tests.ui.cli.conftest import Run, run

__all__ = ["run"]


@pytest.fixture(autouse=True)
def samples(tmp_path: Path) -> Iterator[None]:
    with runs.enter_copy(ROOT / "3.1", tmp_path / "samples"):
        yield


def test_later_backup_file(run: Run) -> None:
    Path("later.backup").write_bytes(b"".join(append_checksum([b"spikemesh backup 10\nanything"])))
    code, _, error = run("recover", "later.backup", "new", "--yes")
    assert code == 7 and "has format 10" in error and "too old" in error


def test_later_restore_point(run: Run) -> None:
    (point,) = spikemesh.open("private").restore_points()
    with zipfile.ZipFile(point.path, "w") as archive:
        archive.writestr(points.SUMMARY, json.dumps({"format": points.FORMAT + 1}))
    code, _, error = run("export", point.path)
    assert code == 7 and "too old" in error and "damaged" not in error


@pytest.mark.long
def test_later_training_state_is_kept() -> None:
    (path,) = Path("private/optimizer").iterdir()
    seq = int(path.stem.partition("-")[2])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(saved_state, "FORMAT", saved_state.FORMAT + 1)
        saved_state.SavedStates(path.parent, rollback_id=0).save(seq, {"new": np.zeros(1)}, keep=seq)
    later = path.read_bytes()
    with pytest.raises(StoreError, match="too old"):
        runs.train_private()
    assert path.read_bytes() == later
