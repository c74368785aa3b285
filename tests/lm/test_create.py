"""Tests for starting a run from new weights, or from a trained model (`init --from` and `create(init_from=)`)."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.errors import DataError, MissingPackage, SpikemeshError
from spikemesh.lm.create import (
    add_tokenizer,
    write_weights_blob,
)
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.evaluator import make_evaluator
from spikemesh.lm.presets import PRESET_NAMES, load_preset
from spikemesh.lm.registry import read_family
from spikemesh.models.inheritance import find_closest_preset
from spikemesh.models.loading import read_model
from spikemesh.models.model_functions import RASTER_LAYERS, sample_model
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, initialize, iter_initial_tensors, write_model_file
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.swarm.codec import read_metadata, view_weights, write_tensors
from spikemesh.swarm.store import Store
from testbed.runtime.tokenizer import OTHER_TOKENIZER, TOKENIZER, VOCAB_SIZE
from tests.run.moderated import add_update, make_noise
from tests.ui.cli.conftest import Run

WITH_MERGES = {"model.vocab_size": VOCAB_SIZE, "model.merges": TOKENIZER.to_base64()}
GROWN = {"model.num_layers": 2, "model.density": 1.0}


def read_initial_weights(folder: RunFolder) -> dict[str, Any]:
    with Store.open(folder.path, create=False) as store:
        return view_weights(store.blobs.get(folder.read_genesis().init_hash))


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A run whose merged weights are far from the initial ones, and its exported model."""
    folder = RunFolder(tmp_path_factory.mktemp("runs") / "old")
    spikemesh.create(folder.path, preset="tiny", tokens=7000, overrides={"train.batch_size": 3, **WITH_MERGES})
    genesis = folder.read_genesis()
    initial_weights = read_initial_weights(folder)
    add_update(folder, 1, make_noise(folder, 1.8, seed=1), weight=4096)
    theta = read_merged_weights(folder.path).theta
    assert np.abs(theta - initial_weights["theta0"]).mean() > 0.5
    file = folder.path.with_suffix(".safetensors")
    write_model_file(file, ModelWeights.from_flat(read_family(genesis).config, theta), dense=True)
    return SimpleNamespace(folder=folder, file=file, genesis=genesis, theta=theta)


def test_stored_weights_are_those_of_initialize(tmp_path: Path) -> None:
    config = load_preset("tiny", {"model.num_layers": 2, "model.d_memory": 32}).model
    sample = np.random.default_rng(0).integers(0, 256, (2, 32))
    with Store.open(tmp_path) as store:
        digest = write_weights_blob(store, SpikingFamily(config), iter_initial_tensors(config, sample, seed=3))
        stored = ModelWeights.from_flat(config, view_weights(store.blobs.get(digest))["theta0"])
        np.testing.assert_equal(stored.tensors, initialize(config, sample, seed=3).to_weights().tensors)


def test_init_without_torch_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: Run) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    code, _, err = run("init", tmp_path / "new", "--preset", "tiny")
    assert code == 1 and "needs torch" in err and 'install "torch>=' in err
    with pytest.raises(MissingPackage, match="needs torch"):
        spikemesh.create(tmp_path / "new", preset="tiny")
    assert not (tmp_path / "new").exists()


