"""Tests for listing and downloading datasets from servers that fail, lie, or should not be asked at all."""

from __future__ import annotations

import hashlib
import random
import socket
import zlib
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import pytest

from spikemesh.errors import DataError, DataUnavailable, InvalidData
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.listing import DataFile, Folder, Hub, Listing, Origin, Web
from spikemesh.lm.data.pieces import PieceCache
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.dataset import RunDataset, encode_run_dataset, read_run_dataset
from spikemesh.lm.dataset_setup import choose_founder_options
from spikemesh.utils.files.downloads import DATASET_DOWNLOADS
from spikemesh.utils.files.hub import join_locations
from spikemesh.utils.http import Client, FileMissing, Forbidden
from spikemesh.utils.retry import MAX_INTERACTIVE_REFUSALS, Retrier, Stopped
from testbed.network.dataset_server import (
    COMMIT,
    CUT_SHORT,
    HANG_UP,
    MAINTENANCE_PAGE,
    REPO,
    DatasetServer,
    serve_dataset,
)
from testbed.simulator.fixtures import GENESIS
from tests.s3_server import s3_server, use_s3
from tests.support.datasets import (
    ENCODERS,
    make_rows,
    open_cache,
    read_numbers,
    to_json_lines,
    to_parquet,
    write_files,
)

pytestmark = pytest.mark.usefixtures("nothing_held_out")

FILES = {f"part-{n:02}.jsonl": to_json_lines(make_rows(range(100 * n, 100 * n + 100))) for n in range(4)}


def append_hash(server: DatasetServer, name: str) -> str:
    return f"{server.get_url(name)}#sha256={hashlib.sha256(server.files[name]).hexdigest()}"


def read_listing(description: bytes) -> object:
    """Return the listing that a worker finds in a run whose genesis has this description of its dataset."""
    return read_run_dataset(msgspec.structs.replace(GENESIS, dataset=description)).source


# Listing

CONFIGS: list[dict[str, Any]] = [
    {"config_name": "all", "default": True, "data_files": [{"split": "train", "path": "data/*/*"}]},
    {"config_name": "flat", "data_files": "data/*"},
    {"config_name": "folder", "data_dir": "en"},
    {
        "config_name": "splits",
        "data_files": [
            {"split": "train_sft", "path": ["data/a/*", "data/b/*"]},
            {"split": "validation", "path": "data/*.parquet"},
            {"split": "test", "path": "en/*"},
        ],
    },
]
HUB_FILES = ["README.md", "data/a/0.parquet", "data/b/1 é.parquet", "data/2.parquet", "en/train.json.gz", "en/val.json"]


@pytest.mark.parametrize(
    ("config", "train", "validation"),
    [("", [1, 2], []), (":flat", [3], []), (":folder", [4], [5]), (":splits", [1, 2], [3])],
)
def test_hub_config_selects_files_and_splits(
    server: DatasetServer, config: str, train: list[int], validation: list[int]
) -> None:
    server.files = dict.fromkeys([*HUB_FILES, ".gitattributes", "data/a/.hidden"], b"x")
    server.configs = CONFIGS
    listing = list_dataset(f"hf:{REPO}{config}").listing
    assert listing.origin == Hub(REPO, COMMIT)
    assert read_listing(encode_run_dataset(RunDataset(source=listing))) == listing
    assert [HUB_FILES.index(file.name) for file in listing.train] == train
    assert [HUB_FILES.index(file.name) for file in listing.validation] == validation
    assert not server.num_sent_bytes


@pytest.mark.parametrize(
    ("locations", "message"),
    [
        (["hf:name"], "expected hf:OWNER/NAME"),
        (["hf:owner/other"], "no dataset owner/other"),
        ([f"hf:{REPO}:typo"], "no config 'typo'.*all, flat"),
        (["URL/files/part-{00..04}.jsonl"], "part-04.jsonl: .* 404"),
        (["URL/files/*.jsonl"], "write a range"),
        (["URL/files/part-00.jsonl#md5=0"], "expected #sha256="),
        (["https://user:secret@host/a"], "^(?!.*secret).*password"),
        (["URL/files/part-00.jsonl", "."], "expected one path"),
    ],
)
def test_listing_says_what_is_wrong(server: DatasetServer, locations: list[str], message: str) -> None:
    server.files = FILES
    server.configs = CONFIGS
    with pytest.raises(DataError, match=message):
        list_dataset(join_locations([location.replace("URL", server.url) for location in locations]))


