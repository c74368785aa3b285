"""Tests for what a run says about its dataset, and for its validation set."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.lm import dataset
from spikemesh.lm.data import Corpus
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.listing import DataFile, Folder, Hub, Listing
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.dataset import RunDataset, encode_run_dataset, read_run_dataset, read_validation_set
from spikemesh.lm.dataset_setup import make_run_dataset
from spikemesh.run.folder import VALIDATION, RunFolder
from spikemesh.swarm.codec import encode_genesis
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.retry import Retrier
from testbed.network.dataset_server import COMMIT, REPO
from testbed.simulator.fixtures import GENESIS
from tests.support.datasets import find_numbers, make_rows, to_json_lines, to_text, write_files

ROWS = make_rows(range(4000))


def make_genesis(description: bytes) -> Genesis:
    return msgspec.structs.replace(GENESIS, dataset=description)


def read_training_numbers(path: Path, genesis: Genesis) -> set[int]:
    """Return the numbers of all rows that a worker of this run would train on, if `path` were its own dataset."""
    files = DatasetFiles(list_dataset(path).listing, Retrier(1), Permissions())
    reader = PieceReader(files, excluded=read_run_dataset(genesis).excluded)
    documents = (document for index in range(len(reader.table)) for document in reader.iter_documents(index))
    return set(find_numbers(b" ".join(part for document in documents for part in reader.get_training_text(document))))


@pytest.mark.parametrize(
    ("founder_files", "worker_files"),
    [
        ({"a.jsonl": to_json_lines(ROWS)}, {"a.jsonl": to_json_lines(ROWS)}),
        ({"a.txt": to_text(ROWS[:2000])}, {"grown.txt": to_text(ROWS)}),
        (
            {"train.jsonl": to_json_lines(ROWS[200:]), "valid.jsonl": to_json_lines(ROWS[:200])},
            {"a.jsonl": to_json_lines(ROWS)},
        ),
        ({"a.jsonl": to_json_lines(ROWS)}, {"train.jsonl": to_json_lines(ROWS), "valid.txt": b"other text"}),
    ],
    ids=["same files", "appended", "worker has no splits", "worker has other splits"],
)
def test_private_validation_set_is_neither_published_nor_trained_on(
    tmp_path: Path, founder_files: Mapping[str, bytes], worker_files: Mapping[str, bytes]
) -> None:
    new = make_run_dataset(Corpus.load(write_files(tmp_path / "secret", founder_files)))
    genesis = make_genesis(new.description)
    published = zlib.decompress(new.description)
    assert b"secret" not in published and "> é".encode() not in published
    assert read_validation_set(genesis, RunFolder(tmp_path / "other node")) is None

    passages = read_validation_set(genesis, RunFolder(write_files(tmp_path / "founder", new.files)))
    assert passages is not None
    validation = set(find_numbers(b" ".join(passages)))
    trained = read_training_numbers(write_files(tmp_path / "worker", worker_files), genesis)
    assert len(validation) > 50 and not validation & trained
    assert len(trained) > 0.85 * len(ROWS)


def test_validation_file_of_another_run_is_not_used(tmp_path: Path) -> None:
    new = make_run_dataset(Corpus.load(write_files(tmp_path / "data", {"a.txt": to_text(ROWS)})))
    folder = write_files(tmp_path / "node", {VALIDATION: dataset.encode_validation_set([b"other text"])})
    assert read_validation_set(make_genesis(new.description), RunFolder(folder)) is None


def test_genesis_has_room_for_the_files_of_a_very_large_dataset() -> None:
    names = (f"data/CC-MAIN-{number // 300}/{number % 300:09}.parquet" for number in range(30_000))
    files = tuple(DataFile(name, 2 * 10**9 + hash(name) % 10**8) for name in names)
    listing = Listing(origin=Hub(REPO, COMMIT), column="text", train=files)
    genesis = make_genesis(encode_run_dataset(RunDataset(source=listing)))
    assert len(encode_genesis(genesis)) < 500_000 and read_run_dataset(genesis).source == listing


@pytest.mark.parametrize(
    "hostile",
    [
        RunDataset(source=Listing(origin=Folder("/home"), column="text", train=(DataFile("diary.txt", 9),))),
        RunDataset(validation=(b"",)),
        RunDataset(validation=(bytes(dataset.MAX_VALIDATION_BYTES + 1),)),
        RunDataset(num_text_bytes=0),
    ],
    ids=["local files", "empty passage", "endless validation", "no size"],
)
def test_hostile_description_is_refused(hostile: RunDataset) -> None:
    with pytest.raises(InvalidData):
        read_run_dataset(make_genesis(zlib.compress(msgspec.msgpack.encode(hostile))))


def test_decompression_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dataset, "MAX_DECODED_BYTES", 1000)
    with pytest.raises(InvalidData):
        encode_run_dataset(RunDataset(validation_hash=bytes(2000)))


@given(st.binary(min_size=2), st.booleans())
def test_random_description_raises_only_invalid_data(data: bytes, is_compressed: bool) -> None:
    with pytest.raises(InvalidData):
        read_run_dataset(make_genesis(zlib.compress(data) if is_compressed else data))
