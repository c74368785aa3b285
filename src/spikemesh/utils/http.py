"""The one HTTP client: for datasets, the Hub's API, a run's page and releases.

A run's admin chooses the URLs of its dataset. Whatever a worker trains on can be recovered from its updates, so a URL
must not lead to the worker's own machine or network. Each request, and each redirect, is therefore checked first.

httpx2 keeps the connections, and uses the system's certificates. This module calls its transport and not its `Client`,
which would keep cookies, log signed URLs, and read and decompress the body of a redirect without any limit.
"""

from __future__ import annotations

import re
import socket
import threading
import weakref
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import urljoin, urlsplit

from spikemesh.errors import DataError, DataUnavailable
from spikemesh.utils.addresses import FakeAddress, NotPublic, check_public, is_plain_url
from spikemesh.utils.system.proxy import UNSUPPORTED_HINT, UnsupportedProxy, advise_on_download, check_proxy, find_proxy

if TYPE_CHECKING:
    import httpx2

TIMEOUT_S = 15.0
"""The longest silence of a server."""
MIN_BYTES_PER_S = 4000
"""A request's deadline allows for this rate. A server that sends a byte now and then is never silent for long."""
MAX_RATE_LIMIT_S = 300
"""The Hub counts requests in windows of this length. No server can ask for a longer wait."""

MAX_REDIRECTS = 8
REDIRECTS = (301, 302, 303, 307, 308)
MAX_UNUSED_BYTES = 16 << 10
"""A connection can be kept only after the end of a response, so this much of an unwanted body is read."""


class CannotConnect(DataUnavailable):
    """A server is unknown, refuses connections or has an untrusted certificate. A wrong URL is a likely cause."""


class BlockedBySettings(CannotConnect):
    """The user's proxy or VPN is set up in a way that rules the request out. This says nothing about the file."""


class Refused(DataUnavailable):
    """A server refuses a request without saying why. The Hub's download hosts sometimes do that for public files."""


class RateLimited(DataUnavailable):
    """A server wants no requests for the next `wait_s` seconds, which is 0 if it has not said for how long."""

    wait_s = 0.0


class Unreadable(DataError):
    """A file cannot be read as it was listed, whatever its content."""


class FileMissing(Unreadable):
    """A file cannot be had. Either it is gone, or the whole dataset is out of reach for now."""


class PrivateAddress(FileMissing):
    """A file is not on the public internet, and the user has not allowed that."""


class Forbidden(FileMissing):
    """The trusted server sends a file only to users who have logged in."""


class FileTooShort(Unreadable):
    """A file does not have the requested range of bytes."""


class Response:
    """A response whose body is still arriving. `next_url` is that of the next page of a list, or empty."""

    def __init__(self, response: httpx2.Response) -> None:
        self.status = response.status_code
        self.headers = response.headers
        self.next_url = response.links.get("next", {}).get("url", "")
        self._chunks = response.iter_raw()
        self._rest = b""

    @property
    def is_web_page(self) -> bool:
        return bool(self.headers.get("Content-Type", "").lower().startswith("text/html"))

    def read_some(self, max_bytes: int) -> bytes:
        """Return the next bytes as soon as there are any, or none at the end."""
        chunk = self._rest or next(self._chunks, b"")
        self._rest = chunk[max_bytes:]
        return chunk[:max_bytes]

    def read(self, max_bytes: int) -> bytes:
        data = bytearray()
        while len(data) < max_bytes and (chunk := self.read_some(max_bytes - len(data))):
            data += chunk
        return bytes(data)