@pytest.mark.parametrize(
    ("origin", "file"),
    [
        (Folder("/home"), DataFile("diary.txt", 1)),
        (Web(), DataFile("/etc/passwd", 1, '"a"')),
        (Web(), DataFile("file:///etc/passwd", 1, '"a"')),
        (Web(), DataFile("https://host/a\r\nCookie: x", 1, '"a"')),
        (Web(), DataFile("https://host/unpinned", 1)),
        (Web(), DataFile("https://host/weak", 1, 'W/"a"')),
        (Web(), DataFile("https://host/fills-the-disk", 1 << 40, f"sha256={'0' * 64}")),
        (Web(), DataFile("https://host/fills-the-memory", 1 << 60, '"a"')),
        (Web(), DataFile("https://host/empty", 0, '"a"')),
        (Hub(REPO, COMMIT), DataFile("../../../../private/repo/resolve/main/a", 1)),
        (Hub("../api", COMMIT), DataFile("a", 1)),
        (Hub(REPO, "main"), DataFile("a", 1)),
    ],
)
def test_hostile_listing_is_refused(origin: Origin, file: DataFile) -> None:
    dataset = RunDataset(source=Listing(origin=origin, column="text", train=(file,)))
    with pytest.raises(InvalidData):
        read_listing(zlib.compress(msgspec.msgpack.encode(dataset)))


# Where requests go


@pytest.mark.parametrize(
    "host",
    ["localhost", "127.1", "2130706433", "0.0.0.0", "[::1]", "[::ffff:10.0.0.1]", "169.254.169.254", "100.64.0.1"],
)
def test_private_address_is_never_contacted(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "create_connection", lambda *_, **__: pytest.fail("it has connected"))
    with pytest.raises(FileMissing, match="private address"), Client().get(f"https://{host}/a", {}):
        pass


def test_redirects_are_checked_and_lose_the_token(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "secret")
    server.files = FILES
    listing = list_dataset(f"hf:{REPO}").listing
    server.requests.clear()

    def read(*, allows_private: bool) -> list[int]:
        files = DatasetFiles(listing, Retrier(2), Permissions(private_addresses=allows_private, hub_repo=REPO))
        return read_numbers(PieceCache(PieceReader(files), tmp_path))

    server.download_url = f"file://{tmp_path}"
    with pytest.raises(DataError, match="not an HTTP URL"):
        read(allows_private=True)
    with serve_dataset(FILES) as other:
        server.download_url = other.url
        with pytest.raises(DataError, match="does not use HTTPS"):
            read(allows_private=False)
        assert not other.requests
        assert read(allows_private=True) == list(range(400))
    assert {request.authorization for request in server.requests} == {"Bearer secret"}
    assert {request.authorization for request in other.requests} == {None}


# Pins and failures


@pytest.mark.long
def test_public_s3_pattern_becomes_pinned_urls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import boto3

    with s3_server() as endpoint:
        use_s3(monkeypatch, endpoint)
        client = boto3.client("s3")
        client.create_bucket(Bucket="public", ACL="public-read")
        for name, data in (FILES | {"other.txt": b"<999>", "empty.jsonl": b""}).items():
            client.put_object(Bucket="public", Key=f"a b/{name}", Body=data, ACL="public-read")
        assert read_numbers(open_cache(["s3://public/a b/*.jsonl"], tmp_path)) == list(range(400))


@pytest.mark.parametrize("is_hashed", [False, True])
def test_changed_file_is_never_read(server: DatasetServer, tmp_path: Path, is_hashed: bool) -> None:
    server.files = dict(FILES)
    server.has_ranges = not is_hashed
    urls = [append_hash(server, name) for name in FILES] if is_hashed else [server.get_url("part-{00..03}.jsonl")]
    cache = open_cache(urls, tmp_path)
    server.files["part-03.jsonl"] = FILES["part-03.jsonl"].replace(b"<399>", b"<666>")
    assert read_numbers(cache) == list(range(300))
    assert cache.reader.skipped.files.keys() == {server.get_url("part-03.jsonl")}


def test_files_of_a_server_without_ranges_are_pinned_by_their_hashes(server: DatasetServer) -> None:
    server.files = FILES
    server.has_ranges = False
    by_hand = join_locations([append_hash(server, name) for name in FILES])
    assert list_dataset(server.get_url("part-{00..03}.jsonl")) == list_dataset(by_hand)


