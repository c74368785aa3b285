"""The speeds of a node's connection, which the option `link` states."""

from __future__ import annotations

from typing import NamedTuple

MIN_LINK_MBIT = 0.1
MAX_LINK_MBIT = 1e6


class Link(NamedTuple):
    """The speeds of a connection, in Mbit/s."""

    download_mbit: float
    upload_mbit: float

    def __str__(self) -> str:
        return f"{self.download_mbit:g}/{self.upload_mbit:g}"


HOME_LINK = Link(100, 20)
FAST_LINK = Link(1000, 1000)


def parse_link(text: str) -> Link:
    """Parse "DOWN/UP", or raise `ValueError`."""
    download, _, upload = text.partition("/")
    try:
        link = Link(float(download), float(upload))
    except ValueError:
        raise ValueError(f"expected the download and upload speeds in Mbit/s, such as {HOME_LINK}") from None
    if not all(MIN_LINK_MBIT <= mbit <= MAX_LINK_MBIT for mbit in link):
        raise ValueError(f"expected speeds from {MIN_LINK_MBIT} to {MAX_LINK_MBIT:,.0f} Mbit/s")
    return link
