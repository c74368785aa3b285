"""An HTTP proxy on loopback. It leads every host name to this machine, as if it had a DNS server of its own."""

from __future__ import annotations

import base64
import select
import socket
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit


class Proxy(ThreadingHTTPServer):
    """Forwards plain requests, and opens tunnels.

    Attributes:
        login: The `user:password` that clients must send, if any.
        requests: The method and the target of each request so far, such as "CONNECT example.org:443".
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.login = ""
        self.requests: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    server: Proxy

    def do_GET(self) -> None:
        self.server.requests.append(f"{self.command} {self.path}")
        login = base64.b64encode(self.server.login.encode()).decode()
        if login and self.headers["Proxy-Authorization"] != f"Basic {login}":
            self.send_error(407)
            return
        is_tunnel = self.command == "CONNECT"
        target = urlsplit(f"//{self.path}" if is_tunnel else self.path)
        with suppress(OSError), socket.socket() as upstream:
            upstream.connect(("127.0.0.1", target.port or 0))
            if is_tunnel:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                headers = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
                upstream.sendall(f"GET {target.path} HTTP/1.0\r\n{headers}\r\n".encode())
            _forward(self.connection, upstream)

    def do_CONNECT(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        """Keep the output of tests clean."""


def _forward(client: socket.socket, upstream: socket.socket) -> None:
    """Copy bytes in both directions until one side hangs up."""
    while True:
        (source, *_), _, _ = select.select([client, upstream], [], [])
        data = source.recv(1 << 16)
        if not data:
            return
        destination = upstream if source is client else client
        destination.sendall(data)