@pytest.mark.parametrize(
    ("limit", "num_bytes", "hint"),
    [
        ("MAX_DOWNLOAD_BYTES", sum(map(len, FILES.values())), "Append #sha256"),
        ("MAX_HASHED_BYTES", max(map(len, FILES.values())), "Use a server"),
    ],
)
def test_too_much_to_hash_is_refused_before_any_download(
    server: DatasetServer, monkeypatch: pytest.MonkeyPatch, limit: str, num_bytes: int, hint: str
) -> None:
    server.files = FILES
    server.has_ranges = False
    monkeypatch.setattr(f"spikemesh.lm.data.urls.{limit}", num_bytes - 1)
    monkeypatch.setattr("spikemesh.lm.data.urls.iter_blocks", lambda *_: pytest.fail("a file was downloaded"))
    with pytest.raises(DataError, match=hint):
        list_dataset(server.get_url("part-{00..03}.jsonl"))


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("kind", ["hub", "etag", "hash"])
def test_nothing_is_lost_if_a_third_of_the_requests_fail(server: DatasetServer, tmp_path: Path, kind: str) -> None:
    names = ["a.parquet", "a.jsonl.zst", "a.arrow", "a.jsonl", "lines.json.gz"]
    server.files = {name: ENCODERS[name](make_rows(range(900 * n, 900 * n + 900))) for n, name in enumerate(names)}
    urls = [append_hash(server, name) if kind == "hash" else server.get_url(name) for name in names]
    cache = open_cache([f"hf:{REPO}"] if kind == "hub" else urls, tmp_path, Retrier())
    rng = random.Random(0)
    server.fail = lambda _: rng.choice([403, 502, 429, CUT_SHORT]) if rng.random() < 1 / 3 else None
    assert read_numbers(cache) == list(range(4500))
    assert not cache.reader.skipped.examples


@pytest.mark.parametrize("status", [403, 404, 503, MAINTENANCE_PAGE])
def test_outage_skips_no_file(server: DatasetServer, tmp_path: Path, status: int) -> None:
    server.files = FILES
    retrier = Retrier()
    cache = open_cache([server.get_url("part-{00..03}.jsonl")], tmp_path, retrier)
    numbers = count()
    outages = []

    def fail(path: str) -> int | None:
        outages.append(retrier.outage)
        number = next(numbers)
        return status if 3 <= number < 100 else None

    server.fail = fail
    assert read_numbers(cache) == list(range(400))
    assert outages[90] is not None and retrier.outage is None


def test_long_outage_does_not_count_against_a_file(server: DatasetServer, tmp_path: Path) -> None:
    server.files = FILES
    cache = open_cache([server.get_url("part-{00..03}.jsonl")], tmp_path, Retrier())
    server.requests.clear()
    failures = iter(range(4))

    def fail(path: str) -> int | None:
        """After the outage, the file that was being read fails a few more times."""
        is_down = len(server.requests) < 100
        return 503 if is_down or (path == server.requests[0].path and next(failures, None) is not None) else None

    server.fail = fail
    assert read_numbers(cache) == list(range(400))


@pytest.mark.parametrize("status", [403, 404, 500])
def test_broken_file_is_skipped_and_tried_again_later(server: DatasetServer, tmp_path: Path, status: int) -> None:
    server.files = FILES
    cache = open_cache([server.get_url("part-{00..03}.jsonl?download=true")], tmp_path, Retrier())
    server.fail = lambda path: status if "part-03" in path else None
    assert read_numbers(cache) == list(range(300))
    server.fail = lambda _: None
    assert read_numbers(cache) == list(range(400))
    assert b'"text"' not in bytes(cache.load(0)), "the query does not hide the format"


@pytest.mark.parametrize("status", [401, 403, 429, 500])
def test_download_host_that_fails_needs_no_login_and_loses_no_file(
    server: DatasetServer, tmp_path: Path, status: int
) -> None:
    server.files = FILES
    listing = list_dataset(f"hf:{REPO}").listing
    with serve_dataset(FILES) as download_host:
        server.download_url = download_host.url
        download_host.fail = lambda _: status
        DatasetFiles(listing, Retrier(3), Permissions(private_addresses=True)).check_allowed()
        failures = iter([status] * 8)
        download_host.fail = lambda path: next(failures, None) if "part-03" in path else None
        assert read_numbers(open_cache([f"hf:{REPO}"], tmp_path)) == list(range(400))


@pytest.mark.parametrize(("status", "headers"), [(401, {}), (403, {"X-Error-Code": "GatedRepo"})])
def test_only_the_hub_can_say_that_a_login_is_needed(
    server: DatasetServer, status: int, headers: dict[str, str]
) -> None:
    server.files = FILES
    files = DatasetFiles(list_dataset(f"hf:{REPO}").listing, Retrier(3), Permissions())
    server.fail = lambda _: 403
    files.check_allowed()
    server.fail = lambda _: status
    server.failure_headers = headers
    with pytest.raises(Forbidden):
        files.check_allowed()


