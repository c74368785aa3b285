"""Tests that presets and overrides end up in the genesis, and that invalid ones are rejected."""

from __future__ import annotations

import itertools
import json
import math
import re
import tomllib
from pathlib import Path

import pytest

import spikemesh
from spikemesh.lm.presets import PRESET_NAMES, load_preset
from spikemesh.lm.tokenizer import Tokenizer
from spikemesh.models.spiking.model.layout import EMBEDDING
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.identity import Identity
from tests.support.budget import TINY_ROUND
from tests.ui.cli.conftest import Run


@pytest.mark.parametrize(
    ("name", "num_weights", "max_parameters"),
    [("sparse-1b", 1.088e9, 106e6), ("sparse-deep", 1.088e9, 110e6), ("sparse-10b", 1e10, 860e6)],
)
def test_large_presets_have_the_promised_size(name: str, num_weights: float, max_parameters: float) -> None:
    config = load_preset(name).model
    layout = config.layout
    assert layout.num_weights == pytest.approx(num_weights, rel=0.01)
    assert layout.num_parameters <= max_parameters
    assert config.vocab_size >= 8192
    vocabulary_parameters = sum(math.prod(layout.compact_shapes[key]) for key in (EMBEDDING, "head.w_out.weight"))
    assert vocabulary_parameters <= layout.num_parameters / 3


@pytest.mark.parametrize(
    ("name", "num_parameters"), [("dense-25m", 25e6), ("dense-85m", 85e6), ("dense-350m", 350e6), ("dense-1b", 1.088e9)]
)
def test_dense_presets_are_named_after_their_trainable_parameters(name: str, num_parameters: float) -> None:
    layout = load_preset(name).model.layout
    assert layout.num_weights == layout.num_parameters == pytest.approx(num_parameters, rel=0.05)


@pytest.mark.parametrize("name", ["dense-85m", "dense-350m", "dense-1b"])
def test_a_step_of_muon_has_the_same_spectral_norm_in_all_dense_presets(name: str) -> None:
    def compute_norm(preset: str) -> float:
        family, train, _ = load_preset(preset)
        (tensor,) = (tensor for tensor in family.tensors if tensor.name == "blocks.0.w_in.weight")
        lr = train.learning_rate * family.get_param_group(tensor, train).lr_multiplier
        return lr * train.muon_step_rms * math.sqrt(max(tensor.shape))

    assert compute_norm(name) == pytest.approx(compute_norm("dense-25m"), rel=0.01)


def test_sparse_deep_has_835_layers_of_binary_neurons() -> None:
    config = load_preset("sparse-deep").model
    assert len(config.layout.populations) == 835
    assert config.max_event == 1


@pytest.mark.parametrize("name", PRESET_NAMES)
def test_show_prints_complete_preset_as_toml(name: str, tmp_path: Path, run: Run) -> None:
    code, toml, _ = run("init", "--show", name)
    family, train_config, outer_config = load_preset(name)
    assert code == 0 and toml.startswith(f"# {name}: ")
    assert tomllib.loads(toml) == {
        "model": family.config.to_dict(),
        "train": train_config.to_dict(),
        "outer": outer_config.to_dict(),
    }
    (tmp_path / "mine.toml").write_text(toml)
    mine = load_preset(tmp_path / "mine.toml")
    assert (mine.model, mine.train, mine.outer) == (family.config, train_config, outer_config)
    assert run("init", "--show", tmp_path / "mine.toml")[1] == toml


def test_shown_preset_gives_same_run_id(tmp_path: Path, text: Path, monkeypatch: pytest.MonkeyPatch, run: Run) -> None:
    keys = itertools.cycle([Identity(bytes(32)), Identity(bytes(range(32)))])  # of the node and of the admin
    monkeypatch.setattr(Identity, "generate", lambda: next(keys))
    (tmp_path / "mine.toml").write_text(run("init", "--show", "tiny")[1])
    run_ids = []
    for index, (preset, seed) in enumerate([("tiny", 7), (tmp_path / "mine.toml", 7), ("tiny", 8)]):
        folder = RunFolder(tmp_path / str(index))
        assert run("init", folder.path, "--preset", preset, "--data", text, "--name", "same", "--seed", seed)[0] == 0
        run_ids.append(folder.read_run_id())
    assert run_ids[0] == run_ids[1] != run_ids[2]


def test_every_key_can_be_overridden(tmp_path: Path, text: Path, run: Run) -> None:
    tiny = load_preset("tiny")
    sections = [config.to_dict() for config in (tiny.model, tiny.train, tiny.outer)]
    changed = [{name: change_value(value) for name, value in section.items()} for section in sections]
    changed[0] |= {"merges": Tokenizer([(ord("d"), ord("e"))]).to_base64()}
    changed[0] |= {"d_model": 40, "d_ff": 80, "d_memory": 8}  # blocks need sizes that are multiples of 1 / density
    changed[0] |= {"max_event": 7}  # the default is the largest value
    changed[1] |= {"optimizer": "muon"}
    changed[2] |= {"round_s": 30.0}
    changes = [
        f"--set={section}.{name}={json.dumps(value)}"
        for section, values in zip(("model", "train", "outer"), changed, strict=True)
        for name, value in values.items()
    ]
    assert run("init", tmp_path / "run", "--public", "--preset", "tiny", "--data", text, *changes)[0] == 0
    genesis = RunFolder(tmp_path / "run").read_genesis()
    assert [genesis.model, genesis.train, genesis.outer] == changed
    assert all(old[name] != new[name] for old, new in zip(sections, changed, strict=True) for name in old)


