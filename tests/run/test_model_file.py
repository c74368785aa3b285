"""Tests for exporting the merged model to a file."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.codec import read_tensor_file
from spikemesh.errors import CheckpointError
from spikemesh.files import write_file_atomic
from spikemesh.models import (
    ModelWeights,
    SpikingLM,
    to_dense_tensors,
    to_flat_tensors,
    write_model_file,
)
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_file import build_model, read_model_config
from spikemesh.store import Store


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A genesis, its initial weights, and a random parameter vector."""
    folder = RunFolder(tmp_path_factory.mktemp("run"))
    spikemesh.create(folder.path, preset="tiny")
    genesis = folder.read_genesis()
    with Store.open(folder.path) as store:
        initial_weights = read_tensor_file(store.blobs.get(genesis.init_hash))
    theta = np.random.default_rng(1).standard_normal(genesis.num_coordinates).astype(np.float32)
    return SimpleNamespace(genesis=genesis, initial_weights=initial_weights, theta=theta)


def test_run_with_other_masks_has_no_compact_form(run: Any, tmp_path: Path) -> None:
    config = read_model_config(run.genesis)
    assert ModelWeights.from_flat(config, run.theta, run.initial_weights).is_compact
    foreign = to_flat_tensors(SpikingLM(config.replace(mask_seed=5))) | {"theta0": run.theta}
    weights = ModelWeights.from_flat(config, run.theta, foreign)
    np.testing.assert_equal(weights.to_dense(), to_dense_tensors(build_model(run.genesis, foreign)))
    with pytest.raises(CheckpointError, match="no compact form"):
        write_model_file(tmp_path / "model", weights)
    assert not [*tmp_path.iterdir()]


def test_failed_streamed_write_keeps_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(ZeroDivisionError):
        write_file_atomic(path, (b"%d" % (1 // n) for n in (1, 0)))
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]
