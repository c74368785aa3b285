"""Find the parts in which a vector differs from its previous version, without reading either.

An aggregate changes only one fragment of the model. A copy of the merged weights, such as a model on a GPU, then needs
only that part again.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence

from spikemesh.utils.coordinates.chunks import CHUNK_COORDINATES, count_chunks
from spikemesh.utils.coordinates.vector import Vector, iter_tiles


class ChunkVersion:
    """Stands for the values of a chunk that equal no others."""


def get_chunk_versions(vector: Vector) -> Sequence[object]:
    """Return an object for each chunk. Where two vectors of one model have the same object, they have the same values.

    A vector that shares chunks with others says so in its attribute `chunk_versions`. Any other counts as all new.
    """
    versions: Sequence[object] | None = getattr(vector, "chunk_versions", None)
    return versions or [ChunkVersion() for _ in range(count_chunks(vector.shape[0]))]


class ChangeFinder:
    """Remembers which version of a vector a copy has. It keeps no old chunk alive."""

    def __init__(self) -> None:
        self._versions: list[weakref.ref[object]] = []

    def find_changed_tiles(self, vector: Vector) -> list[slice]:
        """Return the tiles that may differ from the remembered version, which is forgotten until `remember`.

        If an error interrupts the copying, the next call therefore returns all tiles.
        """
        old = self._versions
        self._versions = []
        tiles = list(iter_tiles(vector.shape[0]))
        if not old:
            return tiles
        new = get_chunk_versions(vector)

        def has_changed(tile: slice) -> bool:
            chunks = range(tile.start // CHUNK_COORDINATES, count_chunks(tile.stop))
            return any(old[index]() is not new[index] for index in chunks)

        return list(filter(has_changed, tiles))

    def remember(self, vector: Vector) -> None:
        """Note that the copy now equals `vector`."""
        self._versions = [weakref.ref(version) for version in get_chunk_versions(vector)]
