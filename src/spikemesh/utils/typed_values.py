"""Read numbers, units, choices and hours as people type them.

Presets, `config.toml`, the command line and the dashboard all read their values here. The name of a setting ends in its
unit, which decides what else may be typed: `monthly-gb` takes `1 TB`, and `round_s` takes `10 min`. Text that people
use for two different values is refused with a `ValueError`. Values from peers and model files never come here.

    >>> read_value("monthly-gb", "1,5 TB", float), read_value("budget_tokens", 2e6, int)
    (1500.0, 2000000)
    >>> format_hours(parse_hours("10 pm to 7 a.m."))
    '22-7'
"""

from __future__ import annotations

import math
import re
import reprlib
import unicodedata
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec.inspect

MAX_CHARS = 200
"""No number, duration or list of hours is longer."""

MINUTES_PER_DAY = 24 * 60
HALF_DAY = MINUTES_PER_DAY // 2

Hours = Sequence[tuple[int, int]]
"""Daily (start, end) ranges in minutes since midnight. A range with end < start runs past midnight."""


class Unit(NamedTuple):
    """The suffixes that a number may have, each with its factor, and examples for an error."""

    factors: Mapping[str, str]
    examples: str


def _spell_out(factors: Mapping[str, str]) -> dict[str, str]:
    return {"": "1"} | {suffix: factor for suffixes, factor in factors.items() for suffix in suffixes.split()}


# A plain number takes no "k", because a width or a context of 4k means 4,096.
PLAIN = Unit({"": "1"}, "256, 0.5 or 2e6")
TOKENS = Unit(
    _spell_out({"k thousand": "1e3", "m million": "1e6", "b billion": "1e9", "t trillion": "1e12"}),
    "500k, 10M, 25B or 1.5T",
)
GIGABYTES = Unit(
    _spell_out({"mb": "1e-3", "g gb": "1", "t tb": "1e3", "gib": "1.073741824", "tib": "1099.511627776"}),
    "200 GB or 1.5 TB",
)
MEGABITS = Unit(
    _spell_out({"kbit kbit/s kbps": "1e-3", "mbit mbit/s mbps": "1", "gbit gbit/s gbps": "1e3"}),
    "20 Mbit/s or 500 kbit/s",
)
SECONDS = Unit(
    _spell_out(
        {
            "s sec secs second seconds": "1",
            "m min mins minute minutes": "60",
            "h hr hrs hour hours": "3600",
            "d day days": "86400",
        }
    ),
    "90 s or 10 min",
)
PERCENT = Unit(_spell_out({"%": "1"}), "50 or 50 %")

UNITS = {"tokens": TOKENS, "per_s": TOKENS, "gb": GIGABYTES, "mbit": MEGABITS, "s": SECONDS, "load": PERCENT}
"""The unit of a setting, by the last words of its name."""

SWITCHES = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)

_NUMBER = re.compile(r"(?P<digits>[+-]?[0-9.,][0-9.,_' ]*?)(?P<exponent>e[+-]?[0-9]{1,3})? ?(?P<suffix>[a-z/%]*)")
_MANTISSAS = (
    re.compile(r"(?P<whole>[1-9][0-9]{0,2}(?:,[0-9]{3})+)(?:\.(?P<fraction>[0-9]+))?"),
    re.compile(r"(?P<whole>[1-9][0-9]{0,2}(?:[ '][0-9]{3})+|[0-9_]*)(?:[.,](?P<fraction>[0-9_]*))?"),
    re.compile(r"(?P<whole>[1-9][0-9]{0,2}(?:\.[0-9]{3})+)(?:,(?P<fraction>[0-9]+))?"),
)
"""The first match counts, so a lone mark before three digits reads as in English: 1,500 and 1.500 differ."""

_DURATION_PART = re.compile(r"[0-9.,]+ ?[a-z]+")
_TIME = r"([0-9]{1,2})(?:[:.h]?([0-5][0-9]))?h?(am|pm)?"
_HOUR_RANGE = re.compile(rf"(?:from)?{_TIME}(?:-|to|until){_TIME}")


def _simplify(text: str) -> str:
    """Remove what does not matter: case, the kinds of spaces, dashes and apostrophes, and wide digits."""
    if len(text) > MAX_CHARS or any(unicodedata.category(char) == "No" for char in text):  # 10² would become 102.
        return ""
    plain = re.sub("[\u2010-\u2015\u2212]", "-", unicodedata.normalize("NFKC", text)).replace("\u2019", "'")
    return " ".join(plain.lower().split())


def parse_number(text: str, unit: Unit = PLAIN) -> Decimal:
    """Parse a number such as `2e6`, `1,000`, `250,5` or `1 TB` exactly, and convert it to `unit`."""
    if (number := _NUMBER.fullmatch(_simplify(text))) and number["suffix"] in unit.factors:
        sign = "-" if number["digits"].startswith("-") else ""
        digits = number["digits"].lstrip("+-")
        mantissa = next(filter(None, (pattern.fullmatch(digits) for pattern in _MANTISSAS)), None)
        if mantissa is not None and any(map(str.isdigit, digits)):
            whole, fraction = (re.sub("[^0-9]", "", mantissa[part] or "") for part in ("whole", "fraction"))
            value = Decimal(f"{sign}0{whole}.{fraction}0{number['exponent'] or ''}")
            value *= Decimal(unit.factors[number["suffix"]])
            if math.isfinite(value):  # As a float, 1e999 would be infinite.
                return value
    raise ValueError(f"expected a number such as {unit.examples}")