class Client:
    """Sends requests, within the limits that the user has set. Several threads may use it.

    Args:
        allows_private: Whether requests may go to private addresses, and may use HTTP without encryption.
        trusted_url: A server that the user has chosen, and which is therefore always allowed.
        token: Is sent to that server, and to no other.
    """

    def __init__(self, *, allows_private: bool = False, trusted_url: str = "", token: str | None = None) -> None:
        self._allows_private = allows_private
        self._trusted_url = trusted_url
        self._token = token
        self._transports: dict[str | None, httpx2.HTTPTransport] = {}  # The keys are proxies.
        self._sockets = weakref.WeakSet[socket.socket]()
        self._lock = threading.Lock()

    @contextmanager
    def get(self, url: str, headers: Mapping[str, str], num_bytes: int = 0) -> Iterator[Response]:
        """Send a GET request, follow its redirects, and yield the successful response.

        Args:
            num_bytes: The most that the caller will read, from which the deadline follows.

        Raises:
            DataUnavailable: If the connection or the server fails, also while the response is read.
            Unreadable: If the server refuses the request for good, or if the address is not allowed.
        """
        import httpx2  # It would slow down commands that need no network.

        if not is_plain_url(url):
            raise FileMissing(f"{url!r:.200} is not an HTTP URL without a password")
        first_url = url
        with self._deadline(url, 2 * TIMEOUT_S + num_bytes / MIN_BYTES_PER_S) as is_late:
            for _ in range(MAX_REDIRECTS):
                try:
                    with closing(self._send(url, headers, first_url)) as raw:
                        response = Response(raw)
                        if raw.is_success:
                            yield response
                        with suppress(httpx2.TransportError):
                            response.read(MAX_UNUSED_BYTES)
                except (httpx2.TransportError, OSError) as error:
                    raise _explain_failure(url, error) from error
                except (httpx2.InvalidURL, UnicodeError):
                    raise FileMissing(f"{url!r:.200} has an invalid host name") from None
                if raw.is_success or is_late.is_set():
                    return
                if response.status not in REDIRECTS:
                    raise _explain_status(url, response, is_trusted=self._is_trusted(url))
                url = _read_location(url, response)
        raise FileMissing(f"the request was redirected {MAX_REDIRECTS} times")

    def check_address(self, url: str, first_url: str) -> None:
        """Raise `DataError` if a request may not go to `url`. It is `first_url`, or that has redirected to it."""
        if not self._is_trusted(url) and not self._allows_private:
            _check_public(url, may_be_hidden=self._is_trusted(first_url))

    def _is_trusted(self, url: str) -> bool:
        return urlsplit(url)[:2] == urlsplit(self._trusted_url)[:2]

    def _send(self, url: str, headers: Mapping[str, str], first_url: str) -> httpx2.Response:
        import httpx2

        all_headers = {"User-Agent": "spikemesh", "Accept-Encoding": "identity", **headers}
        if self._is_trusted(url) and self._token:
            all_headers["Authorization"] = f"Bearer {self._token}"
        extensions = {"timeout": httpx2.Timeout(TIMEOUT_S).as_dict(), "trace": self._record_socket}
        request = httpx2.Request("GET", url, headers=all_headers, extensions=extensions)
        if request.url.raw_host.decode().lower() != urlsplit(url).hostname:  # The checks must see the same host.
            raise httpx2.InvalidURL(url)
        self.check_address(url, first_url)

        proxy = find_proxy(url)
        if proxy is not None:
            check_proxy(proxy)
        with self._lock:
            if proxy not in self._transports:
                self._transports[proxy] = httpx2.HTTPTransport(proxy=proxy)
                weakref.finalize(self, self._transports[proxy].close)
        return self._transports[proxy].handle_request(request)

    def _record_socket(self, event: str, details: Mapping[str, Any]) -> None:
        if event.endswith(("connect_tcp.complete", "start_tls.complete")):
            with self._lock:
                self._sockets.add(details["return_value"].get_extra_info("socket"))

    @contextmanager
    def _deadline(self, url: str, duration_s: float) -> Iterator[threading.Event]:
        """Cut this client's connections if the block takes too long. httpx2 only limits each single read."""
        is_late = threading.Event()
        is_over = threading.Event()

        def watch() -> None:
            # The cut is repeated for a connection that was still being opened.
            while not is_over.wait(1.0 if is_late.is_set() else duration_s):
                is_late.set()
                with self._lock:
                    for connection in self._sockets:
                        with suppress(OSError):  # A TLS socket's own method would also turn its encryption off.
                            socket.socket.shutdown(connection, socket.SHUT_RDWR)

        threading.Thread(target=watch, name="deadline", daemon=True).start()
        try:
            yield is_late
        except DataUnavailable:
            if not is_late.is_set():
                raise
        finally:
            is_over.set()
        if is_late.is_set():  # A response without a length seems complete when it is cut.
            raise DataUnavailable(f"the request to {urlsplit(url).netloc} timed out", hint=advise_on_download(url))


