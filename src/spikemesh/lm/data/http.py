"""Send HTTP requests to hosts that somebody else has chosen.

A run's admin chooses the URLs of its dataset. Whatever a worker trains on can be recovered from its updates, so a URL
must not lead to the worker's own machine or network. Each request, and each redirect, is therefore checked first. A
host name could change its address right after that check, but HTTPS then fails before the request is sent, because the
private server has no certificate for that name.

This module uses `urllib`, which follows the user's proxy settings but reads no credentials, such as `.netrc`.
"""

from __future__ import annotations

import ipaddress
import re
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
from spikemesh.utils.system.proxy import (
    UNSUPPORTED_HINT,
    ProxyHandler,
    UnsupportedProxy,
    advise_on_download,
    find_proxy,
)

TIMEOUT_S = 30.0
MAX_REDIRECTS = 8
REDIRECTS = (301, 302, 303, 307, 308)
TEMPORARY_CLIENT_ERRORS = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
FAKE_ADDRESSES = ipaddress.ip_network("198.18.0.0/15")
"""Some VPNs answer every DNS query with one of these, and look up the real address only when a program connects."""
HOST_NAME = re.compile(r"[\w.-]+\.[a-z][\w-]*\.?")
"""Matches no spelling of an IP address, because the last part of those starts with a digit."""


class CannotConnect(DataUnavailable):
    """A server is unknown, refuses connections or has an untrusted certificate. A wrong URL is a likely cause."""


class BlockedBySettings(CannotConnect):
    """The user's proxy or VPN is set up in a way that rules the request out. This says nothing about the file."""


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
            raise _explain_failure(url, error) from error
        except UnicodeError:
            raise FileMissing(f"{url!r:.200} leads to an invalid host name") from None

    def _follow_redirects(self, url: str, headers: Mapping[str, str]) -> HTTPResponse:
        starts_trusted = self._is_trusted(url)
        for _ in range(MAX_REDIRECTS):
            request = self._make_request(url, headers)
            if not self._is_trusted(url) and not self.allows_private:
                _check_public(url, may_be_hidden=starts_trusted)
            try:
                response: HTTPResponse = self._opener.open(request, timeout=TIMEOUT_S)
            except HTTPError as error:
                error.close()
                if error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                    raise FileTooShort("the file ends before the requested part") from None
                if error.code not in REDIRECTS:
                    raise _explain_status(url, error.code) from None
                try:
                    url = urljoin(url, error.headers.get("Location", ""))
                except ValueError:
                    raise FileMissing(f"{urlsplit(url).netloc} redirects to an invalid URL") from None
            except URLError as error:  # A proxy may allow the first host, and refuse the one that it redirects to.
                raise _explain_failure(url, error.reason) from error
            else:
                return response
        raise FileMissing(f"the request was redirected {MAX_REDIRECTS} times")

    def _make_request(self, url: str, headers: Mapping[str, str]) -> urllib.request.Request:
        if not is_plain_url(url):
            raise FileMissing(f"{url!r:.200} is not an HTTP URL without a password")
        request = urllib.request.Request(url, headers={"User-Agent": "spikemesh", **headers})
        if self._is_trusted(url) and self.token:
            request.add_header("Authorization", f"Bearer {self.token}")
        return request

    def _is_trusted(self, url: str) -> bool:
        return is_plain_url(url) and urlsplit(url)[:2] == urlsplit(self.trusted_url)[:2]

    @cached_property
    def _opener(self) -> urllib.request.OpenerDirector:
        """An opener without the default handlers for redirects, local files and FTP."""
        opener = urllib.request.OpenerDirector()
        opener.add_handler(ProxyHandler())
        opener.add_handler(urllib.request.HTTPHandler())
        opener.add_handler(urllib.request.HTTPSHandler(context=ssl.create_default_context()))
        opener.add_handler(urllib.request.HTTPErrorProcessor())
        opener.add_handler(urllib.request.HTTPDefaultErrorHandler())
        return opener


def _explain_failure(url: str, reason: object) -> DataUnavailable:
    if isinstance(reason, UnsupportedProxy):
        return BlockedBySettings(str(reason), hint=UNSUPPORTED_HINT)
    problem = f"the connection to {urlsplit(url).netloc} failed ({reason})"
    if isinstance(reason, ssl.SSLCertVerificationError):
        hint = "If the server or your proxy has its own certificate, name that file in SSL_CERT_FILE."
        return CannotConnect(problem, hint=hint)
    is_refused_by_proxy = str(reason).startswith("Tunnel connection failed: 4")  # urllib has no type for this.
    if is_refused_by_proxy or isinstance(reason, ConnectionRefusedError | socket.gaierror):
        return CannotConnect(problem, hint=advise_on_download(url))
    return DataUnavailable(problem, hint=advise_on_download(url))


def is_web_page(response: HTTPResponse) -> bool:
    return response.headers.get_content_type() == "text/html"


def _explain_status(url: str, status: int) -> DataError:
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED and find_proxy(url):
        return CannotConnect(f"your proxy answered with HTTP status {status}", hint=advise_on_download(url))
    problem = f"{urlsplit(url).netloc} answered with HTTP status {status}"
    if status >= 500 or status in TEMPORARY_CLIENT_ERRORS:
        return DataUnavailable(problem)
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return Forbidden(problem)
    return FileMissing(problem)


def _check_public(url: str, *, may_be_hidden: bool) -> None:
    """Check that `url` uses HTTPS, and that all addresses of its host are on the public internet.

    Args:
        may_be_hidden: Whether to accept a host name whose address only the user's proxy or VPN knows. They hide private
            addresses too, so this is safe only for a name that the run's admin has not chosen.

    Raises:
        PrivateAddress: If the check fails.
        BlockedBySettings: If it cannot be made.
    """
    parts = urlsplit(url)
    hint = "If you trust the run's admin with the servers in your network, allow them (--allow-private-addresses)."
    if parts.scheme != "https":
        raise PrivateAddress(f"the dataset is at {parts.netloc}, which does not use HTTPS.", hint=hint)
    is_name = HOST_NAME.fullmatch(parts.hostname or "") is not None
    has_proxy = find_proxy(url) is not None
    if is_name and has_proxy and may_be_hidden:
        return

    unknown = f"cannot tell whether {parts.hostname} is on the public internet"
    try:
        answers = socket.getaddrinfo(parts.hostname, None, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        if not has_proxy:
            raise
        hint = "Use a DNS server that knows this host, or download the files and pass their folder (--data)."
        raise BlockedBySettings(f"{unknown}, because it cannot be looked up without your proxy.", hint=hint) from error
    addresses = [ipaddress.ip_address(socket_address[0]) for *_, socket_address in answers]
    if is_name and any(address in FAKE_ADDRESSES for address in addresses):
        if may_be_hidden:
            return
        hint = "If you know it as a public site, exempt it from the VPN's fake IP mode (fake-ip-filter in Clash)."
        raise BlockedBySettings(f"{unknown}, because a VPN gives it a fake address in {FAKE_ADDRESSES}.", hint=hint)
    for address in addresses:
        address = getattr(address, "ipv4_mapped", None) or address
        if not address.is_global:
            raise PrivateAddress(
                f"the dataset is at {parts.netloc}, which has the private address {address}.", hint=hint
            )
