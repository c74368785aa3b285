"""Format numbers, hashes and untrusted text for the terminal and the HTML report. See also `spikemesh.units`."""

from __future__ import annotations

import math
import unicodedata
import zlib
from collections.abc import Iterable, Sequence

from spikemesh.units import nats_to_bits

NO_VALUE = "–"
NUM_COLORS = 12
BARS = "▁▂▃▄▅▆▇█"
REPLACEMENT = "\N{REPLACEMENT CHARACTER}"


def format_count(count: float) -> str:
    """Format a count with at most three digits and a suffix: `999`, `1.23k`, `45.6M`."""
    value, suffixes = float(count), ["", "k", "M", "G", "T"]
    while value >= 999.5 and len(suffixes) > 1:
        value, suffixes = value / 1000, suffixes[1:]
    return f"{format_three_digits(value) if suffixes[0] else round(value)}{suffixes[0]}"


def format_minutes(seconds: float) -> str:
    """Format seconds as minutes and seconds, such as `3:07`."""
    whole = max(0, int(seconds))
    return f"{whole // 60}:{whole % 60:02}"


def format_log_time(seconds: float) -> str:
    """Format the elapsed time that starts a log line, such as `[  3:07]`."""
    return f"[{format_minutes(seconds):>6}]"


def format_decimal(value: float | None, decimals: int = 3) -> str:
    return NO_VALUE if value is None else f"{value:.{decimals}f}"


def format_bpb(loss_nats: float) -> str:
    """Format a loss in nats per byte as bits per byte, without the unit."""
    return f"{nats_to_bits(loss_nats):.3f}"


def format_percent(fraction: float | None, decimals: int = 1) -> str:
    return NO_VALUE if fraction is None else f"{100 * fraction:.{decimals}f} %"


def format_three_digits(value: float) -> str:
    return f"{value:.{max(0, 2 - (math.floor(math.log10(value)) if value >= 1 else 0))}f}"


def draw_sparkline(values: Sequence[float]) -> str:
    """Draw one bar per value, scaled from the minimum to the maximum: `█▆▄▂▁`."""
    low, high = min(values), max(values)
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
    return char in "\n\t" or unicodedata.category(char) not in ("Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp")


def assign_digest_colors(digests: Iterable[str]) -> dict[str, int]:
    """Assign a color index below `NUM_COLORS` to each digest (a hash of a node's weights).

    The index is derived from the digest, so a digest normally keeps its color between calls. If two digests would get
    the same index, one of them moves to the next free index. Colors repeat only if there are more digests than colors.
    """
    colors: dict[str, int] = {}
    for digest in sorted(set(digests)):
        taken = set(colors.values()) if len(colors) < NUM_COLORS else set()
        color = zlib.crc32(digest.encode("utf-8", "replace")) % NUM_COLORS
        while color in taken:
            color = (color + 1) % NUM_COLORS
        colors[digest] = color
    return colors