def test_outage_does_not_make_a_dataset_count_as_public(server: DatasetServer) -> None:
    server.files = FILES
    listing = list_dataset(f"hf:{REPO}").listing
    server.fail = lambda _: 429
    with pytest.raises(DataUnavailable):
        choose_founder_options(f"hf:{REPO}", listing)


def test_nothing_is_sent_until_a_rate_limit_is_reset(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.files = FILES
    retrier = Retrier()
    cache = open_cache([f"hf:{REPO}"], tmp_path, retrier)
    waits = []
    monkeypatch.setattr(retrier._is_stopped, "wait", lambda wait_s: waits.append((wait_s, len(server.requests))))
    server.failure_headers = {"RateLimit": '"resolvers";r=0;t=280'}
    server.fail = lambda _: None if waits else 429
    server.requests.clear()
    assert read_numbers(cache) == list(range(400))
    assert waits == [(pytest.approx(280, abs=1), 1)]

    # A newcomer does not wait for that before it joins.
    server.fail = lambda _: 429
    server.requests.clear()
    DatasetFiles(cache.reader.files.listing, Retrier(3, max_duration_s=100), Permissions()).check_allowed()
    assert len(server.requests) == 1


def test_listing_has_every_page_although_each_fails_once(server: DatasetServer) -> None:
    import huggingface_hub

    server.files = {f"part-{number}.txt": b"x" * (1 + number) for number in range(9)}
    server.page_size = 2
    entries = huggingface_hub.HfApi(server.url).list_repo_tree(REPO, revision=COMMIT, repo_type="dataset")
    expected = {DataFile(entry.path, entry.size) for entry in entries if hasattr(entry, "size")}
    failures = iter([403, None, 429, None, 500, None, MAINTENANCE_PAGE, None, CUT_SHORT, None, HANG_UP])
    server.fail = lambda _: next(failures, None)
    assert set(list_dataset(f"hf:{REPO}").listing.train) == expected and len(expected) == 9


@pytest.mark.usefixtures("small_pieces")
def test_connection_is_kept_across_redirects_and_pieces(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("httpcore2.HTTP11Connection.has_expired", lambda _: False)  # However slow this machine is.
    server.files = FILES
    cache = open_cache([f"hf:{REPO}"], tmp_path)
    server.num_connections = 0
    assert read_numbers(cache) == list(range(400))
    assert server.num_connections == 1


def test_unplugged_drive_is_an_outage(tmp_path: Path) -> None:
    data = write_files(tmp_path / "data", FILES)
    cache = open_cache(data, tmp_path / "cache", Retrier(3))
    data.rename(tmp_path / "unplugged")
    with pytest.raises(DataUnavailable):
        cache.load(0)
    (tmp_path / "unplugged").rename(data)
    assert read_numbers(cache) == list(range(400)) and not cache.reader.skipped.files


def test_stop_ends_an_endless_outage_within_pyarrow(server: DatasetServer, tmp_path: Path) -> None:
    server.files = {"a.parquet": to_parquet(make_rows(range(99)))}
    retrier = Retrier()
    cache = open_cache([server.get_url("a.parquet")], tmp_path, retrier)

    def fail(path: str) -> int | None:
        if len(server.requests) > 9:
            retrier.stop()
        return 503 if len(server.requests) > 3 else None

    server.fail = fail
    with pytest.raises(Stopped):
        cache.load(0)
    assert not list(tmp_path.iterdir())


def test_web_page_is_not_taken_for_a_dataset(server: DatasetServer) -> None:
    server.fail = lambda _: MAINTENANCE_PAGE
    with pytest.raises(DataError, match="web page"):
        list_dataset(f"{server.get_url('folder/')}#sha256={'0' * 64}")


def test_listing_gives_up_early_on_a_server_that_does_not_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = count(1)

    def refuse(*_: object, **__: object) -> None:
        next(attempts)
        raise ConnectionRefusedError

    monkeypatch.setattr("socket.create_connection", refuse)
    with pytest.raises(DataError, match="connection"):
        list_dataset("http://127.0.0.1:1/a.txt")
    assert next(attempts) == 1 + MAX_INTERACTIVE_REFUSALS


def test_downloads_count_toward_the_monthly_limit(server: DatasetServer, tmp_path: Path) -> None:
    server.files = FILES
    files = DatasetFiles(list_dataset(f"hf:{REPO}").listing, Retrier(2), Permissions())
    earlier_bytes = DATASET_DOWNLOADS.num_bytes
    read_numbers(PieceCache(PieceReader(files), tmp_path))
    assert DATASET_DOWNLOADS.num_bytes - earlier_bytes >= sum(map(len, FILES.values()))
