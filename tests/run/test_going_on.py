"""A new run goes on from a merged model: the same weights at the same synapses, or a sentence."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.codec import read_metadata, read_tensor_file, write_tensors
from spikemesh.errors import InvalidData
from spikemesh.run.config.presets import find_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_file import save_model
from spikemesh.store import Store
from spikemesh.train.config import TrainConfig
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process


def start_of(folder: RunFolder) -> dict[str, Any]:
    with Store.open(folder.path, create=False) as store:
        return read_tensor_file(store.blobs.get(folder.genesis().init_hash))


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A run with its merged model, whose weights are far from the start's."""
    folder = RunFolder(tmp_path_factory.mktemp("runs") / "old")
    spikemesh.create(folder.path, preset="tiny", rounds=7, overrides={"recipe.batch_size": 3})
    genesis, start = folder.genesis(), start_of(folder)
    theta = np.random.default_rng(1).standard_normal(genesis.num_coordinates).astype(np.float32)
    save_model(folder.model_path, genesis, start, theta, bytes(32))
    return SimpleNamespace(folder=folder, genesis=genesis, start=start, theta=theta)


def test_a_run_begins_with_the_weights_and_settings_of_another(trained: Any, tmp_path: Path, run: Run) -> None:  # noqa: F811
    spikemesh.create(tmp_path / "library", init_from=spikemesh.open(trained.folder.path), rounds=9)
    assert run("init", tmp_path / "command", "--from", trained.folder.path, "--rounds", 9)[0] == 0
    for name in ("library", "command"):
        new = RunFolder(tmp_path / name)
        start, genesis = start_of(new), new.genesis()
        assert np.array_equal(start.pop("theta0"), trained.theta)
        assert all(np.array_equal(mask, trained.start[key]) for key, mask in start.items())
        assert genesis.model == trained.genesis.model and genesis.tensors == trained.genesis.tensors
        assert genesis.recipe == {**trained.genesis.recipe, "num_rounds": 9}
        assert new.run_id() != trained.folder.run_id()


def test_a_model_file_has_no_recipe_so_that_is_a_presets(trained: Any, tmp_path: Path, run: Run) -> None:  # noqa: F811
    options = ("--preset", "140m", "--set", "model.sharpness=0.75")
    assert run("init", tmp_path / "new", "--from", trained.folder.model_path, *options)[0] == 0
    genesis = RunFolder(tmp_path / "new").genesis()
    assert TrainConfig.from_dict(genesis.recipe) == find_preset("140m")[1]
    assert genesis.model == {**trained.genesis.model, "sharpness": 0.75}


def test_a_preset_of_another_family_gives_its_recipe_only(trained: Any, tmp_path: Path) -> None:
    spikemesh.create(tmp_path / "new", init_from=trained.folder.path, preset="nano")
    genesis = RunFolder(tmp_path / "new").genesis()
    assert genesis.model == trained.genesis.model
    assert TrainConfig.from_dict(genesis.recipe) == find_preset("nano")[1]


@pytest.mark.parametrize("setting", ["model.width=64", "model.density=0.5", "model.mask_seed=1", "model.num_blocks=2"])
def test_settings_that_do_not_fit_the_weights_are_refused(
    trained: Any,
    tmp_path: Path,
    run: Run,  # noqa: F811
    setting: str,
) -> None:
    code, _, err = run("init", tmp_path / "new", "--from", trained.folder.path, "--set", setting)
    assert code == 2 and setting in err and "do not fit" in err
    assert not (tmp_path / "new").exists()


def test_one_text_to_stop_at_is_one(trained: Any) -> None:
    """And not each of its letters."""
    written, ended = (
        spikemesh.generate(trained.folder.path, temperature=0, num_bytes=40, stop=stop) for stop in ((), "e, and never")
    )
    assert ended == written and "e" in written
    with pytest.raises(ValueError, match="float, int8, int4"):
        spikemesh.generate(trained.folder.path, weights="int5")  # type: ignore[arg-type]


def test_a_merge_of_other_masks_is_no_start(trained: Any, tmp_path: Path) -> None:
    data = trained.folder.model_path.read_bytes()
    tensors = {name: np.ones_like(values) for name, values in read_tensor_file(data).items()}
    (tmp_path / "merged.safetensors").write_bytes(write_tensors(tensors, read_metadata(data)))
    with pytest.raises(InvalidData, match="different masks"):
        spikemesh.create(tmp_path / "new", init_from=tmp_path / "merged.safetensors")
    assert not (tmp_path / "new").exists()
