"""Read the deltas of a batch tile by tile, in an order that bounds both memory and time.

Shape letters: K is the number of values that a delta sends within one tile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.codec import PackedDelta
from spikemesh.utils.coordinates import iter_tiles

Floats = npt.NDArray[np.float32]
OpenDelta = Callable[[], PackedDelta]

DELTAS_PER_PASS = 32
"""This many deltas are open at once, and share one pass over a dense vector such as the gradient."""


class SparseTile(NamedTuple):
    """The `values` [K] that a delta sends in one tile, and their `indices` [K] within that tile."""

    indices: npt.NDArray[np.int64]
    values: Floats


def read_tile(delta: PackedDelta, span: slice, fixed_point_exponent: int) -> SparseTile:
    """Decode the coordinates `span` of `delta`, which must consist of whole chunks."""
    sent = delta.get_tile(span).unpack()
    return SparseTile(sent.indices, sent.dequantize(fixed_point_exponent))


def iter_passes(deltas: Sequence[OpenDelta], num_coordinates: int) -> Iterator[tuple[slice, dict[int, PackedDelta]]]:
    """Yield each tile once for each group of deltas, together with that group by position in `deltas`."""
    for start in range(0, len(deltas), DELTAS_PER_PASS):
        positions = range(start, min(start + DELTAS_PER_PASS, len(deltas)))
        group = {position: deltas[position]() for position in positions}
        for span in iter_tiles(num_coordinates):
            yield span, group
        group.clear()  # The caller still refers to this group while the next one is opened.
