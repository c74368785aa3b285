"""Follow the user's proxy settings, and explain where they cannot be followed."""

from __future__ import annotations

import ipaddress
import urllib.request
from urllib.parse import urlsplit

UNSUPPORTED_HINT = (
    "Most proxy programs also have an HTTP port. Set https_proxy, http_proxy and all_proxy to http://HOST:PORT, and "
    "start again."
)


class UnsupportedProxy(OSError):
    """The user's proxy is not a plain HTTP proxy. Going around it could reveal what the user wants to hide."""


def is_loopback(host: str | None) -> bool:
    """Return whether a URL's host is this machine, without asking DNS."""
    try:
        return host == "localhost" or ipaddress.ip_address(host or "").is_loopback
    except ValueError:
        return False


def find_proxy(url: str) -> str | None:
    """Return the proxy that the user has set for `url`. It may hold a password, so print it with `format_proxy`."""
    parts = urlsplit(url)
    proxies = urllib.request.getproxies()
    proxy = proxies.get(parts.scheme) or proxies.get("all")
    if not proxy or is_loopback(parts.hostname) or urllib.request.proxy_bypass(parts.netloc):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def format_proxy(proxy: str) -> str:
    """Return a proxy's URL without the user's name and password."""
    scheme, _, rest = proxy.partition("://")
    _, _, address = rest.rpartition("@")
    return f"{scheme}://{address}"


def check_proxy(proxy: str) -> None:
    """Raise `UnsupportedProxy` for another kind than plain HTTP, such as SOCKS."""
    if not proxy.lower().startswith("http://"):
        raise UnsupportedProxy(f"cannot use your proxy {format_proxy(proxy)}, because only http:// proxies work")


def advise_on_download(url: str) -> str:
    """Return a hint for a failed request if the user's proxy may be the cause, and otherwise an empty string."""
    proxy = find_proxy(url)
    if proxy is None:
        return ""
    try:
        check_proxy(proxy)
    except UnsupportedProxy:
        return UNSUPPORTED_HINT
    return (
        f"Check that your proxy {format_proxy(proxy)} is running and allows this host. If it needs a login "
        "(status 407), write it as http://USER:PASSWORD@HOST:PORT."
    )


def find_default_proxy() -> str | None:
    """Return the proxy for HTTPS hosts that `no_proxy` does not name."""
    return find_proxy("https://example.org")


def advise_on_peers() -> str:
    """Return a hint for unreachable peers or relays if the user has a proxy, and otherwise an empty string."""
    if find_default_proxy() is None:
        return ""
    return (
        "Connections to peers and relays do not use your proxy. If your network allows no others, use a VPN for the "
        "whole system (TUN mode), or a bucket in a private run."
    )
