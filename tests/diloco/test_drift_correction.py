"""A guest's update is merged late or never, which must not look like a difference in the data."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from spikemesh.diloco.attached.training import AttachedTraining
from spikemesh.diloco.drift_correction import DriftCorrection
from spikemesh.diloco.outer.disagreement import Drift
from spikemesh.diloco.outer.file_vector import FileVector
from spikemesh.run.capacity import STATE_COPIES
from tests.diloco.outer.test_optimizer import get_live, make_noise, make_optimizer, move
from tests.swarm.crdt.builders import ADA, BO, FOUNDER, START, apply, make_pool


@pytest.mark.parametrize("is_different", [False, True])
def test_guest_whose_updates_are_in_no_pool_yet_disagrees_only_if_its_data_differs(
    tmp_path: Path, *, is_different: bool
) -> None:
    node: Any = SimpleNamespace(id=ADA, role="guest", ledger=SimpleNamespace(records=START))
    outer = make_optimizer(topk_fraction=1.0)
    correction = DriftCorrection(node, outer, tmp_path)
    start = get_live(outer).copy()
    others_target = start + make_noise(0)
    own_target = start + make_noise(1 if is_different else 0)
    records = START
    for seq in range(1, 5):
        records = apply(records, make_pool(FOUNDER, [BO], seq))
        merged = outer.merged[:]
        outer.rebase(merged + np.float32(0.03) * (others_target - merged))
        move(outer, 0.1 * (own_target - get_live(outer)))
        correction.correct_local_update(records)
        result = correction.record_update(outer.compute_update(2))
    assert result.disagrees == is_different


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
    assert 0 < num_bytes <= STATE_COPIES * AttachedTraining(description, "auto", None).state_bytes
