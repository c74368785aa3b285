"""Send HTTP requests to hosts that somebody else has chosen.

A run's admin chooses the URLs of its dataset. Whatever a worker trains on can be recovered from its updates, so a URL
must not lead to the worker's own machine or network. Each request, and each redirect, is therefore checked first. A
host name could change its address right after that check, but HTTPS then fails before the request is sent, because the
private server has no certificate for that name.

This module uses `urllib`, which follows the user's proxy settings but reads no credentials, such as `.netrc`.
"""

from __future__ import annotations

import ipaddress
import socket
import ssl
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from urllib.error import HTTPError, URLError
from urllib.parse import urljoin, urlsplit

from spikemesh.errors import DataError, DataUnavailable
from spikemesh.lm.data.listing import is_plain_url

TIMEOUT_S = 30.0
MAX_REDIRECTS = 8
REDIRECTS = (301, 302, 303, 307, 308)
TEMPORARY_CLIENT_ERRORS = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)


class CannotConnect(DataUnavailable):
    """A server is unknown, refuses connections or has an untrusted certificate. A wrong URL is a likely cause."""


class Unreadable(DataError):
    """A file cannot be read as it was listed, whatever its content."""


class FileMissing(Unreadable):
    """A file cannot be had. Either it is gone, or the whole dataset is out of reach for now."""


class PrivateAddress(FileMissing):
    """A file is not on the public internet, and the user has not allowed that."""


class Forbidden(FileMissing):
    """A server sends a file only to users who have logged in."""


class FileTooShort(Unreadable):
    """A file does not have the requested range of bytes."""


@dataclass(frozen=True, kw_only=True)
class Client:
    """Sends requests, within the limits that the user has set.

    Attributes:
        allows_private: Whether requests may go to private addresses, and may use HTTP without encryption.
        trusted_url: A server that the user has chosen, and which is therefore always allowed.
        token: Is sent to that server, and to no other.
    """

    allows_private: bool = False
    trusted_url: str = ""
    token: str | None = field(default=None, repr=False)

    @contextmanager
    def get(self, url: str, headers: Mapping[str, str]) -> Iterator[HTTPResponse]:
        """Send a GET request, follow its redirects, and yield the successful response.

        Raises:
            DataUnavailable: If the connection or the server fails, also while the response is read.
            Unreadable: If the server refuses the request, or if the address is not allowed.
        """
        try:
            with self._follow_redirects(url, headers) as response:
                yield response
        except (OSError, HTTPException) as error:
            raise _explain_failure(url, error.reason if isinstance(error, URLError) else error) from error
        except UnicodeError:
            raise FileMissing(f"{url!r:.200} leads to an invalid host name") from None

    def _follow_redirects(self, url: str, headers: Mapping[str, str]) -> HTTPResponse:
        for _ in range(MAX_REDIRECTS):
            request = self._make_request(url, headers)
            try:
                response: HTTPResponse = self._opener.open(request, timeout=TIMEOUT_S)
            except HTTPError as error:
                error.close()
                if error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                    raise FileTooShort("the file ends before the requested part") from None
                if error.code not in REDIRECTS:
                    raise _explain_status(request.host, error.code) from None
                try:
                    url = urljoin(url, error.headers.get("Location", ""))
                except ValueError:
                    raise FileMissing(f"{request.host} redirects to an invalid URL") from None
            else:
                return response
        raise FileMissing(f"the request was redirected {MAX_REDIRECTS} times")

    def _make_request(self, url: str, headers: Mapping[str, str]) -> urllib.request.Request:
        if not is_plain_url(url):
            raise FileMissing(f"{url!r:.200} is not an HTTP URL without a password")
        request = urllib.request.Request(url, headers={"User-Agent": "spikemesh", **headers})
        is_trusted = urlsplit(url)[:2] == urlsplit(self.trusted_url)[:2]
        if is_trusted and self.token:
            request.add_header("Authorization", f"Bearer {self.token}")
        if not is_trusted and not self.allows_private:
            _check_public(url)
        return request

    @cached_property
    def _opener(self) -> urllib.request.OpenerDirector:
        """An opener without the default handlers for redirects, local files and FTP."""
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.ProxyHandler())
        opener.add_handler(urllib.request.HTTPHandler())
        opener.add_handler(urllib.request.HTTPSHandler(context=ssl.create_default_context()))
        opener.add_handler(urllib.request.HTTPErrorProcessor())
        opener.add_handler(urllib.request.HTTPDefaultErrorHandler())
        return opener


def _explain_failure(url: str, reason: object) -> DataUnavailable:
    problem = f"the connection to {urlsplit(url).netloc} failed ({reason})"
    if isinstance(reason, ssl.SSLCertVerificationError):
        return CannotConnect(problem, hint="If the server has its own certificate, name that file in SSL_CERT_FILE.")
    if isinstance(reason, ConnectionRefusedError | socket.gaierror):
        return CannotConnect(problem)
    return DataUnavailable(problem)


def is_web_page(response: HTTPResponse) -> bool:
    return response.headers.get_content_type() == "text/html"


def _explain_status(host: str, status: int) -> DataError:
    problem = f"{host} answered with HTTP status {status}"
    if status >= 500 or status in TEMPORARY_CLIENT_ERRORS:
        return DataUnavailable(problem)
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return Forbidden(problem)
    return FileMissing(problem)


def _check_public(url: str) -> None:
    """Raise `PrivateAddress` unless `url` uses HTTPS, and all addresses of its host are on the public internet."""
    parts = urlsplit(url)
    hint = "If you trust the run's admin with the servers in your network, allow them (--allow-private-addresses)."
    if parts.scheme != "https":
        raise PrivateAddress(f"the dataset is at {parts.netloc}, which does not use HTTPS.", hint=hint)
    try:
        addresses = socket.getaddrinfo(parts.hostname, None, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        if "https" not in urllib.request.getproxies():
            raise
        problem = f"cannot look up {parts.netloc} without your proxy, and so cannot tell whether its address is public."
        raise DataUnavailable(problem, hint=hint) from error
    for *_, socket_address in addresses:
        address = ipaddress.ip_address(socket_address[0])
        address = getattr(address, "ipv4_mapped", None) or address
        if not address.is_global:
            raise PrivateAddress(
                f"the dataset is at {parts.netloc}, which has the private address {address}.", hint=hint
            )
