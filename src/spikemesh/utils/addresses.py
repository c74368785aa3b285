"""Check the URLs that somebody else has chosen: those of a dataset, a ticket's relays and a page's redirects.

Such a URL must not lead to the user's own machine or network. A host name could change its address right after the
check, but HTTPS then fails before a request is sent, because the private server has no certificate for that name.
See docs/design/untrusted-inputs.md.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from urllib.parse import urlsplit

FAKE_ADDRESSES = ipaddress.ip_network("198.18.0.0/15")
"""Some VPNs answer every DNS query with one of these, and look up the real address only when a program connects."""
HOST_NAME = re.compile(r"[\w.-]+\.[a-z][\w-]*\.?")
"""Matches no spelling of an IP address, because the last part of those starts with a digit."""

MAX_RELAYS = 4
MAX_RELAY_CHARS = 200
"""A ticket has room for this many relays, with this many characters in all."""


class NotPublic(ValueError):
    """A URL is not known to lead to the public internet over HTTPS. The message is a whole clause."""


class FakeAddress(NotPublic):
    """The user's VPN hides the address of a host, which may well be public."""


def is_plain_url(url: str) -> bool:
    """Return whether `url` is an HTTP or HTTPS URL of printable ASCII characters, without a user or a password."""
    if not re.fullmatch("https?://[!-~]+", url):
        return False
    try:
        parts = urlsplit(url)
        return bool(parts.hostname) and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        return False


def check_public(url: str, *, may_be_hidden: bool = False) -> None:
    """Check that `url` uses HTTPS, and that all addresses of its host are on the public internet.

    Args:
        may_be_hidden: Whether to accept a host name whose address only the user's proxy or VPN knows. They hide private
            addresses too, so this is safe only for a name that the run's admin has not chosen.

    Raises:
        NotPublic: If the check fails.
        socket.gaierror: If the host cannot be looked up.
        UnicodeError: If its name is invalid.
    """
    from spikemesh.utils.system.proxy import find_proxy  # It imports ssl, which would slow down every command.

    parts = urlsplit(url)
    if parts.scheme != "https":
        raise NotPublic(f"{parts.netloc} does not use HTTPS")
    is_name = HOST_NAME.fullmatch(parts.hostname or "") is not None
    if is_name and may_be_hidden and find_proxy(url) is not None:
        return

    answers = socket.getaddrinfo(parts.hostname, None, type=socket.SOCK_STREAM)
    addresses = [ipaddress.ip_address(socket_address[0]) for *_, socket_address in answers]
    if is_name and any(address in FAKE_ADDRESSES for address in addresses):
        if may_be_hidden:
            return
        raise FakeAddress(
            f"cannot tell whether {parts.hostname} is on the public internet, because a VPN gives it a fake address "
            f"in {FAKE_ADDRESSES}"
        )
    for address in addresses:
        address = getattr(address, "ipv4_mapped", None) or address
        if not address.is_global:
            raise NotPublic(f"{parts.netloc} has the private address {address}")


def check_relay(text: str) -> str:
    """Check that `text` is `none`, `public`, or URLs of the form `http(s)://host[:port]`, separated by commas.

    The option `relay` and a ticket share this rule. It returns `text`, or raises `ValueError`.
    """
    if text in ("none", "public"):
        return text
    expected = "expected a relay as http(s)://host or http(s)://host:port, or else none or public"
    urls = text.split(",")
    if len(urls) > MAX_RELAYS:
        raise ValueError(f"{expected}, but got {len(urls)} relays, and at most {MAX_RELAYS} are allowed")
    if len(text) > MAX_RELAY_CHARS:
        raise ValueError(f"{expected}, but got {len(text)} characters, and at most {MAX_RELAY_CHARS} are allowed")
    for url in urls:
        flaw = _find_relay_flaw(url)
        if flaw is not None:
            shown = "this one" if set("@?#") & set(text) else f"{url!r:.80}"  # It may contain credentials.
            raise ValueError(f"{expected}, but {shown} {flaw}")
    return text


def _find_relay_flaw(text: str) -> str | None:
    """Reject credentials, paths and queries, because the URL is copied into tickets and must not leak a secret."""
    if text.lower() in ("none", "public"):
        return "must be in lowercase, and cannot be combined with other relays"
    if not text.startswith(("http://", "https://")):
        return "does not start with http:// or https://"
    if set("@?#") & set(text):
        return "has credentials, a query or a fragment"
    if not text.isascii() or not text.isprintable() or " " in text:
        return "has a space or a character that is not printable ASCII"
    try:
        parts = urlsplit(text)
        has_address = bool(parts.hostname) and parts.port != 0
    except ValueError:
        has_address = False
    if not has_address:
        return "has an invalid host or port"
    return None if parts.path in ("", "/") else "has a path"
