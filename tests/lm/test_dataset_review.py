"""What users are told about a dataset, what is refused, and what happens if the admin's numbers are false."""

from __future__ import annotations

import json
import lzma
from pathlib import Path

import pytest

import spikemesh
from spikemesh.errors import DataError
from spikemesh.lm import worker_data
from spikemesh.lm.data import Corpus
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.listing import DataFile, Listing, Web
from spikemesh.lm.dataset import ReplacedDataset, encode_replaced_dataset, read_run_dataset
from spikemesh.lm.dataset_review import review_dataset
from spikemesh.lm.plan.usage import estimate_run_usage
from spikemesh.lm.train import DevicePlan
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.crdt import Settings
from testbed.network.dataset_server import REPO, DatasetServer
from tests.lm.test_worker_data import server  # noqa: F401
from tests.support.datasets import make_rows, to_json_lines, to_parquet, to_text, write_files
from tests.ui.cli.conftest import Run

# ruff: noqa: F811 (The imported fixtures are arguments of the tests.)

ROWS = make_rows(range(500))
URLS = [f"https://example.org/data/part-{number:05}.json.gz" for number in range(500)]


def review(corpus: Corpus, num_tokens: int = 1000, *, accept: bool = False) -> dict[Code, Notice]:
    notices = review_dataset(corpus, num_tokens=num_tokens, bytes_per_token=1, accept=accept)
    return {notice.code: notice for notice in notices}


def make_listing(num_files: int, file_bytes: int) -> Listing:
    files = [DataFile(f"https://example.org/{number}.json.gz", file_bytes, '"a"') for number in range(num_files)]
    return Listing(origin=Web(), column="text", train=tuple(files))


def claim(listing: Listing, num_text_bytes: int) -> Settings:
    return Settings(dataset=encode_replaced_dataset(ReplacedDataset(source=listing, num_text_bytes=num_text_bytes)))


@pytest.mark.long
def test_repository_with_a_script_and_urls_is_refused(server: DatasetServer, run: Run, tmp_path: Path) -> None:
    server.files = {"name.py": b"import datasets\n", "urls/v1.txt": to_text(URLS)}
    options = "--data", f"hf:{REPO}", "--tokens", "25B"
    folder = tmp_path / "run"
    assert "list of URLs" in run("plan", *options)[1]
    commands = [("init", folder, "--preset", "tiny"), ("admin", "steer", folder, "--yes")]
    for command in commands:
        code, _, err = run(*command, *options)
        assert code and "epochs" in err and "list of URLs" in err and "--accept-data" in err
        assert folder.exists() == (command[0] == "admin")
        code, out, _ = run(*command, *options, "--accept-data")
        assert code == 0 and URLS[0] in out and "median document" in out and "epochs" in out


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [("a.parquet", to_parquet(URLS), "list of URLs"), ("a.txt", b"An export\n" + to_json_lines(ROWS), "is JSON")],
    ids=["urls", "json"],
)
def test_wrong_text_is_refused_unless_the_user_insists(tmp_path: Path, name: str, content: bytes, problem: str) -> None:
    corpus = Corpus.load(write_files(tmp_path, {name: content}))
    with pytest.raises(DataError, match=problem):
        review(corpus)
    assert review(corpus, accept=True)[Code.DATASET_SUSPICIOUS].level == "warning"


def to_json(value: object, indent: int | None = None) -> bytes:
    return json.dumps(value, indent=indent).encode()


