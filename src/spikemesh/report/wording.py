"""How bars and comparisons are put into words, the same in the terminal and on the page."""

from __future__ import annotations

from spikemesh.report.formatting import format_percent
from spikemesh.report.schema import Check, Report, RunLength, run_checks
from spikemesh.units import format_bytes, format_duration


def format_check(check: Check) -> str:
    """`bar: at least 0.08 ✓`, with a cross where it does not hold."""
    return f"bar: {format_target(check)} {'✓' if check.holds else '✗'}"


def format_check_suffix(report: Report, name: str) -> str:
    """` · bar: at least 0.08 ✓` of the check called `name`; nothing where this report has no such check."""
    return "".join(f" · {format_check(check)}" for check in run_checks(report) if check.name == name)


def describe_length(length: RunLength) -> str:
    """What a demo says before it trains."""
    step_time = f"A training step takes {1000 * length.step_s:.0f} ms here"
    if not length.shortened:
        return f"{step_time}: about {format_duration(length.expected_s)} for all {length.full_rounds} rounds and baselines."
    return (
        f"{step_time}: all {length.full_rounds} rounds and baselines would take about {format_duration(length.full_s)}, so "
        f"this demo trains {length.num_rounds} rounds, in about {format_duration(length.expected_s)}; --full trains all."
    )


def describe_shortening(length: RunLength) -> str:
    """What the report of a shortened run says of it."""
    return (
        f"Shortened to {length.num_rounds} of {length.full_rounds} rounds, as all would have taken about "
        f"{format_duration(length.full_s)} here. The baselines are as short, so the losses can be compared with each "
        "other, and with no other run's. `spikemesh demo --fresh --full` trains all rounds."
    )


def format_target(check: Check) -> str:
    """`at least 0.08`."""
    return f"{check.comparison} {_format_quantity(check.target, check.unit)}{'' if check.is_required else ' (for information)'}"


def format_check_value(check: Check) -> str:
    """The checked value with its unit."""
    unit = " nats/byte" if check.unit == "nats/byte" else ""
    return f"{_format_quantity(check.value, check.unit, decimals=3)}{unit}"


def _format_quantity(value: float, unit: str, decimals: int | None = None) -> str:
    if unit == "fraction":
        return format_percent(value, 0 if decimals is None else 1)
    if unit == "s":
        return format_duration(value)
    if unit == "bytes" and value > 1000:
        return format_bytes(value)
    if unit == "":
        return f"{value:g}"
    return f"{value:.2f}" if decimals is None else f"{value:.{decimals}f}"


def format_gain(gain_nats: float) -> str:
    return f"{abs(gain_nats):.3f} {'above' if gain_nats < 0 else 'below'}"


def format_ratio(fp32: float, value: float) -> str:
    return f"{fp32 / value:.1f} times" if value > 0 else "any number of times"
