"""The drift correction stays within the disk space that was planned for it."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from spikemesh.diloco.attached.training import AttachedTraining
from spikemesh.diloco.outer.disagreement import Drift
from spikemesh.diloco.outer.file_vector import FileVector
from spikemesh.run.costs.capacity import STATE_COPIES
from tests.diloco.outer.test_optimizer import make_noise, make_optimizer, move


def test_temporary_files_fit_in_the_disk_space_that_attach_plans(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker that cancels its drift has the most files."""
    vectors: list[FileVector] = []
    create = FileVector.__init__

    def create_and_count(vector: FileVector, size: int, folder: Path | None) -> None:
        create(vector, size, folder)
        vectors.append(vector)

    monkeypatch.setattr(FileVector, "__init__", create_and_count)
    outer = make_optimizer()
    drift = Drift(outer, tmp_path)
    move(outer, make_noise(0))
    result = outer.compute_update(2)
    outer.check_loss(result, lambda _: 1.0)
    drift.record_update(result)
    num_bytes = sum(vector.values.nbytes for vector in vectors)

    description: Any = SimpleNamespace(tensors=[SimpleNamespace(num_coordinates=outer.num_coordinates)])
    assert 0 < num_bytes <= STATE_COPIES * AttachedTraining(description, "auto").state_bytes
