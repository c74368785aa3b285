"""Lengths of time and hours of the day, as people write them and as a node says them."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from spikemesh.run.config.times import DAY_MINUTES, moment_text, next_start, parse_hours, parse_span

HOUR_S = 3600.0
MIDNIGHT_S = 20 * 24 * HOUR_S


@pytest.fixture
def utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(("text", "span_s"), [("2h", 7200), ("90m", 5400), ("1h30m", 5400), ("3d", 259_200)])
def test_spans_are_read(text: str, span_s: float) -> None:
    assert parse_span(text) == span_s


@pytest.mark.parametrize("text", ["", "2", "h", "2 h", "-2h", "0m", "2x", "367d", "9" * 30 + "h", "٣h", "2h\n"])
def test_what_is_no_span_is_explained(text: str) -> None:
    with pytest.raises(ValueError, match="such as 2h, 90m or 1h30m"):
        parse_span(text)


@pytest.mark.parametrize(
    "text", ["", "7", "7-7", "24-7", "7-25", "7-24:01", "22-7,", "22:60-7", "-1-7", "a-b", "22-7\n"]
)
def test_what_are_no_hours_is_explained(text: str) -> None:
    with pytest.raises(ValueError, match="such as 22-7 or 12:30-13"):
        parse_hours(text)


@pytest.mark.usefixtures("utc")
@pytest.mark.parametrize("text", ["22-7", "7-22", "0-24", "12:30-13", "22-7,12:30-13", "0-1,1-2", "23:59-0"])
def test_hours_hold_for_each_minute_and_say_when_the_next_begin(text: str) -> None:
    """Compared with a day that is painted minute by minute."""
    day = [False] * DAY_MINUTES
    for start, end in parse_hours(text):
        for minute in range(start, end if start < end else end + DAY_MINUTES):
            day[minute % DAY_MINUTES] = True
    for minute, is_in in enumerate(day):
        expected = None
        if not is_in:
            start = next(m for m in range(minute, minute + DAY_MINUTES) if day[m % DAY_MINUTES]) % DAY_MINUTES
            expected = f"{start // 60:02}:{start % 60:02}"
        assert next_start(parse_hours(text), MIDNIGHT_S + 60.0 * minute) == expected


@pytest.mark.usefixtures("utc")
def test_another_day_is_said() -> None:
    assert moment_text(MIDNIGHT_S, MIDNIGHT_S + HOUR_S) == "00:00"
    assert moment_text(MIDNIGHT_S, MIDNIGHT_S + 24 * HOUR_S) == "21 Jan 00:00"
