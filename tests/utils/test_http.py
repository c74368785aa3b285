"""The HTTP client follows a server's pauses, and no server can keep it waiting or make it show a secret."""

from __future__ import annotations

import itertools
import socket

import pytest
from huggingface_hub import utils as hub_utils

from spikemesh.errors import DataError, DataUnavailable
from spikemesh.utils import http
from spikemesh.utils.http import Client, RateLimited
from testbed.hang import HANG_S
from testbed.network.dataset_server import serve_dataset
from tests.run.test_target import OK, serve_once


def read(client: Client, url: str) -> bytes:
    with client.get(url, {}) as response:
        return response.read(1 << 30)


def ask_for_pause(headers: dict[str, str], status: int = 429) -> float:
    with serve_dataset() as server, pytest.raises(RateLimited) as caught:
        server.fail = lambda _: status
        server.failure_headers = headers
        read(Client(allows_private=True), server.url)
    return caught.value.wait_s


@pytest.mark.skipif(not hasattr(hub_utils, "parse_ratelimit_headers"), reason="needs huggingface_hub 1.2")
@pytest.mark.parametrize("header", ['"api";r=0;t=55', '"resolvers"; r=0; t=300', '"pages";r=10;t=9', "soon"])
def test_pause_is_the_one_that_the_hubs_library_reads(header: str) -> None:
    limit = hub_utils.parse_ratelimit_headers({"RateLimit": header})
    assert ask_for_pause({"RateLimit": header}) == (limit.reset_in_seconds if limit and not limit.remaining else 0)


@pytest.mark.parametrize(
    ("status", "text", "wait_s"),
    [(503, "7", 7), (429, "86400", 300), (429, "-1", 0), (429, "9" * 5000, 0)],
    ids=lambda value: str(value)[:9],
)
def test_retry_after_has_a_limit(status: int, text: str, wait_s: int) -> None:
    assert ask_for_pause({"Retry-After": text}, status) == wait_s


@pytest.mark.long
@pytest.mark.parametrize(
    "start",
    [b"HTTP/1.1 200 OK\r\nX: ", OK, b"HTTP/1.1 200 OK\r\nContent-Length: 999999\r\n\r\n", b"HTTP/1.0 500 \r\n\r\n"],
)
def test_response_that_trickles_ends_at_the_deadline(start: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "TIMEOUT_S", 0.2)
    pieces = itertools.chain([start], itertools.repeat(b"x", round(HANG_S / 0.05)))
    with serve_once(pieces, pause_s=0.05) as url, pytest.raises(DataUnavailable, match="timed out"):
        read(Client(allows_private=True), url)


def test_endless_body_of_a_redirect_is_not_read() -> None:
    with serve_dataset({"a": b"text"}) as server:
        redirect = f"HTTP/1.0 302 Found\r\nLocation: {server.get_url('a')}\r\n\r\n".encode()
        with serve_once(itertools.chain([redirect], itertools.repeat(b"x" * 4096))) as url:
            assert read(Client(allows_private=True), url) == b"text"


def test_token_with_a_stray_line_end_is_not_shown() -> None:
    with serve_dataset() as server, pytest.raises(DataError) as caught:
        read(Client(trusted_url=server.url, token="hf_secret\n"), server.url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("host", ["a.test\\.b.test", "a.test%2f.b.test", "a..test", "1.2.3.999", "a.test^b"])
def test_host_that_is_checked_is_the_one_that_is_contacted(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    checked = []
    contacted = []

    def connect(address: tuple[str, int], *_: object, **__: object) -> None:
        contacted.append(address[0])
        raise ConnectionRefusedError

    monkeypatch.setattr(http, "find_proxy", lambda _: None)
    monkeypatch.setattr(socket, "create_connection", connect)
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda name, *_, **__: checked.append(name) or [(0, 0, 0, "", ("1.2.3.4", 0))]
    )
    with pytest.raises(DataError):
        read(Client(), f"https://{host}/a")
    assert checked == contacted