def _read_location(url: str, response: Response) -> str:
    with suppress(ValueError):
        location = urljoin(url, response.headers.get("Location", ""))
        if is_plain_url(location):
            return location
    raise FileMissing(f"{urlsplit(url).netloc} redirects to what is not an HTTP URL without a password")


def _explain_failure(url: str, error: Exception) -> DataUnavailable:
    import httpx2

    if isinstance(error, UnsupportedProxy):
        return BlockedBySettings(str(error), hint=UNSUPPORTED_HINT)
    # This error quotes the invalid header, which may be the user's token.
    reason = "the request is invalid" if isinstance(error, httpx2.LocalProtocolError) else f"{error!s:.200}"
    problem = f"the connection to {urlsplit(url).netloc} failed ({reason})"
    if not isinstance(error, httpx2.ConnectError | httpx2.ProxyError | socket.gaierror):
        return DataUnavailable(problem, hint=advise_on_download(url))
    if "certificate" in reason.lower():
        hint = "If the server or your proxy has its own certificate, name that file in SSL_CERT_FILE."
        return CannotConnect(problem, hint=hint)
    return CannotConnect(problem, hint=advise_on_download(url))


def _explain_status(url: str, response: Response, *, is_trusted: bool) -> DataError:
    status = response.status
    if status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
        return FileTooShort("the file ends before the requested part")
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED and find_proxy(url):
        return CannotConnect(f"your proxy answered with HTTP status {status}", hint=advise_on_download(url))
    problem = f"{urlsplit(url).netloc} answered with HTTP status {status}"
    wait_s = _read_wait_s(response)
    if status == HTTPStatus.TOO_MANY_REQUESTS or (status == HTTPStatus.SERVICE_UNAVAILABLE and wait_s):
        error = RateLimited(f"{problem}, and asks for a pause")
        error.wait_s = wait_s
        return error
    if status >= 500 or status == HTTPStatus.REQUEST_TIMEOUT:
        return DataUnavailable(problem)
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        # The Hub answers a stranger with 401, and names this reason to a user who lacks access.
        needs_login = status == HTTPStatus.UNAUTHORIZED or response.headers.get("X-Error-Code") == "GatedRepo"
        return Forbidden(problem) if is_trusted and needs_login else Refused(problem)
    return FileMissing(problem)


def _read_wait_s(response: Response) -> float:
    """Return the pause that a server asks for, or 0. See https://huggingface.co/docs/hub/rate-limits."""
    # The Hub's header has the remaining requests and the seconds until they are reset, as in "resolvers";r=0;t=55.
    reset = re.search(r";\s*r\s*=\s*0\s*;\s*t\s*=\s*([0-9]{1,9})", response.headers.get("RateLimit", ""))
    match = reset or re.fullmatch("([0-9]{1,9})", response.headers.get("Retry-After", ""))
    return 0.0 if match is None else min(int(match[1]), MAX_RATE_LIMIT_S)


def _check_public(url: str, *, may_be_hidden: bool) -> None:
    """Call `check_public`. Raise `PrivateAddress` if the check fails, and `BlockedBySettings` if it cannot be made."""
    try:
        check_public(url, may_be_hidden=may_be_hidden)
    except FakeAddress as error:
        hint = "If you know it as a public site, exempt it from the VPN's fake IP mode (fake-ip-filter in Clash)."
        raise BlockedBySettings(f"{error}.", hint=hint) from error
    except NotPublic as error:
        hint = "If you trust the run's admin with the servers in your network, allow them (--allow-private-addresses)."
        raise PrivateAddress(f"the dataset's server {error}.", hint=hint) from error
    except socket.gaierror as error:
        if find_proxy(url) is None:
            raise
        raise BlockedBySettings(
            f"cannot tell whether {urlsplit(url).hostname} is on the public internet, because it cannot be looked up "
            "without your proxy.",
            hint="Use a DNS server that knows this host, or download the files and pass their folder (--data).",
        ) from error