def change_value(value: object) -> int | float | str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return not value
    return value + 1 if isinstance(value, int) else float(value) / 2 or 0.5  # type: ignore[arg-type]


def test_tokens_option_sets_the_budget(tmp_path: Path, text: Path, run: Run) -> None:
    paths = [spikemesh.create(tmp_path / "0", data=text, preset="tiny", overrides={"train.budget_tokens": 5000}).path]
    paths += [spikemesh.create(tmp_path / "1", data=text, preset="tiny", tokens=5000).path, tmp_path / "2"]
    assert run("init", paths[2], "--data", text, "--preset", "tiny", "--tokens", "5k")[0] == 0
    for path in paths:
        genesis = RunFolder(path).read_genesis()
        assert (genesis.budget_tokens, genesis.round_tokens) == (5000, TINY_ROUND)


INVALID_OPTIONS = [
    ("--set model.d_modle=64", "'model.d_modle'; did you mean model.d_model?"),
    ("--set d_model=64", "'d_model'; did you mean model.d_model?"),
    ("--set train.lr=0.1", "'train.lr'; did you mean train.learning_rate?"),
    ("--set model.batch_size=2", "did you mean train.batch_size?"),
    ("--set model.dropout=0.1", "'model.dropout'"),
    ("--set network.width=64", "'network.width'"),
    ("--set model=64", "'model'"),
    ("--set model.=64", "'model.'"),
    ("--set model.d_model.x=64", "'model.d_model.x'"),
    ("--set model.d_model", "NAME=VALUE"),
    ("--set model.d_model=", "NAME=VALUE"),
    ("--set =64", "NAME=VALUE"),
    ("--set model.d_model=wide", "d_model = 'wide': expected a number"),
    ("--set model.d_model=64.5", "d_model = 64.5: Expected `int`, got `float`"),
    ("--set model.d_model=true", "d_model = True: Expected `int`, got `bool`"),
    ("--set model.d_model=[64]", "d_model = [64]: Expected `int`, got `array`"),
    ("--set model.d_model=64\nd_ff=3", "d_ff=3': expected a number"),
    ("--set model.d_model=" + "[" * 100_000, "[[[': expected a number"),
    ("--set model.d_model=" + "9" * 5_000, "999': expected a number"),
    ("--set train.optimizer=sgd", "expected one of adamw, muon"),
    ("--set model.d_model=0", "d_model = 0: Expected `int` >= 1"),
    ("--set model.density=nan", "density must be one of"),
    ("--set train.learning_rate=inf", "learning_rate = inf: Expected `float` <= 10"),
    ("--set train.batch_size=65536 --set train.seq_len=65536", "reduce batch_size or seq_len"),
    ("--set model.d_model=64 --set model.d_model=65", "model.d_model is given twice"),
    ("--set train.budget_tokens=5 --tokens 5", "tokens and train.budget_tokens set the same value"),
    ("--tokens 0", "a whole number of tokens from 1"),
    ("--tokens 25GB", "such as 500k"),
    ("--preset large", "one of dense-1b, dense-25m, dense-350m, dense-85m, nano, sparse-10b, sparse-1b,"),
    *((f"--preset {name}", f"unknown preset {name!r}") for name in ("25m", "1b", "1b-deep", "10b")),
    ("--preset .", "sparse-deep, storybook, tiny, or pass"),
]


@pytest.mark.parametrize(("options", "reason"), INVALID_OPTIONS, ids=[reason for _, reason in INVALID_OPTIONS])
def test_invalid_options_are_rejected_before_writing(options: str, reason: str, tmp_path: Path, run: Run) -> None:
    code, _, err = run("init", tmp_path / "run", *options.split(" "))
    assert code == 2 and reason in err
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"model.d_modle = 3", "'model.d_modle'; did you mean model.d_model?"),
        (b"d_model = 3", "'d_model'; did you mean model.d_model?"),
        (b"[model]\nd_model = '3k'", "mine.toml: d_model = '3k': expected a number"),
        (b"[model\n", "is not valid TOML"),
        (b"\xff\x00\x1b", "line 1 is not UTF-8"),
        (b"a = " + b"[" * 100_000, "is not valid TOML"),
    ],
)
def test_invalid_preset_file_is_rejected(content: bytes, reason: str, tmp_path: Path, run: Run) -> None:
    (tmp_path / "mine.toml").write_bytes(content)
    code, _, err = run("init", tmp_path / "run", "--preset", tmp_path / "mine.toml")
    assert code == 2 and reason in err
    assert not (tmp_path / "run").exists()


def test_examples_name_only_existing_presets() -> None:
    root = Path(__file__).parents[2]
    for path in (root / "README.md", *root.glob("docs/**/*.md"), *root.glob("src/**/*.py")):
        names = re.findall(r"spikemesh .*--preset ([a-z0-9-]+)(?![\w.-])", path.read_text())
        assert set(names) <= set(PRESET_NAMES), path
