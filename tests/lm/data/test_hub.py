"""Tests for choosing the splits and the files of a dataset on the Hub."""

from __future__ import annotations

import lzma
from collections.abc import Callable

import pytest

from spikemesh.errors import DataError
from spikemesh.lm.data import DocumentStream, hub
from spikemesh.lm.data.listing import DataFile, Hub
from spikemesh.lm.data.sources import list_dataset
from testbed.network.dataset_server import COMMIT, REPO, DatasetServer

Publish = Callable[[str], None]


@pytest.fixture(params=["card", "no card"])
def publish(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Publish:
    """A function that makes the Hub list one file for each of some splits."""

    def publish(splits: str) -> None:
        files = [DataFile(f"data/{split}-00000-of-00001.parquet", 1) for split in splits.split()]
        entries = [{"split": split, "path": f"data/{split}-*"} for split in splits.split()]
        configs = [{"data_files": entries}] if request.param == "card" else None
        monkeypatch.setattr(hub, "_ask_hub", lambda *_: (Hub(REPO, COMMIT), configs, files))

    return publish


def get_splits(files: tuple[DataFile, ...]) -> str:
    return " ".join(file.name.removeprefix("data/").partition("-")[0] for file in files)


@pytest.mark.parametrize(
    ("splits", "choice", "train", "validation"),
    [
        ("en de fr", "::de", "de", ""),
        ("en de fr dev", ":default:en+fr", "en fr", "dev"),
        ("corpus validation.clean test", "", "corpus", "validation.clean"),
        ("train train_small", "", "train", ""),
        ("train validation", "::validation", "validation", ""),
        ("test", "::test", "test", ""),
    ],
)
def test_split_is_chosen(publish: Publish, splits: str, choice: str, train: str, validation: str) -> None:
    publish(splits)
    listing = list_dataset(f"hf:{REPO}{choice}").listing
    assert get_splits(listing.train) == train
    assert get_splits(listing.validation) == validation


@pytest.mark.parametrize(
    ("splits", "choice"), [("en de", ""), ("train_sft train_gen", ""), ("train test", "::typo"), ("test", "")]
)
def test_unclear_choice_lists_the_splits(publish: Publish, splits: str, choice: str) -> None:
    publish(splits)
    with pytest.raises(DataError, match=f"hf:{REPO}::SPLIT.*{splits.replace(' ', ', ')}"):
        list_dataset(f"hf:{REPO}{choice}")


@pytest.mark.parametrize(("choice", "scored"), [("", "test"), ("::de", "de"), ("::dev", "dev")])
def test_chosen_split_is_scored(publish: Publish, choice: str, scored: str) -> None:
    publish("en de dev test")
    assert get_splits(list_dataset(f"hf:{REPO}{choice}", for_scoring=True).listing.train) == scored


@pytest.mark.long
def test_files_without_a_card_are_read_or_the_cause_is_named(server: DatasetServer) -> None:
    server.files = {"train.txt": b"learn", "test.txt": b"score"}
    assert list(DocumentStream(f"hf:{REPO}::train")) == [b"learn"]
    server.files = {"LICENSE": b"MIT", "load.py": b"pass"}
    with pytest.raises(DataError, match="runs no scripts"):
        DocumentStream(f"hf:{REPO}")
    server.files["part.001"] = b"text"
    assert list(DocumentStream(f"hf:{REPO}")) == [b"text"]
    server.files = {"a.txt.xz": lzma.compress(b"text")}
    with pytest.raises(DataError, match=r"a\.txt\.xz: .*extract it"):
        DocumentStream(f"hf:{REPO}")
