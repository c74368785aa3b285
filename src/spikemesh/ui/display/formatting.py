"""Format numbers and untrusted text for display. See also `spikemesh.utils.units`."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence

BARS = "▁▂▃▄▅▆▇█"
REPLACEMENT = "\N{REPLACEMENT CHARACTER}"


def format_compact(count: float) -> str:
    """Format a count with at most three digits and a suffix: `999`, `1.23k`, `45.6M`."""
    # The limits are 999.5, 99.95 and 9.995, because these would round up to a fourth digit.
    value = float(count)
    suffixes = ["", "k", "M", "G", "T"]
    while value >= 999.5 and len(suffixes) > 1:
        value /= 1000
        suffixes = suffixes[1:]
    if not suffixes[0] or value >= 99.95:
        decimals = 0
    elif value >= 9.995:
        decimals = 1
    else:
        decimals = 2
    return f"{value:.{decimals}f}{suffixes[0]}"


def format_log_time(seconds: float) -> str:
    """Format the elapsed time that starts a log line, such as `[  3:07]`."""
    minutes, rest = divmod(max(0, int(seconds)), 60)
    return f"[{minutes:>3}:{rest:02}]"


def format_percent(fraction: float, decimals: int = 1) -> str:
    return f"{100 * fraction:.{decimals}f} %"


def draw_sparkline(values: Sequence[float]) -> str:
    """Draw one bar per value, scaled from the minimum to the maximum: `█▆▄▂▁`."""
    low = min(values)
    high = max(values)
    scale = (len(BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(BARS[round((value - low) * scale)] for value in values)


def sanitize_text(text: str) -> str:
    """Replace characters that could move the cursor, or hide or reorder text. Newlines and tabs are kept.

    Untrusted text, such as a language model's output, can contain escape sequences that a terminal would execute.
    """
    return "".join(char if _is_harmless(char) else REPLACEMENT for char in text.replace("\r\n", "\n"))


def sanitize_line(text: str, limit: int = 60) -> str:
    """Sanitize `text`, collapse it to one line, and truncate it to `limit` characters."""
    flat = " ".join(sanitize_text(text).split())
    return flat if len(flat) <= limit else flat[: limit - 1] + "…"


def _is_harmless(char: str) -> bool:
    # The categories are control, format, surrogate, private-use and unassigned characters, and line and paragraph
    # separators.
    return char in "\n\t" or unicodedata.category(char) not in ("Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp")