def test_only_learning_a_tokenizer_needs_the_library(
    trained: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    spikemesh.create(tmp_path / "bytes", preset="tiny", data=__file__)
    spikemesh.create(tmp_path / "given", preset="tiny", data=__file__, overrides=WITH_MERGES)
    spikemesh.create(tmp_path / "continued", init_from=trained.file, overrides=GROWN, data=__file__)
    assert read_model(tmp_path / "continued").config.tokenizer.merges == TOKENIZER.merges

    monkeypatch.setattr("spikemesh.lm.create.Corpus.load", lambda *_, **__: pytest.fail("the dataset was scanned"))
    with pytest.raises(MissingPackage, match="tokenizers"):
        spikemesh.create(tmp_path / "new", preset="nano", data=__file__)
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(("vocab_size", "is_filled"), [(300, True), (4096, False)])
def test_init_learns_a_tokenizer_and_warns_if_it_is_small(
    tmp_path: Path, run: Run, caplog: pytest.LogCaptureFixture, vocab_size: int, is_filled: bool
) -> None:
    data = tmp_path / "text.txt"
    data.write_bytes(Path(argparse.__file__).read_bytes()[:20_000])
    spikemesh.create(tmp_path / "library", preset="tiny", data=data, overrides={"model.vocab_size": vocab_size})
    config = read_model(tmp_path / "library").config
    num_tokens = len(config.tokenizer)
    advice = f"model.vocab_size={num_tokens}"
    assert config.vocab_size == vocab_size and (num_tokens == vocab_size) == is_filled
    assert len(config.tokenizer.encode(data.read_bytes())) < 16_000
    assert (advice in caplog.text) != is_filled

    options = ("--preset", "tiny", "--data", data, "--set", f"model.vocab_size={vocab_size}")
    code, out, _ = run("init", tmp_path / "command", *options)
    assert code == 0 and f"{num_tokens} tokens" in out and (advice in out) != is_filled
    assert read_model(tmp_path / "command").config == config


def test_no_token_spans_two_documents() -> None:
    rows = ConcatenatedText([b"red", b"green", b"blue"] * 100)
    tokenizer = add_tokenizer(SpikingFamily(ModelConfig(vocab_size=300)), rows).tokenizer
    assert {b"red", b"green", b"blue"} <= set(tokenizer.token_bytes)
    assert all(token in b"red green blue" for token in tokenizer.token_bytes[257:])


def test_init_from_says_how_the_kept_tokenizer_suits_the_data(tmp_path: Path, run: Run) -> None:
    data = tmp_path / "text.txt"
    data.write_text("我们在这里。" * 500, encoding="utf-8")
    code, out, _ = run("init", tmp_path / "run", "--from", "storybook", "--data", data)
    assert code == 0 and "1.00 bytes per token" in out and "without --from" in out
    assert "at 1.0 bytes each" in " ".join(out.split()), "the epochs are counted with that tokenizer"


@pytest.mark.parametrize("merges", [OTHER_TOKENIZER.to_base64(), ""], ids=["other merges", "no merges"])
def test_init_from_refuses_another_tokenizer(trained: Any, tmp_path: Path, merges: str) -> None:
    with pytest.raises(ValueError, match="tokenizer") as caught:
        spikemesh.create(tmp_path / "new", init_from=trained.file, overrides={"model.merges": merges})
    assert len(str(caught.value)) < len(str(trained.file)) + 200 and not (tmp_path / "new").exists()


def test_commands_show_the_size_of_the_tokenizer_and_not_its_merges(trained: Any, tmp_path: Path, run: Run) -> None:
    merges = TOKENIZER.to_base64()
    settings = ("--set", f"model.vocab_size={VOCAB_SIZE}", "--set", f"model.merges={merges}")
    for command in (
        ("init", "--show", "tiny", *settings),
        ("init", tmp_path / "new", "--from", trained.file),
        ("inspect", trained.file),
    ):
        code, out, _ = run(*command)
        assert code == 0 and f"{len(TOKENIZER)} tokens" in out and merges[:20] not in out
    _, out, _ = run("inspect", trained.file, "--json")
    assert json.loads(out)["model"]["tokenizer_size"] == len(TOKENIZER) and merges[:20] not in out


def test_dashboard_sample_of_a_deep_model_has_a_few_shaded_layers(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "deep")
    spikemesh.create(folder.path, preset="tiny", data=argparse.__file__, overrides={"model.num_layers": 5})
    layers = sample_model(folder.read_genesis(), read_merged_weights(folder.path).theta, b"", 0).layers
    assert len(layers) == RASTER_LAYERS
    assert (layers[0].name, layers[-1].name) == ("blocks.0.input", "head.input")
    for layer in layers:
        assert 0 < layer.rate < 1
        assert set("".join(layer.raster)) == set("0123")


def test_init_from_run_copies_weights_and_configs(trained: Any, tmp_path: Path, run: Run) -> None:
    spikemesh.create(tmp_path / "library", init_from=spikemesh.open(trained.folder.path), tokens="9k")
    assert run("init", tmp_path / "command", "--from", trained.folder.path, "--tokens", "9k")[0] == 0
    for name in ("library", "command"):
        new = RunFolder(tmp_path / name)
        initial_weights = read_initial_weights(new)
        genesis = new.read_genesis()
        np.testing.assert_equal(initial_weights, {"theta0": trained.theta})
        assert genesis.model == trained.genesis.model and genesis.tensors == trained.genesis.tensors
        assert genesis.train == {**trained.genesis.train, "budget_tokens": 9000}
        assert genesis.budget_tokens == 9000 and genesis.outer == trained.genesis.outer
        assert new.read_run_id() != trained.folder.read_run_id()


@pytest.mark.parametrize("from_file", [True, False], ids=["file", "run"])
def test_init_from_keeps_the_shape_with_a_preset_that_has_no_model(
    trained: Any, tmp_path: Path, run: Run, from_file: bool
) -> None:
    source = trained.file if from_file else trained.folder.path
    toml = tmp_path / "slow.toml"
    toml.write_text("[train]\nlearning_rate = 0.001\n[outer]\ntopk_fraction = 0.125\n")
    options = ("--preset", toml, "--set", "model.surrogate_slope=0.75")
    assert run("init", tmp_path / "new", "--from", source, *options)[0] == 0
    genesis = RunFolder(tmp_path / "new").read_genesis()
    assert [genesis.train, genesis.outer] == [config.to_dict() for config in load_preset(toml)[1:]]
    assert genesis.model == {**trained.genesis.model, "surrogate_slope": 0.75}


def test_init_from_file_uses_the_closest_preset(trained: Any, tmp_path: Path, run: Run) -> None:
    code, out, _ = run("init", tmp_path / "new", "--from", trained.file)
    assert code == 0 and "closest preset, tiny" in out and "--data PATH" in out
    assert RunFolder(tmp_path / "new").read_genesis().train == load_preset("tiny").train.to_dict()
    for name in PRESET_NAMES:
        assert find_closest_preset(load_preset(name, {"model.shuffle_seed": 5}).model) == name
    assert find_closest_preset(load_preset("dense-25m", {"model.d_model": 256}).model) == "dense-25m"


@pytest.mark.parametrize(
    ("preset", "seq_len", "expected_length"),
    [("tiny", 32, 32), ("tiny", 65_536, 256), ("dense-25m", 256, 256), ("sparse-1b", 256, 143)],
)
def test_the_calibration_sample_is_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, preset: str, seq_len: int, expected_length: int
) -> None:
    shapes = []

    def record_sample(config: ModelConfig, sample: np.ndarray, seed: int) -> None:
        shapes.append(sample.shape)

    monkeypatch.setattr("spikemesh.models.spiking.model.iter_initial_tensors", record_sample)
    monkeypatch.setattr("spikemesh.lm.create.write_weights_blob", lambda store, *_: store.blobs.put(b"weights"))
    (tmp_path / "text.txt").write_text("some prose " * 10_000)
    overrides = {"train.seq_len": seq_len}
    spikemesh.create(tmp_path / "run", preset=preset, data=tmp_path / "text.txt", overrides=overrides)
    assert shapes == [(16, expected_length)]


