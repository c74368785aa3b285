"""The curves by which runs are tuned and compared, and `curves.jsonl`, the file that keeps them.

Each point belongs to the number of tokens that the run had trained when it was measured. A run that counts no tokens,
as is possible with `attach`, has its number of updates there.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from spikemesh.run.monitor.metrics_log import decode_lines
from spikemesh.utils.system.files import read_file
from spikemesh.utils.units import LossUnit

FILE_NAME = "curves.jsonl"

VALIDATION_LOSS = "loss/validation_bits_per_byte"
SPEED = "train/tokens_per_second"


class Point(msgspec.Struct, frozen=True):
    """Finite values that were measured after `num_tokens`, by names such as `train/learning_rate`."""

    num_tokens: int
    values: dict[str, float]


def name_loss(kind: str, unit: LossUnit) -> str:
    """Return a name such as `loss/train_bits_per_byte`."""
    return "_".join([f"loss/{kind}", *unit.name.split()])


def read_curves(folder: Path) -> dict[str, list[tuple[int, float]]]:
    """Return the ascending tokens and the values of each curve. Points that a rollback has undone are left out."""
    try:
        data = read_file(folder / FILE_NAME)
    except OSError:
        return {}
    curves: dict[str, list[tuple[int, float]]] = {}
    for point in decode_lines(data, Point):
        for name, value in point.values.items():
            curve = curves.setdefault(name, [])
            while curve and curve[-1][0] >= point.num_tokens:
                curve.pop()
            curve.append((point.num_tokens, value))
    return curves


class CurveFile:
    """Appends to the curves in a node's folder, and knows where each of them ends."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE_NAME
        self._ends = {name: curve[-1][0] for name, curve in read_curves(folder).items()}
        self._is_intact = False  # A crash or a full disk can leave half a line.

    def select_new(self, points: Iterable[Point]) -> list[Point]:
        """Return the values that lie beyond the ends of their curves, and make them the new ends."""
        selected = []
        for point in points:
            values = {
                name: value for name, value in point.values.items() if point.num_tokens > self._ends.get(name, -1)
            }
            self._ends |= dict.fromkeys(values, point.num_tokens)
            if values:
                selected.append(Point(point.num_tokens, values))
        return selected

    def go_back(self, num_tokens: int) -> None:
        """Let the curves continue from `num_tokens`, because the run has lost the work after that."""
        self._ends = {name: min(end, num_tokens) for name, end in self._ends.items()}

    def write(self, points: Sequence[Point]) -> None:
        """Raise `OSError` if that fails."""
        start = b"" if self._is_intact else b"\n"
        self._is_intact = False
        with self._path.open("ab") as file:
            file.write(start + msgspec.json.Encoder().encode_lines(points))
        self._is_intact = True
