"""Tests for parsing and formatting durations and hours of the day."""

from __future__ import annotations

from datetime import datetime

import pytest

from spikemesh.run.config.parsing import (
    find_next_start,
    format_timestamp,
    parse_duration,
    parse_tokens,
)
from spikemesh.utils.addresses import check_relay
from spikemesh.utils.typed_values import MINUTES_PER_DAY, parse_hours
from spikemesh.utils.units import format_tokens

HOUR_S = 3600.0
MIDNIGHT_S = datetime(2021, 1, 21).timestamp()  # In local time.


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("2h", 7200), ("90m", 5400), ("1h30m", 5400), ("3d", 259_200), ("1,5 Hours", 5400), ("1 h 30 min", 5400)],
)
def test_parse_duration(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "2", "h", "30s", "-2h", "0m", "2x", "367d", "9" * 30 + "h", "٣h", "1h30"])
def test_parse_duration_rejects_invalid_text(text: str) -> None:
    with pytest.raises(ValueError, match="such as 2h, 90m or 1h30m"):
        parse_duration(text)


@pytest.mark.parametrize(
    "text", ["", "7", "7-7", "24-7", "7-25", "7-24:01", "22-7,", "22:60-7", "-1-7", "a-b", "13pm-7"]
)
def test_parse_hours_rejects_invalid_text(text: str) -> None:
    with pytest.raises(ValueError, match="such as 22-7 or 12:30-13"):
        parse_hours(text)


@pytest.mark.parametrize("text", ["22-7", "7-22", "0-24", "12:30-13", "22-7,12:30-13", "0-1,1-2", "23:59-0"])
def test_find_next_start_for_every_minute(text: str) -> None:
    """Compare with a reference that marks each minute of the day."""
    day = [False] * MINUTES_PER_DAY
    for start, end in parse_hours(text):
        for minute in range(start, end if start < end else end + MINUTES_PER_DAY):
            day[minute % MINUTES_PER_DAY] = True
    for minute, is_in in enumerate(day):
        expected = None
        if not is_in:
            start = (
                next(m for m in range(minute, minute + MINUTES_PER_DAY) if day[m % MINUTES_PER_DAY]) % MINUTES_PER_DAY
            )
            expected = f"{start // 60:02}:{start % 60:02}"
        assert find_next_start(parse_hours(text), MIDNIGHT_S + 60.0 * minute) == expected


def test_timestamp_includes_the_date_of_another_day() -> None:
    assert format_timestamp(MIDNIGHT_S, MIDNIGHT_S + HOUR_S) == "00:00"
    assert format_timestamp(MIDNIGHT_S, MIDNIGHT_S + 24 * HOUR_S) == "21 Jan 00:00"


@pytest.mark.parametrize(
    ("text", "phrase"),
    [
        ("None", "'None' must be in lowercase"),
        ("http://a,none", "'none' must be in lowercase, and cannot be combined"),
        ("127.0.0.1:3340", "'127.0.0.1:3340' does not start with http://"),
        ("http://a:port", "'http://a:port' has an invalid host or port"),
        *(
            (url, "invalid host or port")
            for url in ("http://", "http://:80", "http://a:0", "http://a:99999", "http://[::1")
        ),
        *((url, "a query or a fragment") for url in ("https://a/?token=secret", "https://a#x")),
        *((url, "does not start") for url in ("", "ftp://a")),
        ("http://" + "x" * 300, "307 characters"),
        ("http://a/relay", "'http://a/relay' has a path"),
        ("http://a b", "'http://a b' has a space"),
        ("https://name:secret@a", "has credentials"),
        ("name:secret,more@a", "does not start with http://"),
        (",".join(["http://a"] * 5), "5 relays, and at most 4"),
    ],
)
def test_malformed_relay_is_quoted_with_its_flaw_unless_it_may_hold_a_secret(text: str, phrase: str) -> None:
    with pytest.raises(ValueError, match="expected") as raised:
        check_relay(text)
    assert phrase in str(raised.value) and "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("value", "num_tokens"),
    [
        (7, 7),
        (1e9, 10**9),
        ("500k", 500_000),
        ("10m", 10**7),
        ("25B", 25 * 10**9),
        ("1.1T", 11 * 10**11),
        ("1e3", 1000),
    ],
)
def test_tokens_are_parsed_exactly_and_as_they_are_shown(value: float | str, num_tokens: int) -> None:
    assert parse_tokens(value) == parse_tokens(format_tokens(num_tokens)) == num_tokens


@pytest.mark.parametrize("value", ["", "0", "-1", "1.5", "B", "10GB", "1,5,0M", "nan", "inf", "1001T", "9" * 30, True])
def test_invalid_numbers_of_tokens_are_refused(value: str) -> None:
    with pytest.raises(ValueError, match="number of tokens"):
        parse_tokens(value)
