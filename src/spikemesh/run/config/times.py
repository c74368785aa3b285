"""Lengths of time and hours of the day, as people write them. `ValueError` says what was expected."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence

UNITS_S = {"d": 86_400, "h": 3600, "m": 60}
LONGEST_SPAN_S = 366 * 86_400
DAY_MINUTES = 24 * 60

_SPAN = re.compile(r"([0-9]{1,9})([dhm])")
_RANGE = re.compile(r"([0-9]{1,2})(?::([0-5][0-9]))?-([0-9]{1,2})(?::([0-5][0-9]))?")

Hours = Sequence[tuple[int, int]]
"""Parts of the day, from a minute since midnight to another. One that ends before it begins goes past midnight."""


def parse_span(text: str) -> float:
    """ "1h30m" -> 5400.0 seconds."""
    parts = _SPAN.findall(text)
    span_s = sum(int(number) * UNITS_S[unit] for number, unit in parts)
    if "".join(map("".join, parts)) != text or not 0 < span_s <= LONGEST_SPAN_S:
        raise ValueError(f"expected a time such as 2h, 90m or 1h30m, of at most a year (366d), got {text!r:.80}")
    return float(span_s)


def parse_hours(text: str) -> Hours:
    """ "22-7,12:30-13" -> ((1320, 420), (750, 780))."""
    hours = []
    for part in text.split(","):
        match = _RANGE.fullmatch(part)
        start, end = (60 * int(match[i]) + int(match[i + 1] or 0) for i in (1, 3)) if match else (0, 0)
        if start == end or start >= DAY_MINUTES or end > DAY_MINUTES:
            raise ValueError(
                "expected hours of the day such as 22-7 or 12:30-13, several with a comma between them, each ending at "
                f"another time than it begins; got {text!r:.80}"
            )
        hours.append((start, end))
    return tuple(hours)


def next_start(hours: Hours, now_s: float) -> str | None:
    """When the next of these hours begins, such as 22:00; None while it is one of them. In this machine's local time,
    looked at anew each time: a clock that was set and a laptop that slept change nothing.
    """
    local = time.localtime(now_s)
    minute = 60 * local.tm_hour + local.tm_min
    if any((start <= minute < end) if start < end else not end <= minute < start for start, end in hours):
        return None
    start = min((start for start, _ in hours), key=lambda start: (start - minute) % DAY_MINUTES)
    return f"{start // 60:02}:{start % 60:02}"


def moment_text(then_s: float, now_s: float) -> str:
    """14:02, or 21 Dec 14:02 if that is another day."""
    then, now = time.localtime(then_s), time.localtime(now_s)
    return time.strftime("%H:%M" if then[:3] == now[:3] else "%d %b %H:%M", then)
