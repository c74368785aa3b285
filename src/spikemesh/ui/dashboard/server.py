"""Serve the dashboard over HTTP: the page at `/`, its state at `/events` and Prometheus metrics at `/metrics`.

`/events` is a stream of server-sent events. The first has the whole state that `StateReader` reads from the node's
folder, and one per second then has the sections that changed.

A server that other machines can reach needs a token, and only reads. One without a token also has the routes in
`controls`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import socket
import threading
import zlib
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import msgspec
import uvicorn
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from spikemesh import __version__
from spikemesh.errors import SpikemeshError
from spikemesh.run.config.parsing import check_bind
from spikemesh.run.monitor.metrics import list_metrics
from spikemesh.ui.dashboard.access import is_loopback, refuse_reading
from spikemesh.ui.dashboard.comparison import list_folders, read_comparison
from spikemesh.ui.dashboard.controls import list_control_routes
from spikemesh.ui.dashboard.page import render_page
from spikemesh.ui.dashboard.state import State, StateReader, find_changes
from spikemesh.utils.files.lock import is_locked

DEFAULT_PORTS = range(18_000, 19_000)
NUM_TRIED_PORTS = 10

PERIOD_S = 1.0
TOKEN_PATTERN = re.compile(r"[A-Za-z0-9_-]{16,}")
"""A token is hard to guess, and can be pasted into a URL as it is."""

MAX_CONNECTIONS = 32
"""The server can share a process with a node, so its clients must not be able to use up that node's open files."""

BACKLOG = 32
"""asyncio accepts this many connections at a time, each with an open file, before the server can close any."""

HEADERS = [
    ("cache-control", "no-store"),
    ("content-security-policy", "frame-ancestors 'none'"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
]


@contextlib.contextmanager
def serve_dashboard(
    folder: str | Path | Sequence[str | Path], bind: str | None = None, token: str | None = None
) -> Iterator[str]:
    """Serve the dashboard of the node in `folder` from a background thread, and yield its URL.

    Args:
        folder: The node's folder. The node may be stopped, or run in this or another process. With several folders,
            the page compares their curves.
        bind: The `ip:port` to listen on. The default is 127.0.0.1, with a port that depends on the folder.
        token: A secret that every request must have, as `?token=` or as a bearer token. The URL includes it.
            A dashboard with a token is read-only, even on a loopback address, which a proxy may serve to the network.

    Raises:
        ValueError: If `bind` is invalid, if it is not a loopback address and there is no token, or if the token is
            not at least 16 letters, digits, hyphens or underscores.
        SpikemeshError: If the address is in use, or does not belong to this machine.

    Example:
        >>> from spikemesh.ui.dashboard import serve_dashboard
        >>> with serve_dashboard("runs/mine") as url:
        ...     url.startswith("http://127.0.0.1:")
        True
    """
    host, port = check_access(bind, token)
    folders = list_folders(folder)
    stopping = threading.Event()
    if len(folders) > 1:
        routes = _list_comparison_routes(folders)
    else:
        routes = _list_node_routes(StateReader(folders[0].absolute()), token, stopping)
    config = uvicorn.Config(
        _build_app(routes, token),
        log_config=None,
        log_level="error",  # The access log would contain the token.
        lifespan="off",
        ws="none",
        proxy_headers=False,  # A client could otherwise claim the address of another user's connection.
        headers=HEADERS,
        http=_make_bounded_protocol(),
        backlog=BACKLOG,
        timeout_graceful_shutdown=2,
    )
    server = uvicorn.Server(config)
    with _listen(host, _list_ports(*folders) if bind is None else (int(port),)) as listener:
        query = "" if token is None else f"?token={token}"
        url = f"http://{socket.gethostname() if host in ('0.0.0.0', '[::]') else host}:{listener.getsockname()[1]}/"
        thread = threading.Thread(target=_run_server, args=(server, listener), name="spikemesh dashboard", daemon=True)
        thread.start()
        try:
            yield url + query
        finally:
            stopping.set()
            server.should_exit = True
            thread.join()


def _list_ports(*folders: Path) -> tuple[int, ...]:
    """Return the ports to try in turn. Each node has its own, so that a bookmark or an open page finds it again."""
    paths = b"".join(os.fsencode(folder.resolve()) for folder in folders)
    first = DEFAULT_PORTS[zlib.crc32(paths) % len(DEFAULT_PORTS)]
    return (*range(first, first + NUM_TRIED_PORTS), 0)


def _run_server(server: uvicorn.Server, listener: socket.socket) -> None:
    # The default event loop of Windows stops listening for good if a client resets a connection before it is accepted.
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(server.serve([listener]))


def _make_bounded_protocol() -> type[asyncio.Protocol]:
    """Return the HTTP protocol of one server. Beyond `MAX_CONNECTIONS`, it closes the oldest connection.

    uvicorn's own limit applies only once a request has arrived, so it keeps any number of silent connections. Refusing
    the newest instead would let those lock out the owner. A page whose connection is closed reconnects by itself.
    """
    transports: list[asyncio.Transport] = []

    class BoundedProtocol(H11Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            transports.append(transport)
            if len(transports) > MAX_CONNECTIONS:
                transports.pop(0).abort()

        def connection_lost(self, exc: Exception | None) -> None:
            if self.transport in transports:
                transports.remove(self.transport)
            super().connection_lost(exc)

    return BoundedProtocol


def check_access(bind: str | None, token: str | None) -> tuple[str, str]:
    """Check the arguments of `serve_dashboard`, and return the host and the port."""
    host, _, port = check_bind("127.0.0.1:0" if bind is None else bind).rpartition(":")
    if token is None and not is_loopback(host):
        raise ValueError(
            f"other machines could reach a dashboard on {host}, so it needs a token. Set SPIKEMESH_DASHBOARD_TOKEN to "
            "a secret, such as 32 random letters and digits, or use an SSH tunnel to the default address"
        )
    if token is not None and not TOKEN_PATTERN.fullmatch(token):
        raise ValueError("the dashboard's token must have at least 16 characters, all of them letters, digits, - or _")
    return host, port


def _listen(host: str, ports: tuple[int, ...]) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host.strip("[]"), ports[0]), family=family)
    except OSError as error:
        if ports[1:]:  # The port is in use, or Windows has reserved it.
            return _listen(host, ports[1:])
        reason = (error.strerror or "").partition(" (")[0]
        raise SpikemeshError(
            f"the dashboard cannot listen on {host}:{ports[0]} ({reason}). Choose another address or port."
        ) from error


