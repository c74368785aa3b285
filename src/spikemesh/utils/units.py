"""Format counts, sizes, durations and paths for display, and convert losses to the unit that users see."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from spikemesh.utils.system.terminal import quote_argument

ID_DIGITS = 10
"""Keys, digests and the ids of updates are shown with this many hex digits."""


def format_count(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun: `1 tensor`, `2,000 tensors`."""
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}s"


def format_list(items: Sequence[str], limit: int = 5) -> str:
    """List the first few items and count the rest: `a, b, c, d, e and 3 more`."""
    more = f" and {len(items) - limit} more" if len(items) > limit else ""
    return ", ".join(items[:limit]) + more


def format_bytes(num_bytes: float) -> str:
    """Format a size with three significant digits and a decimal unit: `999 B`, `1.23 kB`, `45.6 MB`."""
    value = float(num_bytes)
    units = ["B", "kB", "MB", "GB", "TB"]
    while value >= 999.5 and len(units) > 1:
        value /= 1000
        units = units[1:]
    if units[0] == "B" or value >= 100:
        decimals = 0
    elif value >= 10:
        decimals = 1
    else:
        decimals = 2
    return f"{value:.{decimals}f} {units[0]}"


def format_tokens(num_tokens: float) -> str:
    """Format a number of tokens with up to three significant digits, as `--tokens` takes it: `999`, `1.54M`, `25B`."""
    value = float(num_tokens)
    suffixes = ["", "k", "M", "B", "T"]
    while value >= 999.5 and len(suffixes) > 1:
        value /= 1000
        suffixes = suffixes[1:]
    digits = f"{value:.3g}" if value < 999.5 else f"{value:.0f}"
    return digits + suffixes[0]


def format_token_progress(num_tokens: int, budget_tokens: int | None) -> str:
    """Format a run's progress as `1.2B of 25B tokens (4 %)`, or as `1.2B tokens` if it has no budget."""
    if budget_tokens is None:
        return f"{format_tokens(num_tokens)} tokens"
    percent = min(100, 100 * num_tokens // budget_tokens)  # Rounded down, so that only a finished run shows 100 %.
    return f"{format_tokens(num_tokens)} of {format_tokens(budget_tokens)} tokens ({percent} %)"


def format_duration(seconds: float) -> str:
    """Format a duration with its two largest units: `5 s`, `3 min 20 s`, `2 h 05 min`, `3 d 04 h`.

    A negative duration is shown as `0 s`, and one that is not finite as a dash.
    """
    if not math.isfinite(seconds):
        return "–"
    minutes, seconds = divmod(max(0, round(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours:02} h"
    if hours:
        return f"{hours} h {minutes:02} min"
    return f"{minutes} min {seconds:02} s" if minutes else f"{seconds} s"


def quote_path(path: object) -> str:
    """Quote a path for use in a shell command that the user may copy."""
    return quote_argument(str(path))


def nats_to_bits(nats: float) -> float:
    """Convert a loss from nats to bits. Losses are computed in nats per byte and shown in bits per byte (bpb)."""
    return nats / math.log(2)


@dataclass(frozen=True)
class LossUnit:
    """The unit in which users see a model's loss. By default it is unknown, and losses are shown as they are.

    Attributes:
        name: The unit in words, such as "bits per byte".
        symbol: Its abbreviation.
        scale: The factor that converts a loss, as training computes it, to this unit.
    """

    name: str = ""
    symbol: str = ""
    scale: float = 1.0

    def format(self, loss: float) -> str:
        """Format a loss with its unit: `1.579 bpb`."""
        return f"{self.format_value(loss)} {self.symbol}".rstrip()

    def format_value(self, loss: float) -> str:
        """Format a loss without its unit. A loss of unknown unit may have any size, so it gets significant digits."""
        return f"{loss * self.scale:.3f}" if self.name else f"{loss:.4g}"


UNKNOWN_LOSS_UNIT = LossUnit()
BITS_PER_BYTE = LossUnit("bits per byte", "bpb", nats_to_bits(1.0))


def format_model_size(num_parameters: int, num_weights: int) -> str:
    """Format a model's number of trainable parameters. A sparse model also gets its number of weights."""
    if num_weights == num_parameters:
        return f"{num_parameters:,} parameters"
    return f"{num_parameters:,} trainable parameters ({num_weights:,} weights with the zeros)"
