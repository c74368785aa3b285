"""Tests for a node's saved options in `config.toml`, which users can read, edit and break."""

from __future__ import annotations

import shutil
import tomllib
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import spikemesh
from spikemesh.errors import DataError, StoreError
from spikemesh.lm.worker import prepare_training
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import (
    NodeConfig,
    read_node_config,
    to_toml,
    write_node_config,
)
from spikemesh.run.damage import restore_files
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import prepare_join
from spikemesh.utils.files.lock import folder_lock
from testbed.volunteers.join import create_fake_run
from tests.support.budget import TINY_ROUND
from tests.ui.cli.conftest import Run

BIND = "127.0.0.1:0"
ROOT = Path.cwd().anchor

TEXTS = st.text(st.characters(exclude_categories=["Cs"]))
OPTIONS = st.fixed_dictionaries(
    {},
    optional={
        "data": TEXTS.map(lambda name: ROOT + name),
        "column": TEXTS,
        "allow-private-addresses": st.booleans(),
        "own-hub-dataset": st.sampled_from(["", "owner/name"]),
        "hub-token-for": st.sampled_from(["", "owner/name"]),
        "seed": st.integers(0, (1 << 64) - 1),
        "train": st.booleans(),
        "bucket": st.lists(st.sampled_from([ROOT + name for name in ("a b", '"', "ü")]), max_size=3, unique=True),
        "keep-gb": st.floats(0, 1e6),
    },
)


@settings(max_examples=20)  # Few examples, because each one is synced to disk.
@given(options=OPTIONS)
def test_config_round_trip(tmp_path_factory: pytest.TempPathFactory, options: dict[str, Any]) -> None:
    folder = tmp_path_factory.mktemp("node")
    config = NodeConfig().with_options(options)
    write_node_config(folder, config)
    assert read_node_config(folder) == config
    assert {name: msgspec.to_builtins(config)[name] for name in options} == {
        name: tuple(value) if name == "bucket" else value for name, value in options.items()
    }


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('sed = "1"', "unknown option 'sed'"),
        ("seed = -1", "seed = -1"),
        ('threads = "two"', "threads = 'two'"),
        ('hub-token-for = "name"', "OWNER/NAME"),
        ('data = "MyText"', "expected an absolute path"),
        ('bucket = "s3://x"', "bucket = 's3://x'"),
        ('bucket = ["s3://key:secret@name/x"]', "Do not put credentials in the URL"),
        ('bucket = "s3://name/x?token=secret"', "bucket: Expected `array`"),
        ('relay = "https://name:secret@relay.example.org"', "relay: expected a relay"),
        ("keep-gb = nan", "keep-gb = nan"),
        ("version = 3", "too old"),
        ("data = /home", "line 1"),
        ("\udcff\0", "line 1"),
    ],
)
def test_invalid_config_error_names_the_line_and_file(tmp_path: Path, line: str, expected: str) -> None:
    (tmp_path / "config.toml").write_text(line, errors="surrogateescape")
    with pytest.raises(StoreError) as error:
        read_node_config(tmp_path)
    assert expected in str(error.value) and str(tmp_path / "config.toml") in str(error.value)
    assert "secret" not in str(error.value)


def test_every_valid_edit_counts_and_an_invalid_one_is_left_for_the_user_to_correct(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path)
    folder.write_config(NodeConfig(keep_gb=9.0))
    path = tmp_path / "config.toml"
    path.write_text('keep-gb = 1.0\nrelay = "none"\n')
    assert not restore_files(folder)
    assert folder.read_config() == NodeConfig(keep_gb=1.0, relay="none")

    invalid = 'relay = "none"\nkeep-gb = one\n'
    path.write_text(invalid)
    assert not restore_files(folder)
    with pytest.raises(StoreError, match="line 2"):
        folder.read_config()
    assert path.read_text() == invalid


def test_a_node_that_has_lost_its_config_does_not_fall_back_on_the_defaults(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path)
    assert folder.read_config() == NodeConfig()
    folder.write_node_id(bytes(32))
    with pytest.raises(StoreError, match=r"config\.toml"):
        folder.read_config()
    (tmp_path / "config.toml").touch()
    assert folder.read_config() == NodeConfig()


