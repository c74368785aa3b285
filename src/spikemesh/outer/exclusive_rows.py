"""The rows of tables that an author alone moves, which others' silence must not dilute (decision 035).

An author knows what its own contribution makes of a table. Whatever else has changed by the end of its next round is
the work of others. Letters: A coordinate, R row of a table, C channel.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates import TensorSpec

Floats = npt.NDArray[np.float32]

OWN_AFTER = 2
"""Contributions that moved a row while nobody else did. After one, a rival's may still be on its way."""
ROUNDING = 1e-5
"""More than grid and float32 make of a sum, and less than a round makes of a row."""


@dataclass(frozen=True)
class _Table:
    part: slice
    """Of the coordinates."""
    expected: Floats
    """[R, C]: the merged table, if nobody else has moved it."""
    streaks: npt.NDArray[np.int64]
    """[R]: own contributions that moved the row since anybody else did."""

    def of(self, theta: Floats) -> Floats:
        return theta[self.part].reshape(self.expected.shape)


class OwnRows:
    """Of the `tables` among a run's `tensors`, which stand in coordinate order."""

    def __init__(self, tensors: Iterable[TensorSpec], tables: Collection[str]) -> None:
        self._tables, start = dict[str, _Table](), 0
        for tensor in tensors:
            part = slice(start, start := start + tensor.num_coordinates)
            if tensor.name in tables:
                streaks = np.zeros(tensor.shape[0], np.int64)
                self._tables[tensor.name] = _Table(part, np.zeros(tensor.shape, np.float32), streaks)

    def look(self, merged: Floats) -> npt.NDArray[np.int64]:
        """Note what others did to the `merged` weights [A]. Returns the coordinates of own rows, in rising order."""
        found = [np.empty(0, np.int64)]
        for table in self._tables.values():
            table.streaks[~np.isclose(table.of(merged), table.expected, ROUNDING, ROUNDING).all(axis=1)] = 0
            is_own = np.repeat(table.streaks >= OWN_AFTER, table.expected.shape[1])
            found.append(table.part.start + np.flatnonzero(is_own))
        return np.concatenate(found)

    def published(self, merged: Floats, indices: npt.NDArray[np.integer], added: Floats) -> None:
        """A contribution will add these values at these coordinates of the `merged` weights [A]."""
        for table in self._tables.values():
            inside = slice(*np.searchsorted(indices, (table.part.start, table.part.stop)))
            rows, channels = np.divmod(indices[inside] - table.part.start, table.expected.shape[1])
            np.copyto(table.expected, table.of(merged))
            table.expected[rows, channels] += added[inside]
            table.streaks[np.unique(rows[np.abs(added[inside]) > ROUNDING])] += 1

    def state(self) -> dict[str, npt.NDArray[np.float32 | np.int64]]:
        """No copies: who writes into them goes on from there."""
        expected = {f"expected.{name}": table.expected for name, table in self._tables.items()}
        return expected | {f"streaks.{name}": table.streaks for name, table in self._tables.items()}
