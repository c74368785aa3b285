"""`join URL` reads only a public ticket, only over HTTPS or loopback, and survives a hostile host."""

from __future__ import annotations

import contextlib
import itertools
import socket
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import spikemesh
from spikemesh.errors import DataError, SpikemeshError, TicketError, TransportError
from spikemesh.run import target
from spikemesh.run.stop import stop_node
from spikemesh.run.target import get_ticket_url, resolve_target
from spikemesh.swarm.codec import PeerInfo, encode_ticket
from testbed.hang import HANG_S, wait_until
from testbed.network.dataset_server import serve_dataset
from testbed.simulator.fixtures import peer_id

OK = b"HTTP/1.0 200 OK\r\n\r\n"
PEERS = [PeerInfo(id=peer_id(0), addresses=("127.0.0.1:1",))]


@contextlib.contextmanager
def serve_once(response: Iterable[bytes], pause_s: float = 0.0) -> Iterator[str]:
    def respond() -> None:
        with server:
            connection, _ = server.accept()
        with connection, contextlib.suppress(OSError):
            connection.recv(4096)
            for piece in itertools.takewhile(lambda _: not is_over.is_set(), response):
                connection.sendall(piece)
                time.sleep(pause_s)

    server = socket.create_server(("127.0.0.1", 0))
    is_over = threading.Event()
    threading.Thread(target=respond, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.getsockname()[1]}"
    finally:
        is_over.set()


@pytest.mark.parametrize("ending", ["", "/", "/index.html", "/ticket.txt", "/?a=b#c"])
@pytest.mark.parametrize("base", ["https://example.org", "https://example.org/v1.0", "http://[::1]:80/run"])
def test_all_spellings_of_a_page_have_one_ticket(base: str, ending: str) -> None:
    assert get_ticket_url(base + ending) == f"{base}/ticket.txt"


@pytest.mark.parametrize(
    "url",
    [
        *("http://example.org", "http://192.168.1.2", "http://127.0.0.1.example.org", "http://localhost@example.org"),
        *("ftp://localhost", "file:///etc", "https://", "https://[", "https://a:b", "https://a/\x1b", "https://a:b@c"),
    ],
)
def test_unprotected_url_is_refused(url: str) -> None:
    with pytest.raises(TicketError, match="valid https"):
        resolve_target(url, None)


@pytest.mark.parametrize(
    ("new_url", "problem"),
    [
        ("https://1.2.3.4/ticket.txt", None),
        ("https://10.0.0.1/moved/ticket.txt", None),
        ("http://127.0.0.1", "without HTTPS"),
        ("https://10.0.0.2", "private address"),
        ("https://10.0.0.1:8443", "private address"),
        ("https://0x7f.1", "only if you pass it"),
    ],
)
def test_page_redirects_only_within_its_host_or_to_a_public_one(new_url: str, problem: str | None) -> None:
    with pytest.raises(DataError, match=problem) if problem else contextlib.nullcontext():
        target._PageClient().check_address(new_url, "https://10.0.0.1")


@pytest.mark.long
@pytest.mark.parametrize(
    ("response", "message"),
    [
        ([b"HTTP/1.0 302 Found\r\nLocation: http://example.invalid/\r\n\r\n"], "without HTTPS"),
        ([b"HTTP/1.0 404 \x1b[2J\r\n\r\n"], "404"),
        ([b"\xff\r\n"], "cannot read"),
        ([OK, b"<!doctype html>"], "not a ticket"),
        ([OK, encode_ticket(bytes(32), PEERS, is_public=True).encode()[:-8]], r"incomplete[^.]*\. Check .* organizer"),
        (itertools.chain([OK], itertools.repeat(b"x" * 4096)), "not a ticket"),
        ([OK, encode_ticket(bytes(32), PEERS, invite=bytes(32), is_public=True).encode()], "private ticket"),
    ],
)
def test_bad_response_is_a_clear_error(response: Iterable[bytes], message: str, tmp_path: Path) -> None:
    with serve_once(response) as url, pytest.raises(SpikemeshError, match=message) as raised:
        spikemesh.join(url, tmp_path / "node", train=False)
    assert str(raised.value).isprintable() and not (tmp_path / "node").exists()


def test_page_that_fails_for_a_moment_turns_nobody_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.utils.retry.FIRST_DELAY_S", 0.001)
    monkeypatch.setattr(target, "MAX_RETRYING_S", HANG_S)
    failures = iter([403, 429, 500])
    with serve_dataset({"ticket.txt": encode_ticket(bytes(32), PEERS, is_public=True).encode()}) as server:
        server.fail = lambda _: next(failures, None)
        assert target.fetch_ticket(server.get_url("ticket.txt")).run_id == bytes(32)


@pytest.mark.long
def test_host_can_neither_stall_the_node_nor_keep_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.utils.http.TIMEOUT_S", 0.3)
    monkeypatch.setattr(target, "MAX_ATTEMPTS", 1)
    with serve_once(itertools.repeat(b"H"), pause_s=0.05) as url:
        with pytest.raises(TransportError, match="timed out"):
            resolve_target(url, None)
        wait_until(lambda: all(thread.name != "deadline" for thread in threading.enumerate()), threading.enumerate)


@pytest.mark.long
def test_api_follows_a_redirect_says_that_it_waits_and_stops(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder = tmp_path / "node"
    with (
        serve_once([OK, encode_ticket(bytes(32), PEERS, is_public=True).encode(), b"\r\n"]) as moved,
        serve_once([f"HTTP/1.0 301 Moved\r\nLocation: {moved}\r\n\r\n".encode()]) as url,
        ThreadPoolExecutor(1) as thread,
    ):
        joining = thread.submit(spikemesh.join, url, folder, train=False, bind="127.0.0.1:0")
        try:
            wait_until(lambda: joining.done() or "waiting for the run" in caplog.text, lambda: "the notice")
        finally:
            stop_node(folder)
        with pytest.raises(SpikemeshError, match="stopped"):
            joining.result(HANG_S)
    assert resolve_target(folder, None).ticket_url == get_ticket_url(url)