def test_unchanged_config_keeps_user_comments(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("seed = 3  # my lucky one\n")
    write_node_config(tmp_path, read_node_config(tmp_path))
    assert "lucky" in (tmp_path / "config.toml").read_text()


def test_config_command_shows_and_resets_options(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    one, two = ROOT + "one", ROOT + "two"
    folder = create_fake_run(tmp_path)
    folder.write_config(NodeConfig(bucket=(one, two), relay="http://relay:1", name="Ada"))
    code, out, _ = run("config", tmp_path, "--unset", "bucket=one/", "--unset", "relay")
    assert code == 0 and tomllib.loads(out)["bucket"] == [two] and '# relay = ""' in out
    assert folder.read_config() == NodeConfig(bucket=(two,), name="Ada")
    assert (tmp_path / "config.toml").read_text() == to_toml(folder.read_config()) == out
    reasons = {"relay": "not set", "bucket=/one": f"are {two}", "buckets": "unknown", "name=Bob": "just name"}
    for name, reason in reasons.items():
        code, _, err = run("config", tmp_path, "--unset", name)
        assert code == 2 and reason in err
    assert folder.read_config() == NodeConfig(bucket=(two,), name="Ada")


@pytest.mark.parametrize("line", ["keep-gb = -1", "keep-gb = lots", "typo = 1", 'bucket = [\n  "nosuch://a",\n]'])
def test_invalid_option_can_be_reset(tmp_path: Path, run: Run, line: str) -> None:
    folder = create_fake_run(tmp_path)
    invalid = f'name = "Ada"\n{line}\nrelay = "none"\n'
    (tmp_path / "config.toml").write_text(invalid)
    assert run("config", tmp_path, "--unset", "name")[0] != 0
    assert (tmp_path / "config.toml").read_text() == invalid
    assert run("config", tmp_path, "--unset", line.split()[0])[0] == 0
    assert folder.read_config() == NodeConfig(name="Ada", relay="none")


def test_config_command_sets_options_and_repairs_the_file(tmp_path: Path, run: Run) -> None:
    folder = create_fake_run(tmp_path)
    (tmp_path / "config.toml").write_text("keep-gb = lots")
    values = ["keep-gb=0.5", "name=007", "pause_on_battery=false", f"seed={2**64 - 1}", "tensorboard=logs"]
    assert run("config", tmp_path, *(f"--set={value}" for value in values))[0] == 0
    logs = str(Path("logs").absolute())
    expected = NodeConfig(keep_gb=0.5, name="007", pause_on_battery=False, seed=2**64 - 1, tensorboard=logs)
    for invalid in ("typo=1", "nice", "nice=20", "keep-gb=nan", f"seed={2**64}", "bucket=s3://key:secret@x"):
        code, _, err = run("config", tmp_path, "--set=name=Bo", "--set", invalid)
        assert code == 2 and "secret@" not in err, invalid
    assert folder.read_config() == expected


def test_invalid_option_does_not_block_the_ticket(tmp_path: Path, run: Run) -> None:
    folder = create_fake_run(tmp_path / "node")
    folder.write_config(NodeConfig(bucket=(str(tmp_path / "bucket"),), relay="none"))
    path = folder.path / "config.toml"
    expected = run("ticket", folder.path)
    path.write_text(path.read_text() + "keep-gb = lots\n")
    assert run("ticket", folder.path) == expected and expected[0] == 0

    # A running node has saved all that a ticket needs.
    folder.ticket_path.write_text(expected[1])
    path.write_text("not TOML at all")
    with folder_lock(folder.path):
        assert run("ticket", folder.path) == expected


@pytest.mark.long
def test_restarted_node_trains_on_its_saved_dataset(tmp_path: Path, text: Path) -> None:
    """The dataset grows, changes, disappears and is replaced between starts."""
    data = tmp_path / "txt"
    node = tmp_path / "node"
    events = list[Notice]()
    shutil.copytree(text, data)
    spikemesh.create(node, preset="tiny", data=data, tokens=2 * TINY_ROUND)

    def join(**options: Any) -> int:
        """Run the node, and return the size of the text that it trains on."""
        events.clear()
        with spikemesh.join(node, on_event=events.append, **options) as node_run:
            node_run.wait()
        (started,) = (event for event in events if event.code == Code.TRAINING_STARTED)
        assert started.fields["data"] == str(data)
        return int(started.fields["num_bytes"])

    first = join(data=data, threads=1, bind=BIND)
    assert join() == first
    (data / "more.py").write_bytes(b"# more\n" * 20_000)
    assert join() == first + 140_000
    (data / "csv.py").write_text("# another beginning")
    assert first < join() < first + 140_000
    data.rename(tmp_path / "elsewhere")
    before = [path.stat().st_mtime_ns for path in sorted(node.iterdir())]
    with pytest.raises(DataError, match="will not use another"):
        join()
    data.mkdir()
    (data / "other.txt").write_text("another text\n" * 1000)
    with pytest.raises(DataError, match="holds a different dataset"):
        join()
    assert before == [path.stat().st_mtime_ns for path in sorted(node.iterdir())]
    assert join(data=data) == join() == 13_000


def test_no_train_option_persists(tmp_path: Path) -> None:
    """Otherwise a restarted node would begin to train, on the standard library."""
    folder = create_fake_run(tmp_path)
    folder.write_config(prepare_join(tmp_path, None, {"train": False}, prepare_training, model=LANGUAGE_MODEL).config)
    assert prepare_join(tmp_path, None, {}, prepare_training, model=LANGUAGE_MODEL).training is None


def test_config_command_rejects_folder_without_a_run(tmp_path: Path, run: Run) -> None:
    assert run("config", tmp_path)[0] == 3 and not RunFolder(tmp_path).path.joinpath("config.toml").exists()
