"""Decide which relays a node uses.

The default is the *public relays*, which the makers of the QUIC library iroh operate. The node's options or its ticket
can name others. No other module may turn such a setting into relays to contact, so that the rules here always apply.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

from iroh.iroh_ffi import RelayMode

from spikemesh.swarm.transport.binding import IROH_ERRORS

PUBLIC_RELAYS_VARIABLE = "SPIKEMESH_PUBLIC_RELAYS"
"""The environment variable that replaces the public relays, with `none` or with URLs separated by commas."""


PUBLIC_TERMS = (
    "are meant only for development and hobby use. They are rate-limited, promise no uptime, and may drop this version "
    "at any time"
)
"""What their operator says at https://docs.iroh.computer/iroh-services/relays/public."""


class Relays(NamedTuple):
    """The relays that a node may contact, and whether they are the public ones or their substitutes."""

    urls: tuple[str, ...] = ()
    is_public: bool = False

    def __str__(self) -> str:
        return "the public relays" if self.is_public else ", ".join(self.urls)


def resolve_relays(setting: str, bind: str) -> Relays:
    """Return the relays of a node that listens on `bind`.

    A node never contacts a public relay if it listens on loopback, or if `PUBLIC_RELAYS_VARIABLE` is set. This holds
    even if `setting`, which may come from someone else's ticket, names a public relay by its URL.

    Args:
        setting: `none`, `public`, or URLs separated by commas. An empty string means `public`.
        bind: The node's `ip:port`.

    Raises:
        ValueError: If the setting or the environment variable is malformed.
    """
    host, _, _ = bind.rpartition(":")
    is_loopback = ipaddress.ip_address(host.strip("[]")).is_loopback
    substitutes = os.environ.get(PUBLIC_RELAYS_VARIABLE)
    public_urls = tuple(RelayMode.default_mode().relay_map().urls())
    wants_public = setting in ("", "public")
    if not wants_public:
        urls = _parse_urls(setting, "the relay option")
    elif is_loopback:
        urls = ()
    elif substitutes is not None:
        urls = _parse_urls(substitutes, PUBLIC_RELAYS_VARIABLE)
    else:
        urls = public_urls
    if is_loopback or substitutes is not None:
        public_hosts = {_get_host(url) for url in public_urls}
        urls = tuple(url for url in urls if _get_host(url) not in public_hosts)
    return Relays(urls, is_public=wants_public and bool(urls))


def normalize_urls(urls: Sequence[str]) -> tuple[str, ...]:
    """Return the URLs in the form that peers exchange and compare, in the same order and without duplicates."""
    normalized = []
    for url in urls:
        try:
            normalized += RelayMode.custom_from_urls([url]).relay_map().urls()
        except IROH_ERRORS as error:
            raise ValueError(f"a relay must be a URL such as https://relay.example.org, got {url!r}") from error
    return tuple(dict.fromkeys(normalized))


def _parse_urls(text: str, source: str) -> tuple[str, ...]:
    if text in ("", "none"):
        return ()
    try:
        return normalize_urls(text.split(","))
    except ValueError as error:
        raise ValueError(f"{source} must be none, or URLs separated by commas: {error}") from error


def _get_host(url: str) -> str:
    return (urlsplit(url).hostname or "").rstrip(".")