def _list_comparison_routes(folders: Sequence[Path]) -> list[Route]:
    page = render_page(name="comparison")

    async def get_page(_: Request) -> Response:
        return HTMLResponse(page)

    def get_state(_: Request) -> Response:
        try:
            return Response(msgspec.json.encode(read_comparison(folders)), media_type="application/json")
        except SpikemeshError:  # A folder has been deleted, perhaps in order to repeat its trial.
            return Response(status_code=503)

    return [Route("/", get_page), Route("/state", get_state)]


def _list_node_routes(reader: StateReader, token: str | None, stopping: threading.Event) -> list[Route]:
    page = render_page()
    registry = CollectorRegistry()
    registry.register(_NodeCollector(reader))

    async def get_page(_: Request) -> Response:
        return HTMLResponse(page)

    async def get_events(_: Request) -> Response:
        return StreamingResponse(_stream_changes(reader, stopping), media_type="text/event-stream")

    async def get_metrics(_: Request) -> Response:
        return Response(generate_latest(registry), media_type=CONTENT_TYPE_LATEST)

    routes = [Route("/", get_page), Route("/events", get_events), Route("/metrics", get_metrics)]
    if token is None:
        routes += list_control_routes(reader.folder)
    return routes


def _build_app(routes: list[Route], token: str | None) -> ASGIApp:
    app = Starlette(routes=routes)

    async def serve_if_allowed(scope: Scope, receive: Receive, send: Send) -> None:
        respond = refuse_reading(Request(scope), token) or app
        await respond(scope, receive, send)

    return serve_if_allowed


async def _stream_changes(reader: StateReader, stopping: threading.Event) -> AsyncIterator[bytes]:
    """Yield the whole state, and then its changes. The last event has the state as the server stops."""
    sent: State = {}
    is_last = False
    while not is_last:
        is_last = stopping.is_set()
        state = reader.read()
        yield b"data: " + msgspec.json.encode(find_changes(sent, state)) + b"\n\n"
        sent = state
        if not stopping.is_set():
            await asyncio.sleep(PERIOD_S)


class _NodeCollector:
    """A Prometheus collector. A stopped node reports only `spikemesh_up 0`, because its other numbers are stale."""

    def __init__(self, reader: StateReader) -> None:
        self._reader = reader

    def collect(self) -> Iterator[Metric]:
        stats = self._reader.read_statistics()
        is_up = is_locked(self._reader.folder)
        yield GaugeMetricFamily("spikemesh_up", "1 if the node is running.", is_up)
        if stats is None or not is_up:
            return
        labels = {"run": stats.run_id, "node": stats.id, "role": stats.role, "version": __version__}
        yield InfoMetricFamily("spikemesh_node", "The node's identity.", labels)
        yield GaugeMetricFamily("spikemesh_status_timestamp_seconds", "When the node last reported.", stats.time_s)

        text = "1 if the last direct contact with a sealing node succeeded, 0 if it failed, and NaN if there was none."
        sealers = GaugeMetricFamily("spikemesh_sealing_node_reachable", text, labels=["key", "name"])
        for contact in stats.sealing.contacts:
            is_reachable = math.nan if contact.is_reachable is None else float(contact.is_reachable)
            sealers.add_metric([contact.id, contact.name], is_reachable)
        yield sealers

        for name, value, text in list_metrics(stats):
            family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            yield family(f"spikemesh_{name}", text, value)