@pytest.mark.parametrize("preset", PRESET_NAMES)
def test_every_preset_initializes_in_2_gb(preset: str) -> None:
    family, train_config, _ = load_preset(preset)
    assert family.hooks.estimate_init_bytes(train_config.replace(batch_size=1, seq_len=65_536)) < 2e9


def test_init_without_enough_memory_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.utils.files.capacity.available_memory_bytes", lambda: 500_000_000)
    with pytest.raises(SpikemeshError, match=r"initializing this model would take 1\.\d+ GB"):
        spikemesh.create(tmp_path / "run", preset="sparse-1b")
    assert not (tmp_path / "run").exists()


def test_init_from_run_keeps_the_dataset_and_options(tmp_path: Path, run: Run) -> None:
    rows = tmp_path / "rows.jsonl"
    prose = tmp_path / "prose.txt"
    old = RunFolder(tmp_path / "old")
    rows.write_text("".join(f'{{"body": "row {number} of some prose"}}\n' for number in range(200)))
    prose.write_text("other prose " * 200)
    spikemesh.create(old.path, preset="tiny", data=rows, column="body")
    old.write_config(old.read_config().with_options({"threads": 2, "hours": "22-7", "bucket": ["/old"]}))

    code, out, _ = run("init", tmp_path / "same", "--from", old.path)
    assert code == 0 and f"will train on {rows}" in out and "threads, hours" in out
    spikemesh.create(tmp_path / "library", init_from=old.path)
    expected = NodeConfig(data=str(rows), column="body", threads=2, hours="22-7", keep_gb=16)
    assert RunFolder(tmp_path / "same").read_config() == RunFolder(tmp_path / "library").read_config() == expected

    rows.unlink()
    with pytest.raises(DataError, match=r"(?s)rows.jsonl does not exist.*--data"):
        spikemesh.create(tmp_path / "other", init_from=old.path)
    assert not (tmp_path / "other").exists()
    assert run("init", tmp_path / "other", "--from", old.path, "--data", prose)[0] == 0
    expected = NodeConfig(data=str(prose), threads=2, hours="22-7", keep_gb=16)
    assert RunFolder(tmp_path / "other").read_config() == expected


