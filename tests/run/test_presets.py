"""Presets as files, and single settings of them: what is asked for stands in the genesis, anything else is refused."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

import spikemesh
from spikemesh.run.config.presets import PRESET_NAMES, load_preset
from spikemesh.run.create import create_run
from spikemesh.run.folder import RunFolder
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process

TINY_RUN_ID = "971e9005dd6e68849e7a633b3c34b100ef9c8c52d7aee6e6601f618b3b256494"
"""From before presets were files."""


@pytest.fixture
def text(tmp_path: Path) -> Path:
    path = tmp_path / "text.txt"
    path.write_text("".join(f"def f{n}(x):\n    return x * {n * n}\n\n" for n in range(4000)))
    return path


def founded(folder: Path) -> RunFolder:
    """An empty folder whose founder always has the same key."""
    folder.mkdir()
    (folder / "identity.key").write_bytes(bytes(range(32)))
    return RunFolder(folder)


def test_a_preset_gives_the_run_that_it_always_gave(tmp_path: Path, text: Path) -> None:
    made = founded(tmp_path / "run")
    create_run(made, data=text, name="golden", preset="tiny", seed=7)
    assert made.read_run_id().hex() == TINY_RUN_ID


@pytest.mark.parametrize("name", PRESET_NAMES)
def test_what_is_shown_is_the_whole_preset_as_a_file(name: str, tmp_path: Path, run: Run) -> None:  # noqa: F811
    code, shown, _ = run("init", "--show", name)
    model, train_config, outer_config = load_preset(name)
    assert code == 0 and shown.startswith(f"# {name}: ")
    assert tomllib.loads(shown) == {
        "model": {"family": model.family, **model.to_dict()},
        "train": train_config.to_dict(),
        "outer": outer_config.to_dict(),
    }
    (tmp_path / "mine.toml").write_text(shown)
    assert load_preset(tmp_path / "mine.toml") == (model, train_config, outer_config)
    assert run("init", "--show", tmp_path / "mine.toml")[1] == shown


def test_a_shown_preset_makes_the_same_run(tmp_path: Path, text: Path, run: Run) -> None:  # noqa: F811
    (tmp_path / "mine.toml").write_text(run("init", "--show", "tiny")[1])
    made = founded(tmp_path / "run")
    options = ("--data", text, "--name", "golden", "--seed", 7)
    assert run("init", made.path, "--preset", tmp_path / "mine.toml", *options)[0] == 0
    assert made.read_run_id().hex() == TINY_RUN_ID


def test_every_setting_can_be_changed(tmp_path: Path, text: Path, run: Run) -> None:  # noqa: F811
    tables = [settings.to_dict() for settings in load_preset("tiny")]
    changed = [{name: _another(value) for name, value in table.items()} for table in tables]
    changed[2]["outer_momentum"] = 0.0  # a trend takes its place
    changes = [
        f"--set={table}.{name}={str(value).lower()}"
        for table, values in zip(("model", "train", "outer"), changed, strict=True)
        for name, value in values.items()
    ]
    assert run("init", tmp_path / "run", "--preset", "tiny", "--data", text, *changes)[0] == 0
    genesis = RunFolder(tmp_path / "run").read_genesis()
    assert [genesis.model, genesis.train, genesis.outer] == changed
    assert all(old[name] != new[name] for old, new in zip(tables, changed, strict=True) for name in old)


def _another(value: object) -> int | float:
    if isinstance(value, bool):
        return not value
    return value + 1 if isinstance(value, int) else float(value) / 2 or 0.5  # type: ignore[arg-type]


def test_rounds_are_a_setting(tmp_path: Path, text: Path, run: Run) -> None:  # noqa: F811
    made = [spikemesh.create(tmp_path / "0", data=text, preset="tiny", overrides={"train.num_rounds": 5}).path]
    made += [spikemesh.create(tmp_path / "1", data=text, preset="tiny", rounds=5).path, tmp_path / "2"]
    assert run("init", made[2], "--data", text, "--preset", "tiny", "--rounds", 5)[0] == 0
    assert [RunFolder(path).read_genesis().train["num_rounds"] for path in made] == [5, 5, 5]


REFUSED = [
    ("--set model.widht=64", "'model.widht'; did you mean model.d_model?"),
    ("--set width=64", "'width'; did you mean model.d_model?"),
    ("--set network.width=64", "'network.width'"),
    ("--set model=64", "'model'"),
    ("--set model.=64", "'model.'"),
    ("--set model.d_model.x=64", "'model.d_model.x'"),
    ("--set model.d_model", "NAME=VALUE"),
    ("--set model.d_model=", "NAME=VALUE"),
    ("--set =64", "NAME=VALUE"),
    ("--set model.d_model=wide", "width to be int, got str"),
    ("--set model.d_model=64.5", "width to be int, got float"),
    ("--set model.d_model=true", "width to be int, got bool"),
    ("--set model.d_model=[64]", "width to be int, got list"),
    ("--set model.d_model=64\nhidden=3", "width to be int, got str"),
    ("--set model.d_model=" + "[" * 100_000, "width to be int, got str"),
    ("--set model.d_model=" + "9" * 5_000, "width to be int, got str"),
    ("--set model.d_model=0", "width must lie in 1..16384, got 0"),
    ("--set model.density=nan", "density must lie in"),
    ("--set train.learning_rate=inf", "learning_rate must lie in"),
    ("--set train.batch_size=65536 --set train.seq_len=65536", "make batch_size or num_tokens smaller"),
    ("--set model.d_model=64 --set model.d_model=65", "model.d_model is given twice"),
    ("--set train.num_rounds=5 --rounds 5", "rounds and train.num_rounds are the same setting"),
    ("--rounds 0", "num_rounds must lie in"),
    ("--preset large", "expected 140m, 1b, 618m, base, classic-140m, classic-nano, nano, small, tiny or a TOML file"),
    ("--preset .", "expected 140m, 1b, 618m, base, classic-140m, classic-nano, nano, small, tiny or a TOML file"),
]


@pytest.mark.parametrize(("options", "reason"), REFUSED, ids=[reason for _, reason in REFUSED])
def test_anything_else_is_refused_before_anything_is_written(
    options: str,
    reason: str,
    tmp_path: Path,
    run: Run,  # noqa: F811
) -> None:
    code, _, said = run("init", tmp_path / "run", *options.split(" "))
    assert code == 2 and reason in said
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"model.widht = 3", "'model.widht'; did you mean model.d_model?"),
        (b"width = 3", "'width'; did you mean model.d_model?"),
        (b"[model]\nwidth = '3'", "width to be int, got str"),
        (b"[model\n", "is no TOML file"),
        (b"\xff\x00\x1b", "is no TOML file"),
        (b"a = " + b"[" * 100_000, "is no TOML file"),
    ],
)
def test_so_is_a_file_that_is_no_preset(content: bytes, reason: str, tmp_path: Path, run: Run) -> None:  # noqa: F811
    (tmp_path / "mine.toml").write_bytes(content)
    for command in (["init", tmp_path / "run"], ["demo", "--folder", tmp_path / "run"]):
        code, _, said = run(*command, "--preset", tmp_path / "mine.toml")
        assert code == 2 and reason in said
    assert not (tmp_path / "run").exists()


def test_a_demo_is_not_deleted_for_a_preset_that_there_is_not(tmp_path: Path, run: Run) -> None:  # noqa: F811
    (tmp_path / "demo.json").write_text("{}")
    assert run("demo", "--fresh", "--preset", "large", "--folder", tmp_path)[0] == 2
    assert (tmp_path / "demo.json").exists()


def test_a_text_beyond_ascii_has_all_its_bytes(tmp_path: Path, text: Path, run: Run) -> None:  # noqa: F811
    other = tmp_path / "other.txt"
    other.write_text("Все счастливые семьи похожи друг на друга.\n" * 2000)
    settings = ("--set", "model.d_model=48", "--set", "model.d_ff=48")
    for source, is_ascii in ((text, True), (other, False)):
        made = RunFolder(tmp_path / f"run-{is_ascii}")
        code, out, _ = run("init", made.path, "--data", source, *settings)
        assert code == 0 and made.read_genesis().model.get("ascii", False) is is_ascii, out
        assert ("this text is not ASCII" in out) is not is_ascii
