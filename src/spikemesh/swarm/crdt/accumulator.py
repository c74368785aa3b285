"""The accumulator: the exact int64 sum of all weight updates, bit-identical in any order and on any hardware.

A delta's values are fixed-point numbers, which are integers that count multiples of a small step. At each coordinate of
the delta, `weight * value` is added to the accumulator, where `weight` is the update's integer multiplier.

Integer addition is associative and commutative even if it wraps around, so the order of the additions never matters. It
does not wrap in practice: the multiplier is at most 2**12 (which stands for 1.0), and a value's magnitude is below
2**27, so reaching 2**63 would take 2**24 extreme updates.

The accumulator is stored in immutable chunks, so that a new sum shares unchanged chunks with the old one, and chunks
can live on disk. It is processed in tiles of whole chunks, so that memory use does not grow with the model.

See Hallberg and Adcroft 2014 (order-invariant fixed-point sums) and Sapio et al. 2019 (SwitchML, integer gradients).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import islice
from typing import Protocol

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.swarm.crdt.records import WEIGHT_ONE
from spikemesh.utils.coordinates import (
    CHUNK_COORDINATES,
    Vector,
    compute_chunk_sizes,
    compute_merkle_root,
    count_chunks,
    iter_tiles,
)

FIXED_POINT_BITS = 27
"""The magnitude of a fixed-point value in a delta is below `2**FIXED_POINT_BITS`."""

TERMS_PER_PASS = 32
"""Number of deltas that are held at once, and added in one pass over the accumulator."""

ChunkValues = npt.NDArray[np.int64]


class Addend(Protocol):
    """A delta in any storage format that can be added to an accumulator.

    The delta's values are fixed-point numbers with magnitudes below `2**FIXED_POINT_BITS`.
    """

    @property
    def num_coordinates(self) -> int: ...

    def get_tile(self, span: slice) -> Addend:
        """Return the coordinates `span`, which must consist of whole chunks, as a delta of their own."""
        ...

    def touched_chunks(self) -> Sequence[int]:
        """Return the ascending indices of the chunks in which the delta may be nonzero."""
        ...

    def add_to(self, weight: int, before: Sequence[ChunkValues], after: Sequence[ChunkValues]) -> None:
        """Write `before + weight * delta` to `after`.

        `before` and `after` each hold one array per entry of `touched_chunks()`, in that order. To update in place,
        pass the same arrays for `before` and `after`.
        """
        ...


class Chunk(Protocol):
    """One block of an accumulator, in memory or on disk. It is immutable, so several accumulators can share it."""

    @property
    def values(self) -> ChunkValues:
        """The sums. They are either read-only, or a new array from the disk that the caller may change."""
        ...

    @property
    def digest(self) -> bytes:
        """The BLAKE3 hash of the values as little-endian bytes."""
        ...


@dataclass(frozen=True, eq=False)
class ArrayChunk:
    """A chunk in memory. It makes `values` read-only."""

    values: ChunkValues

    def __post_init__(self) -> None:
        self.values.flags.writeable = False

    @cached_property
    def digest(self) -> bytes:
        return blake3(self.values.astype("<i8", copy=False).data.cast("B")).digest()


@cache
def get_zero_chunk(size: int) -> ArrayChunk:
    return ArrayChunk(np.zeros(size, np.int64))


@dataclass(frozen=True, eq=False)
class Accumulator:
    """An immutable int64 vector with one element per coordinate, stored in chunks.

    Attributes:
        make_chunk: Stores the new chunks of the sums that are derived from this one. By default they stay in memory.
    """

    num_coordinates: int
    chunks: tuple[Chunk, ...]
    make_chunk: Callable[[ChunkValues], Chunk] = ArrayChunk

    @classmethod
    def zero(cls, num_coordinates: int) -> Accumulator:
        """Create an accumulator that is zero everywhere."""
        sizes = compute_chunk_sizes(num_coordinates).tolist()
        return cls(num_coordinates, tuple(get_zero_chunk(size) for size in sizes))

    def accumulate(self, terms: Iterable[tuple[Addend, int]]) -> Accumulator:
        """Return a new accumulator with `weight * addend` added for each term.

        The sum is computed one tile at a time. Chunks that no addend touches are shared with the result.

        Args:
            terms: Pairs `(addend, weight)`, which are consumed `TERMS_PER_PASS` at a time. The weight is a multiplier
                in which `WEIGHT_ONE` represents 1.0. A negative weight undoes an earlier addition exactly.

        Raises:
            ValueError: If an addend's length differs from the accumulator's, or `abs(weight)` is not in 1..WEIGHT_ONE.
        """
        chunks = list(self.chunks)
        checked_terms = map(self._check_term, terms)
        while batch := list(islice(checked_terms, TERMS_PER_PASS)):
            touched = {index for addend, _ in batch for index in addend.touched_chunks()}
            for span in iter_tiles(self.num_coordinates):
                if not touched.isdisjoint(range(span.start // CHUNK_COORDINATES, count_chunks(span.stop))):
                    self._add_to_tile(chunks, span, batch)
        if chunks == list(self.chunks):
            return self
        return replace(self, chunks=tuple(chunks))

    def _add_to_tile(self, chunks: list[Chunk], span: slice, terms: Sequence[tuple[Addend, int]]) -> None:
        """Replace those `chunks` within the coordinates `span` that the terms change."""
        first = span.start // CHUNK_COORDINATES
        sums: dict[int, ChunkValues] = {}  # The new values of each changed chunk, by its index in `chunks`.
        for addend, weight in terms:
            tile = addend.get_tile(span)
            touched = [first + index for index in tile.touched_chunks()]
            before = [sums[index] if index in sums else chunks[index].values for index in touched]
            for index, old in zip(touched, before, strict=True):
                sums[index] = old if old.flags.writeable else np.empty_like(old)
            tile.add_to(weight, before, [sums[index] for index in touched])
        for index, values in sums.items():
            chunks[index] = self.make_chunk(values)

    def _check_term(self, term: tuple[Addend, int]) -> tuple[Addend, int]:
        addend, weight = term
        size = addend.num_coordinates
        if size != self.num_coordinates:
            raise ValueError(f"a delta has {size} coordinates, but the accumulator has {self.num_coordinates}")
        if not 0 < abs(weight) <= WEIGHT_ONE:
            raise ValueError(f"the magnitude of a weight must be in 1..{WEIGHT_ONE}, got {weight}")
        return term

    def materialize(
        self, initial_weights: Vector, fixed_point_exponent: int, span: slice = slice(None)
    ) -> npt.NDArray[np.float32]:
        """Compute the model's parameters, `initial_weights + accumulator * 2**fixed_point_exponent / WEIGHT_ONE`.

        The formula uses only basic IEEE float64 operations, so the result is bit-identical on all hardware.

        Args:
            initial_weights: The run's initial flat parameter vector [num_coordinates].
            fixed_point_exponent: The fixed-point values of the deltas count multiples of `2**fixed_point_exponent`.
            span: The coordinates to compute. By default, all of them.

        Returns:
            That slice of the flat parameter vector, rounded to float32.
        """
        if initial_weights.shape != (self.num_coordinates,):
            raise ValueError(f"initial_weights needs {self.num_coordinates} elements, got {initial_weights.shape}")
        scale = 2.0**fixed_point_exponent / WEIGHT_ONE
        start, stop, _ = span.indices(self.num_coordinates)
        weights = np.empty(stop - start, np.float32)
        for index in range(start // CHUNK_COORDINATES, count_chunks(stop)):
            offset = index * CHUNK_COORDINATES
            low = max(start, offset)
            high = min(stop, offset + CHUNK_COORDINATES)
            total = self.chunks[index].values[low - offset : high - offset].astype(np.float64)
            total *= scale
            total += initial_weights[low:high]
            weights[low - start : high - start] = total
        return weights

    @cached_property
    def digest(self) -> bytes:
        """The 32-byte Merkle root of the chunk digests."""
        return compute_merkle_root([chunk.digest for chunk in self.chunks])

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Accumulator):
            return NotImplemented
        return self.num_coordinates == other.num_coordinates and self.digest == other.digest

    def __hash__(self) -> int:
        return hash(self.digest)
