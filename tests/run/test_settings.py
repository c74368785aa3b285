"""What a volunteer says once stays said, in a file that people can read, change and spoil."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import spikemesh
from spikemesh.errors import DataError, StoreError
from spikemesh.run.config.node_config import (
    OLDER,
    NodeConfig,
    place_of,
    place_text,
    read_settings,
    to_toml,
    write_settings,
)
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import prepare
from spikemesh.run.monitor.events import TrainsAlike
from spikemesh.store import Store
from tests.cli.conftest import Run, run, text  # noqa: F401  a command in this process, and something to train on
from tests.volunteers.join import found_cheap_run

BIND = "127.0.0.1:0"

TEXTS = st.text(st.characters(exclude_categories=["Cs"]))
SAID = st.fixed_dictionaries(
    {},
    optional={
        "data": TEXTS.map(lambda name: f"/{name}"),
        "column": TEXTS,
        "share": st.sampled_from(["1/1", "2/4"]),
        "seed": st.integers(0, (1 << 64) - 1),
        "train": st.booleans(),
        "bucket": st.lists(st.sampled_from(["/a b", '/"', "/ü"]), max_size=3, unique=True),
        "keep-gb": st.floats(0, 1e6),
    },
)


@settings(max_examples=20)  # each is synced to the disk
@given(said=SAID)
def test_what_is_said_is_read_again(tmp_path_factory: pytest.TempPathFactory, said: dict[str, Any]) -> None:
    folder, known = tmp_path_factory.mktemp("node"), NodeConfig().changed(said)
    write_settings(folder, known)
    assert read_settings(folder) == known
    assert {name: msgspec.to_builtins(known)[name] for name in said} == {
        name: tuple(value) if name == "bucket" else value for name, value in said.items()
    }


def test_a_path_that_is_no_text_is_kept_too() -> None:
    path = Path("/some folder/x\udcff.txt")
    assert place_of(place_text(path)) == path and place_text(path).isascii()


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ('sed = "1"', "there is no setting 'sed'"),
        ("seed = -1", "seed = -1"),
        ('threads = "two"', "threads = 'two'"),
        ('share = "5/4"', "2/4 for the second quarter"),
        ('data = "MyText"', "from / on"),
        ('bucket = "s3://x"', "bucket = 's3://x'"),
        ('bucket = ["s3://key:secret@name/x"]', "Keys do not belong"),
        ("keep-gb = nan", "keep-gb = nan"),
        ("version = 2", "install a newer one"),
        ("data = /home", "line 1"),
        ("\udcff\0", "line 1"),
    ],
)
def test_a_line_that_cannot_be_is_named_with_the_file(tmp_path: Path, line: str, said: str) -> None:
    (tmp_path / "settings.toml").write_text(line, errors="surrogateescape")
    with pytest.raises(StoreError) as error:
        read_settings(tmp_path)
    assert said in str(error.value) and str(tmp_path / "settings.toml") in str(error.value)


def test_what_people_write_into_the_file_stays_while_nothing_else_is_said(tmp_path: Path) -> None:
    (tmp_path / "settings.toml").write_text("seed = 3  # my lucky one\n")
    write_settings(tmp_path, read_settings(tmp_path))
    assert "lucky" in (tmp_path / "settings.toml").read_text()


def test_what_earlier_versions_kept_elsewhere_is_read_once(tmp_path: Path) -> None:
    folder = found_cheap_run(tmp_path)
    (tmp_path / "buckets.json").write_text(f'["{tmp_path}/shared"]')
    (tmp_path / "relay").write_text("http://127.0.0.1:9/\n")
    (tmp_path / "name").write_text("Ada\n")
    with Store.open(tmp_path) as store:
        store.set_value("kept_bytes", b"3000000000")
    with spikemesh.join(tmp_path, train=False, bind=BIND):
        pass
    assert folder.settings() == NodeConfig(
        bucket=(f"{tmp_path}/shared",), relay="http://127.0.0.1:9/", name="Ada", keep_gb=3.0, train=False, bind=BIND
    )
    assert not [name for name in OLDER if (tmp_path / name).exists()]
    folder.set_settings(NodeConfig())
    with spikemesh.join(tmp_path, train=False, bind=BIND):
        pass
    assert folder.settings().keep_gb == NodeConfig().keep_gb


def test_settings_are_shown_and_taken_back(tmp_path: Path, run: Run) -> None:  # noqa: F811
    folder = found_cheap_run(tmp_path)
    folder.set_settings(NodeConfig(bucket=("/one", "/two"), relay="http://relay:1", name="Ada"))
    code, said, _ = run("config", tmp_path, "--drop", "bucket=/one", "--drop", "relay")
    assert code == 0 and 'bucket = ["/two"]' in said and '# relay = ""' in said
    assert folder.settings() == NodeConfig(bucket=("/two",), name="Ada")
    assert (tmp_path / "settings.toml").read_text() == to_toml(folder.settings()) == said
    for wrong in ("relay", "bucket=/one", "buckets", "name=Bob", ""):
        code, _, err = run("config", tmp_path, "--drop", wrong)
        assert code == 2 and "was not" in err
    assert folder.settings() == NodeConfig(bucket=("/two",), name="Ada")


def test_a_node_that_comes_back_trains_on_the_text_that_it_was_told_once(
    tmp_path: Path,
    text: Path,  # noqa: F811
) -> None:
    """J1, and what may have happened to the text meanwhile."""
    data, node, told = tmp_path / "txt", tmp_path / "node", list[str]()
    shutil.copytree(text, data)
    spikemesh.create(node, preset="tiny", data=data, rounds=2)

    def join(**said: Any) -> str:
        told.clear()
        with spikemesh.join(node, on_event=lambda event: told.append(str(event)), **said) as joined:
            joined.wait()
        return next(line for line in told if line.startswith("training on"))

    first = join(data=data, share=(1, 2), threads=1, bind=BIND)
    assert f"MB of {data}, share 2 of 2" in first
    assert join() == first
    (data / "more.py").write_text("# more\n" * 20_000)
    assert "0.14 MB are new since the last time" in join()
    (data / "csv.py").write_text("# another beginning")
    assert join().endswith("since then gone or begun anew: csv.py")
    data.rename(tmp_path / "elsewhere")
    before = [path.stat().st_mtime_ns for path in sorted(node.iterdir())]
    with pytest.raises(DataError, match="trains on nothing else"):
        join()
    data.mkdir()
    (data / "other.txt").write_text("another text\n" * 1000)
    with pytest.raises(DataError, match="holds another text"):
        join()
    assert before == [path.stat().st_mtime_ns for path in sorted(node.iterdir())]
    assert join(data=data).endswith("share 2 of 2")
    assert "0.01 of 0.01 MB" in join()


def test_two_nodes_on_one_machine_that_train_on_the_same_are_told(
    tmp_path: Path,
    text: Path,  # noqa: F811
) -> None:
    shutil.copytree(text, tmp_path / "copy")
    told = list[Any]()
    made = spikemesh.create(tmp_path / "one", preset="tiny", data=text, rounds=1)
    with spikemesh.join(made, data=text, threads=1, bind=BIND) as one:
        one.wait()
        for share, alike in (((0, 1), [str(tmp_path / "one")]), ((0, 2), [])):
            told.clear()
            said: dict[str, Any] = {"data": tmp_path / "copy", "share": share, "threads": 1, "bind": BIND}
            with spikemesh.join(one.ticket, tmp_path / "two", on_event=told.append, **said) as two:
                two.wait()
            assert [event.folder for event in told if isinstance(event, TrainsAlike)] == alike


def test_who_only_keeps_and_passes_on_goes_on_so(tmp_path: Path) -> None:
    """J1's kind: it would have trained, and on the standard library."""
    folder = found_cheap_run(tmp_path)
    folder.set_settings(prepare(tmp_path, None, {"train": False}).settings)
    assert prepare(tmp_path, None, {}).training is None


def test_settings_of_a_folder_without_a_run(tmp_path: Path, run: Run) -> None:  # noqa: F811
    assert run("config", tmp_path)[0] == 3 and not RunFolder(tmp_path).path.joinpath("settings.toml").exists()
