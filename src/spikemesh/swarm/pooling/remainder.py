"""Add up weighted updates, and split the sum into a pool and a *remainder* that waits for the next pool.

This is top-k sparsification with error feedback (Stich et al. 2018).

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from spikemesh.swarm.codec import DENSE, QuantizedDelta, TiledTopK, compress, encode_tiles
from spikemesh.swarm.pooling.deltas import Floats, OpenDelta, iter_passes, read_tile
from spikemesh.swarm.pooling.screening import Slopes
from spikemesh.utils.coordinates import LrMultiplier, divide_by_lr, iter_tiles
from spikemesh.utils.files.scratch import Blob, Scratch

REMAINDER_BYTES = 4
"""The size of a remainder, per parameter. A sealer has two of them while it closes a batch."""


class Remainder:
    """A sum of updates [A] that no pool has published yet. A large one is in a temporary file.

    Args:
        previous: The remainder to start from, which stays unchanged. None stands for zeros.
    """

    def __init__(
        self, num_coordinates: int, fixed_point_exponent: int, scratch_folder: Path | None, previous: Remainder | None
    ) -> None:
        self._num_coordinates = num_coordinates
        self._fixed_point_exponent = fixed_point_exponent
        self._scratch_folder = scratch_folder
        self._values = Scratch(REMAINDER_BYTES * num_coordinates, scratch_folder)
        for span in iter_tiles(num_coordinates):
            self._write(span, np.zeros(span.stop - span.start, np.float32) if previous is None else previous.read(span))

    def read(self, span: slice) -> Floats:
        """Return a copy of the coordinates `span`."""
        data = self._values.read(REMAINDER_BYTES * span.start, REMAINDER_BYTES * (span.stop - span.start))
        return np.frombuffer(data, np.float32).copy()

    def _write(self, span: slice, values: Floats) -> None:
        self._values.write(REMAINDER_BYTES * span.start, values.data)

    def add(self, deltas: Sequence[OpenDelta], factors: Sequence[float]) -> None:
        """Add each delta, multiplied by its factor."""
        for span, group in iter_passes(deltas, self._num_coordinates):
            values = self.read(span)
            for position, delta in group.items():
                sent = read_tile(delta, span, self._fixed_point_exponent)
                values[sent.indices] += np.float32(factors[position]) * sent.values
            self._write(span, values)

    def drop_overshoot(self, slopes: Slopes) -> None:
        """Forget the values that would climb a steep slope of the loss.

        All guests correct the same steep parameters, and go on doing so until a pool shows them the result. The later
        corrections arrive when that parameter has passed its best value, and would make it oscillate.
        """
        for span in iter_tiles(self._num_coordinates):
            values = self.read(span)
            values[slopes.find_overshoot(span, values)] = 0
            self._write(span, values)

    def extract_pool(self, fraction: float, min_value: float, lr_multipliers: Sequence[LrMultiplier]) -> Blob:
        """Move the largest values into an encoded delta. The rounding errors stay behind, like all other values.

        Args:
            fraction: The largest fraction of the coordinates to send.
            min_value: Only larger magnitudes are sent, after dividing them by their learning-rate multipliers.
        """
        top_k = TiledTopK(fraction)
        for span in iter_tiles(self._num_coordinates):
            top_k.count(divide_by_lr(self.read(span), span, lr_multipliers))

        def extract_tiles() -> Iterator[QuantizedDelta]:
            for span in iter_tiles(self._num_coordinates):
                values = self.read(span)
                relative = divide_by_lr(values, span, lr_multipliers)
                indices = top_k.select(relative)
                indices = indices[np.abs(relative[indices]) > min_value]
                # The values of a sum vary more than those of one update. `TOP_K` would inflate the small ones.
                sent = compress(values, indices, DENSE, self._fixed_point_exponent)
                values[sent.indices] -= sent.dequantize(self._fixed_point_exponent)
                self._write(span, values)
                yield sent

        return encode_tiles(extract_tiles(), self._num_coordinates, self._scratch_folder)
