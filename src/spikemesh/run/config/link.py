"""The limits of an aggregator's connection, which the options `link` and `monthly-gb` state."""

from __future__ import annotations

import re
from typing import NamedTuple

from spikemesh.utils.typed_values import MEGABITS, parse_number

MIN_LINK_MBIT = 0.1
MAX_LINK_MBIT = 1e6

MIN_MONTHLY_GB = 20
MAX_MONTHLY_GB = 1e9
"""Gossip alone takes about half of the lowest limit."""

DEFAULT_GUESTS = 50
"""The guests that an organizer expects to train at once. Expecting more would slow a run on a slow link down."""


class Link(NamedTuple):
    """A connection's speeds in Mbit/s, and its monthly limit for both directions together, or 0 if it has none."""

    download_mbit: float
    upload_mbit: float
    monthly_gb: float = 0.0

    def __str__(self) -> str:
        return f"{self.download_mbit:g}/{self.upload_mbit:g}"

    def describe(self) -> str:
        """Return all limits with their units."""
        if self.monthly_gb:
            return f"{self} Mbit/s and {self.monthly_gb:,.0f} GB a month"
        return f"{self} Mbit/s"


HOME_LINK = Link(100, 20)
FAST_LINK = Link(1000, 1000)


def parse_link(text: str) -> Link:
    """Parse "DOWN/UP", or raise `ValueError`."""
    try:
        download, upload = re.split("/(?![sS])", text)
        if not re.search("[a-z]", download.lower().replace("e", "")):  # "1/1 Gbit/s" has one unit for both.
            download += re.sub(r"^.*[0-9]", "", upload)
        link = Link(float(parse_number(download, MEGABITS)), float(parse_number(upload, MEGABITS)))
    except ValueError:
        raise ValueError(f"expected the download and upload speeds in Mbit/s, such as {HOME_LINK}") from None
    if not all(MIN_LINK_MBIT <= mbit <= MAX_LINK_MBIT for mbit in (link.download_mbit, link.upload_mbit)):
        raise ValueError(f"expected speeds from {MIN_LINK_MBIT} to {MAX_LINK_MBIT:,.0f} Mbit/s")
    return link


def check_monthly_gb(monthly_gb: float) -> None:
    """Raise `ValueError` unless a node can work within this limit."""
    if monthly_gb and not MIN_MONTHLY_GB <= monthly_gb <= MAX_MONTHLY_GB:
        raise ValueError(f"expected from {MIN_MONTHLY_GB} to {MAX_MONTHLY_GB:,.0f} GB, or 0 for no limit")


def advise_higher_limit(limit_bytes: int, folder: str = "FOLDER") -> str:
    """Return the hint for a node that needs more than its monthly limit."""
    monthly_gb = max(MIN_MONTHLY_GB, round(2 * limit_bytes / 1e9))
    return f"To allow {monthly_gb:,} GB, run `spikemesh config {folder} --set monthly-gb={monthly_gb}`."