LINES = to_json_lines(ROWS)
RECORDS = [{"text": row} for row in ROWS]
CHATS = [[{"role": "user", "content": row}] for row in ROWS]


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        ({"a.json": to_json({"text": ROWS})}, "one document.*\n?.*jq"),
        ({"a.json": to_json({"text": RECORDS}, 2)}, "one document"),
        ({"a.json": to_json(RECORDS).replace(b'"<50>', b"oops")}, "most of the dataset.*row 51"),
        ({"a.jsonl.xz": lzma.compress(LINES), "get.sh": b"wget x\n" * 99}, "archives"),
        ({"a.txt": to_text([f"{url}/東京" for url in URLS])}, "list of URLs"),
        ({"a.json": to_json({"text": dict(enumerate(ROWS))})}, "type dict.*orient='records'"),
        ({"a.json": to_json({"text": 1})}, "type int"),
        ({"a.txt": to_text(ROWS), "b.txt": b"plain " * 1500 + "it’s".encode("cp1252")}, "b.txt: not UTF-8"),
        ({"a.csv": b"text\n" + to_text(ROWS) + "Jörg".encode("cp1252")}, "a.csv: line 502: not UTF-8"),
        ({"a.json": to_json([{"text": row, "loss_mask": [0, 1]} for row in ROWS])}, "'loss_mask' looks like a mask"),
        ({"a.json": to_json([{"prompt": "a", "completion": row, "label": False} for row in ROWS])}, "'label'"),
        ({"dev.jsonl": LINES, "test.jsonl": LINES}, "only validation and test"),
    ],
)
def test_refusal_names_the_cause(tmp_path: Path, files: dict[str, bytes], problem: str) -> None:
    with pytest.raises(DataError, match=problem):
        review(Corpus.load(write_files(tmp_path, files)))


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        ({"a.json": to_json([{"text": ROWS}] * 3)}, "one document"),
        ({"photos.zip": bytes(99_000), "a.txt": to_text(ROWS)}, "archives"),
        ({"a.jsonl": LINES + b'{"text": null}\n' * 1500}, "75.0%"),
        ({"a.jsonl": to_json_lines([json.dumps(chat) for chat in CHATS])}, "conversations"),
        ({"a.jsonl": to_json_lines([repr({"messages": chat}) for chat in CHATS])}, "conversations"),
        ({"a.txt": to_json(RECORDS, 2)}, "like JSON"),
        ({"a.txt": to_json(RECORDS)}, "like JSON"),
    ],
)
def test_doubtful_data_gets_a_warning(tmp_path: Path, files: dict[str, bytes], problem: str) -> None:
    assert problem in review(Corpus.load(write_files(tmp_path, files)))[Code.DATASET_SUSPICIOUS].text


@pytest.mark.parametrize(
    "files",
    [
        {"README.md": b"Hi", "training_data/train.jsonl": LINES, "training_data/test.jsonl": LINES},
        dict.fromkeys(("a.txt", "test.py", "the-test-of-time.txt"), to_text(ROWS)),
        {"a.json": to_json(RECORDS)[:-999]},
        {"a.txt": to_text(ROWS[:99]), "vocab.json": to_json({"a": ROWS}), "tokenizer.json": to_json({"a": ROWS})},
        {"a.txt": to_text([f"{url},{'今日は良い天気です。' * 3}" for url in URLS])},
    ],
)
def test_usable_data_is_not_suspected(tmp_path: Path, files: dict[str, bytes]) -> None:
    assert Code.DATASET_SUSPICIOUS not in review(Corpus.load(write_files(tmp_path, files)))


def test_some_links_and_a_column_of_json_are_fine(tmp_path: Path) -> None:
    rows = [*URLS, *(json.dumps({"call": row}) for row in ROWS)]
    corpus = Corpus.load(write_files(tmp_path, {"a.jsonl": to_json_lines(rows)}))
    assert set(review(corpus)) == {Code.DATASET_LOADED, Code.DATASET_PREVIEW}
    assert review(corpus, 10**12)[Code.DATASET_REPEATED].level == "warning", "other workers may bring more"


def test_preview_has_the_chat_template_and_cannot_control_a_terminal(tmp_path: Path) -> None:
    chats = [json.dumps({"text": [{"role": "user", "content": f"\x1b]52;\u202e\n{row}"}]}) for row in ROWS]
    write_files(tmp_path, {"a.jsonl": to_text(chats)})
    notices = review(Corpus.load(tmp_path, chat_template=lambda turns, tools: f"<s>{turns[0]['content']}".encode()))
    assert notices[Code.DATASET_PREVIEW].text.count(r"<s>\x1b]52;\u202e\n") == 3
    assert "<s>" not in str(notices[Code.DATASET_LOADED]), "nodes log this one"


