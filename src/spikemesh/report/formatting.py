"""Numbers, digests and outside text the way people read them. The report and the live display share these."""

from __future__ import annotations

import math
import unicodedata
import zlib
from collections.abc import Iterable, Sequence

NO_VALUE = "–"
NUM_COLORS = 12
BARS = "▁▂▃▄▅▆▇█"
REPLACEMENT = "\N{REPLACEMENT CHARACTER}"


def format_count(count: float) -> str:
    """Three digits and a letter for large counts: 999, 1.23k, 45.6M."""
    value, suffixes = float(count), ["", "k", "M", "G", "T"]
    while value >= 999.5 and len(suffixes) > 1:
        value, suffixes = value / 1000, suffixes[1:]
    return f"{format_three_digits(value) if suffixes[0] else round(value)}{suffixes[0]}"


def format_minutes(seconds: float) -> str:
    """3:07 minutes."""
    whole = max(0, int(seconds))
    return f"{whole // 60}:{whole % 60:02}"


def format_log_time(seconds: float) -> str:
    """[  3:07], what a line of a log begins with."""
    return f"[{format_minutes(seconds):>6}]"


def format_decimal(value: float | None, decimals: int = 3) -> str:
    return NO_VALUE if value is None else f"{value:.{decimals}f}"


def format_percent(fraction: float | None, decimals: int = 1) -> str:
    return NO_VALUE if fraction is None else f"{100 * fraction:.{decimals}f} %"


def format_three_digits(value: float) -> str:
    return f"{value:.{max(0, 2 - (math.floor(math.log10(value)) if value >= 1 else 0))}f}"


def draw_sparkline(values: Sequence[float]) -> str:
    """A character for each value, from the lowest to the highest of them: █▆▄▂▁."""
    low, high = min(values), max(values)
    scale = (len(BARS) - 1) / (high - low) if high > low else 0.0
    return "".join(BARS[round((value - low) * scale)] for value in values)


def sanitize_text(text: str) -> str:
    """`text` without anything that moves a cursor, hides or reorders other text. Line ends and tabs stay.

    A model's sample is arbitrary bytes, and a terminal obeys what it is sent.
    """
    return "".join(char if _is_harmless(char) else REPLACEMENT for char in text.replace("\r\n", "\n"))


def sanitize_line(text: str, limit: int = 60) -> str:
    """`printable` on a single line of at most `limit` characters."""
    flat = " ".join(sanitize_text(text).split())
    return flat if len(flat) <= limit else flat[: limit - 1] + "…"


def _is_harmless(char: str) -> bool:
    return char in "\n\t" or unicodedata.category(char) not in ("Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp")


def assign_digest_colors(digests: Iterable[str]) -> dict[str, int]:
    """A colour number 0..11 for each digest. Equal digests share one; up to twelve different ones never do.

    A digest keeps its number from one call to the next unless another one claims the same.
    """
    colors: dict[str, int] = {}
    for digest in sorted(set(digests)):
        taken = set(colors.values()) if len(colors) < NUM_COLORS else set()
        color = zlib.crc32(digest.encode("utf-8", "replace")) % NUM_COLORS
        while color in taken:
            color = (color + 1) % NUM_COLORS
        colors[digest] = color
    return colors