def parse_seconds(text: str) -> float:
    """Parse a duration such as `90 min`, `1.5h` or `1h 30m`. Each part needs a unit."""
    simple = _simplify(text)
    parts = _DURATION_PART.findall(simple)
    if not parts or _DURATION_PART.sub("", simple).strip():
        raise ValueError(f"expected a duration such as {SECONDS.examples}")
    return float(sum(parse_number(part, SECONDS) for part in parts))


def read_value(name: str, value: object, annotation: Any) -> object:
    """Convert what a user has typed for the setting `name` to its type. The caller checks that type and its bounds.

    Text becomes a number, a switch or one of the choices, and a whole float becomes an int. All else stays as it is.
    """
    info = msgspec.inspect.type_info(annotation)
    while isinstance(info, msgspec.inspect.Metadata):
        info = info.type
    members = info.types if isinstance(info, msgspec.inspect.UnionType) else (info,)
    members = tuple(member.type if isinstance(member, msgspec.inspect.Metadata) else member for member in members)
    kinds = set(map(type, members))
    is_int = msgspec.inspect.IntType in kinds and msgspec.inspect.FloatType not in kinds
    if isinstance(value, float) and is_int and value.is_integer():
        return int(value)
    if not isinstance(value, str) or msgspec.inspect.StrType in kinds:
        return value

    literals = [member for member in members if isinstance(member, msgspec.inspect.LiteralType)]
    choices = {_simplify(str(choice)): choice for literal in literals for choice in literal.values}
    if msgspec.inspect.BoolType in kinds:
        choices |= SWITCHES
    if _simplify(value) in choices:
        return choices[_simplify(value)]
    if kinds & {msgspec.inspect.IntType, msgspec.inspect.FloatType}:
        return _read_number(name, value, is_int=is_int)
    if choices:
        raise ValueError(f"expected one of {', '.join(choices)}" if literals else "expected true or false")
    return value


def _read_number(name: str, text: str, *, is_int: bool) -> int | float:
    words = f"_{name.replace('-', '_')}"
    unit = next((unit for ending, unit in UNITS.items() if words.endswith(f"_{ending}")), PLAIN)
    is_sum = unit is SECONDS and len(_DURATION_PART.findall(_simplify(text))) > 1
    number = Decimal(parse_seconds(text)) if is_sum else parse_number(text, unit)
    if not is_int:
        return float(number)
    if number != int(number):
        raise ValueError("expected a whole number")
    return int(number)


def parse_hours(text: str) -> Hours:
    """Parse daily hours into minute ranges: `10pm-7am, 12:30-13` gives `((1320, 420), (750, 780))`."""
    simple = _simplify(text).replace("midnight", "12am").replace("noon", "12pm")
    compact = re.sub(r"([ap])\.?m\.?", r"\1m", simple.replace(" ", ""))
    hours = []
    for part in re.split("[,;]|and", compact):
        match = _HOUR_RANGE.fullmatch(part)
        if match is None or (hour_range := _read_range(match)) is None:
            raise ValueError(
                "expected hours of the day such as 22-7 or 12:30-13, or 10pm-7am (separate several ranges with commas; "
                f"the start and end of a range must differ), got {reprlib.repr(text)}"
            )
        hours.append(hour_range)
    return tuple(hours)


def _read_range(match: re.Match[str]) -> tuple[int, int] | None:
    """Return the only reasonable reading of a range, or None if it has none. Raise `ValueError` if it has several."""
    first, second = match.groups()[:3], match.groups()[3:]
    has_half = bool(first[2] or second[2])
    readings = [
        (start, end)
        for start in _list_minutes(*first, may_be_pm=has_half)
        for end in _list_minutes(*second, may_be_pm=has_half)
        if start != end and start < MINUTES_PER_DAY and end <= MINUTES_PER_DAY
    ]
    # "10-7am" begins at 10 pm, and "1-5pm" at 1 pm.
    reading = min(readings, key=lambda times: (times[1] - times[0]) % MINUTES_PER_DAY, default=None)
    has_leading_zero = first[0].startswith("0") or second[0].startswith("0")
    if reading is not None and not has_half and not has_leading_zero and _is_ambiguous(*reading):
        start, end = (_format_time(minutes) for minutes in reading)
        raise ValueError(f"{start}-{end} can mean the day or the night. Write {start}am-{end}pm or {start}pm-{end}am")
    return reading


def _list_minutes(hour_text: str, minute_text: str | None, half: str | None, *, may_be_pm: bool) -> list[int]:
    """Return what a time of the day can mean, in minutes since midnight."""
    hour = int(hour_text)
    minutes = 60 * hour + int(minute_text or 0)
    morning = minutes % HALF_DAY
    if half is not None:
        return [morning + HALF_DAY * (half == "pm")] if 1 <= hour <= 12 else []
    return [morning, morning + HALF_DAY] if may_be_pm and 1 <= hour <= 12 and hour_text[0] != "0" else [minutes]


def _is_ambiguous(start: int, end: int) -> bool:
    """Return whether a range looks like "9-5", which on a clock of 24 hours would last for most of the day."""
    return 60 <= end < start < HALF_DAY + 60


def format_hours(hours: Hours) -> str:
    """Return the text that `parse_hours` reads as `hours`, on a clock of 24 hours wherever that is clear."""

    def with_half(minutes: int) -> str:
        return _format_time(minutes) + ("am" if minutes < HALF_DAY else "pm")

    ranges = ("-".join(map(with_half if _is_ambiguous(*times) else _format_time, times)) for times in hours)
    return ",".join(ranges)


def _format_time(minutes: int) -> str:
    hour, minute = divmod(minutes, 60)
    return f"{hour}:{minute:02}" if minute else str(hour)
