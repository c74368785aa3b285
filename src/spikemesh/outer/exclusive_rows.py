"""Detect the rows of embedding tables that only this worker updates (decision 035).

The *merged weights* are the initial weights plus the updates of all workers. Each update is scaled down according to
the number of workers, much like an average. A row that only one worker updates, an *exclusive* row, would therefore
learn too slowly, so the outer optimizer scales the updates to such a row back up.

To find the exclusive rows, the tracker predicts what each table will be if no update except this worker's is added to
the merged weights. If a row differs from that prediction one round later, another worker must have changed the row.

A *coordinate* is an index into the flat vector of all trainable parameters.

Shape letters: A is the number of trainable parameters, R the rows of a table, and C its columns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates import TensorSpec

Floats = npt.NDArray[np.float32]

MIN_STREAK = 2
"""The length of the *streak* at which a row becomes exclusive.

A streak is a series of updates to a row by this worker, with no update by another worker in between. A single update is
not enough evidence, because another worker's update to the row may still be in transit.
"""
TOLERANCE = 1e-5
"""A change to a row below this size is treated as rounding error. A round of training causes larger changes."""


@dataclass(frozen=True)
class _Table:
    span: slice
    """The table's position in the flat parameter vector."""
    expected: Floats
    """The predicted merged table [R, C], assuming that no other worker changed it."""
    streaks: npt.NDArray[np.int64]
    """For each row [R], how many times this worker has updated it since another worker last changed it."""

    def view(self, weights: Floats) -> Floats:
        return weights[self.span].reshape(self.expected.shape)


class ExclusiveRowTracker:
    """Tracks the exclusive rows of the embedding tables named in `table_names`.

    `tensors` lists all of the model's tensors, in the order of the flat parameter vector.
    """

    def __init__(self, tensors: Iterable[TensorSpec], table_names: Collection[str]) -> None:
        self._tables, start = dict[str, _Table](), 0
        for tensor in tensors:
            span = slice(start, start := start + tensor.num_coordinates)
            if tensor.name in table_names:
                streaks = np.zeros(tensor.shape[0], np.int64)
                self._tables[tensor.name] = _Table(span, np.zeros(tensor.shape, np.float32), streaks)

    def find_exclusive(self, weights: Floats) -> npt.NDArray[np.int64]:
        """Return the sorted coordinates of all exclusive rows.

        The method first compares the merged `weights` [A] with the prediction, and resets the streak of each row that
        differs.
        """
        coordinates = [np.empty(0, np.int64)]
        for table in self._tables.values():
            table.streaks[~np.isclose(table.view(weights), table.expected, TOLERANCE, TOLERANCE).all(axis=1)] = 0
            is_exclusive = np.repeat(table.streaks >= MIN_STREAK, table.expected.shape[1])
            coordinates.append(table.span.start + np.flatnonzero(is_exclusive))
        return np.concatenate(coordinates)

    def record_update(self, weights: Floats, indices: npt.NDArray[np.integer], values: Floats) -> None:
        """Predict the next merged weights as `weights` [A] plus this worker's update.

        The update adds `values` at the sorted coordinates `indices`. The streak of each row that it changes grows by 1.
        """
        for table in self._tables.values():
            in_table = slice(*np.searchsorted(indices, (table.span.start, table.span.stop)))
            rows, channels = np.divmod(indices[in_table] - table.span.start, table.expected.shape[1])
            np.copyto(table.expected, table.view(weights))
            table.expected[rows, channels] += values[in_table]
            table.streaks[np.unique(rows[np.abs(values[in_table]) > TOLERANCE])] += 1

    def state(self) -> dict[str, npt.NDArray[np.float32 | np.int64]]:
        """Return the tracker's arrays without copying them. To restore a saved state, copy it into these arrays."""
        expected = {f"expected.{name}": table.expected for name, table in self._tables.items()}
        return expected | {f"streaks.{name}": table.streaks for name, table in self._tables.items()}