def test_eval_data_with_splits_never_uses_the_validation_split(trained: Any, tmp_path: Path) -> None:
    """A run's public validation set comes from that split."""
    losses = []
    for train, validation in (("a", "b"), ("c", "b"), ("c", "d")):
        (tmp_path / "train.txt").write_text(train * 99)
        (tmp_path / "valid.txt").write_text(validation * 99)
        evaluate = make_evaluator(trained.genesis, NodeConfig(eval_data=str(tmp_path)))
        losses.append(evaluate(trained.theta))
    assert losses[0] != losses[1] == losses[2]


@pytest.mark.parametrize(
    "setting",
    ["model.d_model=48", "model.density=0.5", "model.shuffle_seed=1", "model.max_event=1", "model.norm=false"],
)
def test_init_from_rejects_overrides_that_change_the_output(
    trained: Any, tmp_path: Path, run: Run, setting: str
) -> None:
    code, _, err = run("init", tmp_path / "new", "--from", trained.folder.path, "--set", setting)
    assert code == 2 and setting in err and "do not fit" in err
    assert not (tmp_path / "new").exists()


def test_generate_accepts_a_single_stop_string(trained: Any) -> None:
    """A single string must not be split into one stop sequence per character."""
    full_text = spikemesh.generate(trained.folder.path, temperature=0, num_bytes=40)
    stop = f"{min(full_text)}, and never"
    assert spikemesh.generate(trained.folder.path, temperature=0, num_bytes=40, stop=stop) == full_text
    with pytest.raises(ValueError, match="quantize must be 'int8', 'int4' or None, got 'int5'"):
        spikemesh.generate(trained.folder.path, quantize="int5")  # type: ignore[arg-type]


def test_init_from_model_with_weights_outside_its_blocks_has_density_1(trained: Any, tmp_path: Path) -> None:
    data = trained.file.read_bytes()
    tensors = {name: np.ones_like(values) for name, values in view_weights(data).items()}
    (tmp_path / "merged.safetensors").write_bytes(write_tensors(tensors, read_metadata(data)))
    spikemesh.create(tmp_path / "new", init_from=tmp_path / "merged.safetensors")
    weights = read_model(tmp_path / "new")
    assert weights.config.density == 1
    np.testing.assert_equal(weights.to_dense(), tensors)