def test_files_like_those_of_c4_get_a_warning_and_those_of_the_pile_are_refused() -> None:
    def make_corpus(listing: Listing) -> Corpus:
        text = ConcatenatedText([b"text"])
        return Corpus(listing=listing, train_text=text, held_out=[], num_dataset_bytes=10**12, skipped={})

    assert "3.0 times" in review(make_corpus(make_listing(1024, 320 * 10**6)))[Code.DATASET_HARD_TO_STREAM].text
    with pytest.raises(DataError, match=r"112\.5 times"):
        review(make_corpus(make_listing(30, 15 * 10**9)))


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("init new --preset tiny", "--column text"),
        ("init new --preset tiny --data a.txt --eval-data a.txt", "--column text"),
        ("init new --from storybook", "--column text"),
        ("init new", "--accept-data"),
        ("init new --set", "train.muon_step_rms=0.1"),
        ("init new --set train.decay_ratio=0 --set", "train.min_lr_ratio=0.1"),
        ("init --show tiny", "--data a.txt"),
        ("init --show tiny", "--preset nano"),
        ("init --show tiny", "--public"),
        ("init --show tiny", "FOLDER"),
        ("plan", "--column text"),
        ("plan --data a.txt", "--column text"),
        ("plan --set", "outer.round_s=600"),
    ],
)
def test_option_without_effect_is_an_error(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, option: str
) -> None:
    monkeypatch.chdir(write_files(tmp_path, {"a.txt": to_text(ROWS)}))
    code, _, err = run(*command.split(), *option.split())
    assert code == 2 and option.replace("=", " ").split()[0] in err
    assert not Path("new").exists()


@pytest.mark.long
def test_column_may_be_only_for_the_eval_data(tmp_path: Path) -> None:
    write_files(tmp_path, {"wiki_00": to_json_lines(ROWS)})
    spikemesh.create(tmp_path / "run", preset="tiny", eval_data=tmp_path / "wiki_00", column="text")


@pytest.mark.long
def test_false_size_cannot_make_a_dataset_look_free(tmp_path: Path) -> None:
    genesis = RunFolder(spikemesh.create(tmp_path, preset="tiny").path).read_genesis()
    listing = make_listing(1024, 320 * 10**6)
    understated, honest, overstated = (
        estimate_run_usage(genesis, claim(listing, num_bytes), DevicePlan(micro_batch=1), num_threads=1)
        for num_bytes in (1, round(2.7 * listing.num_bytes), 1 << 60)
    )
    for usage in (understated, overstated):
        assert usage.data_bytes_per_day >= honest.data_bytes_per_day / 3
        assert usage.cache_bytes >= 0.99 * honest.cache_bytes


@pytest.mark.long
@pytest.mark.parametrize("factor", [1, 10])
def test_worker_warns_if_it_downloads_far_more_than_it_was_told(
    server: DatasetServer, tmp_path: Path, factor: int
) -> None:
    content = to_text([json.dumps({"text": row * 30, "other": row * 300}) for row in ROWS])
    server.files = {f"{number}.jsonl": content for number in range(100)}
    folder = RunFolder(spikemesh.create(tmp_path, preset="tiny", data=f"hf:{REPO}").path)
    genesis = folder.read_genesis()
    measured = read_run_dataset(genesis)
    settings = claim(measured.source, factor * measured.num_text_bytes)
    opened = worker_data.OpenDataset(worker_data.get_run_dataset(genesis, NodeConfig(), settings), genesis, folder)
    for index in range(20):
        opened.pieces.load(index)
    codes = [notice.code for notice in opened.get_status(0).notices]
    assert codes == ([] if factor == 1 else [Code.DATASET_TRAFFIC_HIGH])
