"""Phrases that the demo's terminal summary and its HTML report share.

In the demo, several peer-to-peer nodes train one model together. The *baselines* are ordinary training runs with which
that model is compared. A *check* compares a measured value with its *target*, such as an upper limit on the loss.
"""

from __future__ import annotations

from spikemesh.report.formatting import format_bpb, format_percent
from spikemesh.report.schema import Check, Report, RunLength, run_checks
from spikemesh.units import format_bytes, format_duration


def format_check(check: Check) -> str:
    """Format a check's target and outcome, such as `target: at least 0.12 ✓`."""
    return f"target: {format_target(check)} {'✓' if check.holds else '✗'}"


def format_check_suffix(report: Report, name: str) -> str:
    """Format the check called `name` for the end of a line, such as ` · target: at least 0.12 ✓`.

    Return "" if the report has no such check.
    """
    return "".join(f" · {format_check(check)}" for check in run_checks(report) if check.name == name)


def describe_length(length: RunLength) -> str:
    """Describe the demo's expected duration, for printing before training starts."""
    step_time = f"A training step takes {1000 * length.step_s:.0f} ms on this machine"
    expected = format_duration(length.expected_s)
    if not length.shortened:
        return f"{step_time}, so all {length.full_rounds} rounds and the baselines will take about {expected}."
    return (
        f"{step_time}, so all {length.full_rounds} rounds and the baselines would take about "
        f"{format_duration(length.full_s)}. To save time, this demo trains {length.num_rounds} rounds, in about "
        f"{expected}. Pass --full to train all rounds."
    )


def describe_shortening(length: RunLength) -> str:
    """Explain why the demo trained fewer rounds than usual, and what that means for the reported losses."""
    return (
        f"Shortened to {length.num_rounds} of {length.full_rounds} rounds, because all rounds would have taken about "
        f"{format_duration(length.full_s)} on this machine. The baselines were shortened equally, so the losses in "
        "this report are comparable with each other, but not with those of other runs. "
        "`spikemesh demo --fresh --full` trains all rounds."
    )


def format_target(check: Check) -> str:
    """Format a check's target, such as `at least 0.12`."""
    note = "" if check.is_required else " (optional)"
    return f"{check.comparison} {_format_quantity(check.target, check.unit)}{note}"


def format_check_value(check: Check) -> str:
    """Format a check's measured value with its unit."""
    unit = " bpb" if check.unit == "bpb" else ""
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
    """Format how far a loss is below a baseline, in bits per byte, such as `0.144 below`."""
    return f"{format_bpb(abs(gain_nats))} {'above' if gain_nats < 0 else 'below'}"


def format_ratio(fp32: float, value: float) -> str:
    """Format how many times smaller `value` is than the uncompressed size `fp32`, such as `16.7 times`."""
    return f"{fp32 / value:.1f} times" if value > 0 else "∞ times"
