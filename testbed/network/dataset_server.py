"""A loopback server for datasets. It serves plain URLs, and the part of the Hub's API that lists a dataset."""

from __future__ import annotations

import json
import re
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import accumulate
from typing import Any, NamedTuple, Protocol, TypeVar
from urllib.parse import unquote, urlsplit

Server = TypeVar("Server", bound=ThreadingHTTPServer)

REPO = "owner/name"
COMMIT = "c0ffee" + "0" * 34
CUT_SHORT = 0
"""As the result of `DatasetServer.fail`, this sends only half of the response."""
MAINTENANCE_PAGE = 200
HANG_UP = -1
"""As the result of `DatasetServer.fail`, this closes the connection without a response."""
SILENCE = -2
"""As the result of `DatasetServer.fail`, this sends nothing until the client hangs up."""


class Content(Protocol):
    """The bytes of a file. A large one is mapped from the disk, or is a `VirtualFile`."""

    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> bytes: ...


class VirtualFile:
    """A large file of a few blocks that repeat. gzip and zstd both allow compressed blocks to be concatenated."""

    def __init__(self, blocks: Sequence[bytes]) -> None:
        self.blocks = blocks
        self.starts = [0, *accumulate(map(len, blocks))]

    def __len__(self) -> int:
        return self.starts[-1]

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop, _ = part.indices(len(self))
        chunks = []
        for number in range(bisect_right(self.starts, start) - 1, bisect_left(self.starts, stop)):
            offset = self.starts[number]
            chunks.append(self.blocks[number][max(0, start - offset) : stop - offset])
        return b"".join(chunks)


class Request(NamedTuple):
    path: str
    authorization: str | None


class DatasetServer(ThreadingHTTPServer):
    """Serves `files` at `/files/NAME`, and as the dataset `repo`, whose downloads redirect there.

    Attributes:
        repo: The dataset's name on the Hub.
        configs: The `configs` of the dataset's card.
        download_url: The server to which the Hub's downloads redirect.
        has_ranges: Whether the server sends parts of files, and ETags.
        fail: Is called with each request's path, and may return the status of a failure.
        failure_headers: Are sent with such a status.
        page_size: The most files in one answer of the Hub's API.
        num_connections: The number of connections that clients have opened.
        requests: All requests so far.
        num_sent_bytes: The size of all files and parts of files that were sent.
    """

    def __init__(self, files: Mapping[str, Content], ip: str = "127.0.0.1", port: int = 0) -> None:
        super().__init__((ip, port), _Handler)
        self.url = f"http://{ip}:{self.server_port}"
        self.files = dict(files)
        self.repo = REPO
        self.configs: list[dict[str, Any]] | None = None
        self.download_url = self.url
        self.has_ranges = True
        self.fail: Callable[[str], int | None] = lambda _: None
        self.failure_headers: dict[str, str] = {}
        self.page_size = 1000
        self.num_connections = 0
        self.requests: list[Request] = []
        self.num_sent_bytes = 0

    def get_url(self, name: str) -> str:
        return f"{self.url}/files/{name}"

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore clients that hang up early."""


@contextmanager
def serve_in_thread(server: Server) -> Iterator[Server]:
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def serve_dataset(files: Mapping[str, Content] = {}) -> AbstractContextManager[DatasetServer]:
    return serve_in_thread(DatasetServer(files))


class _Handler(BaseHTTPRequestHandler):
    server: DatasetServer
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        self.server.num_connections += 1
        super().handle()

    def do_GET(self) -> None:
        server = self.server
        path = unquote(urlsplit(self.path).path)
        server.requests.append(Request(path, self.headers["Authorization"]))
        self._failure = server.fail(path)
        resolve_prefix = f"/datasets/{server.repo}/resolve/{COMMIT}/"
        if self._failure in (CUT_SHORT, HANG_UP, SILENCE):
            self.close_connection = True
        if self._failure == SILENCE:
            self.rfile.read()
        if self._failure in (HANG_UP, SILENCE):
            return
        if self._failure == MAINTENANCE_PAGE:
            self._send(200, b"<html>We will be back soon.</html>", {"Content-Type": "text/html"})
        elif self._failure:
            self._send(self._failure, headers=server.failure_headers)
        elif path == f"/api/datasets/{server.repo}":
            card = {"configs": server.configs} if server.configs else {}
            self._send(200, json.dumps({"id": server.repo, "sha": COMMIT, "cardData": card}).encode())
        elif path == f"/api/datasets/{server.repo}/tree/{COMMIT}":
            tree = [{"type": "file", "path": name, "size": len(data), "oid": ""} for name, data in server.files.items()]
            start = int(self.path.partition("cursor=")[2] or 0)
            stop = start + server.page_size
            link = {"Link": f'<{server.url}{path}?cursor={stop}>; rel="next"'} if stop < len(tree) else {}
            page = [{"type": "directory", "path": "data", "oid": ""}, *tree[start:stop]]
            self._send(200, json.dumps(page).encode(), link)
        elif path.startswith(resolve_prefix):
            self._send(302, headers={"Location": f"{server.download_url}/files/{self.path[len(resolve_prefix) :]}"})
        elif path.removeprefix("/files/") in server.files:
            self._send_file(server.files[path.removeprefix("/files/")])
        else:
            self._send(404)

    def _send_file(self, data: Content) -> None:
        match = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if match is None or not self.server.has_ranges:
            self.server.num_sent_bytes += len(data)
            self._send(200, data[:])
            return
        start = int(match[1])
        part = data[start : int(match[2]) + 1]
        self.server.num_sent_bytes += len(part)
        content_range = f"bytes {start}-{start + len(part) - 1}/{len(data)}"
        self._send(206, part, {"Content-Range": content_range, "ETag": f'"{hash(data):x}"'})

    def _send(self, status: int, body: bytes = b"", headers: Mapping[str, str] = {}) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body[: len(body) // 2] if self._failure == CUT_SHORT else body)

    def log_message(self, format: str, *args: Any) -> None:
        """Keep the output of tests clean."""
