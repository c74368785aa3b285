"""A float32 vector in a temporary file, for copies of the weights that must not add to the process's own memory.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from spikemesh.diloco.outer.step import Floats
from spikemesh.utils.coordinates import Vector, iter_tiles
from spikemesh.utils.files.scratch import Scratch

VALUE_BYTES = 4


class FileVector:
    """A vector [A] that starts as zeros. Reading it copies nothing, and is fast while the OS keeps the file cached.

    Args:
        folder: Where the file goes. A small vector stays in memory (see `Scratch`).

    Attributes:
        values: A read-only array [A] that shows all later assignments.
    """

    def __init__(self, size: int, folder: Path | None) -> None:
        self._scratch = Scratch(VALUE_BYTES * size, folder)
        self.values: Floats = np.frombuffer(self._scratch.map(VALUE_BYTES * size), np.float32)

    def __setitem__(self, span: slice, values: Floats, /) -> None:
        # Assigning to a mapped file would crash the process if the disk is full. This raises `StoreFull`.
        self._scratch.write(VALUE_BYTES * span.start, np.ascontiguousarray(values, np.float32).data)

    def copy_(self, source: Vector) -> None:
        """Overwrite all values with `source` [A], which is read one tile at a time."""
        for span in iter_tiles(len(self.values)):
            self[span] = source[span]
