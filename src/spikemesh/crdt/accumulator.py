"""The accumulator: the exact int64 sum of all weight updates, bit-identical in any order and on any hardware.

All trainable parameters of a model form one flat vector. A *coordinate* is an index into that vector, and a *chunk* is
a block of `CHUNK_COORDINATES` consecutive coordinates. A *delta* is a sparse update of the vector. Its values are
fixed-point numbers, which are integers that count multiples of a small step. A *contribution* is a published delta plus
an integer multiplier called `weight`. At each coordinate of the delta, `weight * value` is added to the accumulator.

Integer addition is associative and commutative even if it wraps around, so the order of the additions never matters. It
does not wrap in practice: the multiplier is at most 2**12 (which stands for 1.0), and a value's magnitude is below
2**27, so it would take 2**24 extreme contributions.

See Hallberg and Adcroft 2014 (order-invariant fixed-point sums) and Sapio et al. 2019 (SwitchML, integer gradients).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Protocol

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.coordinates import CHUNK_COORDINATES, compute_chunk_sizes, compute_merkle_root, find_chunk_bounds
from spikemesh.crdt.records import WEIGHT_ONE

FIXED_POINT_BITS = 27
"""The magnitude of a fixed-point value in a delta is below `2**FIXED_POINT_BITS`."""


ChunkValues = npt.NDArray[np.int64]


class Addend(Protocol):
    """A delta in any storage format that can be added to an accumulator.

    The delta's values are fixed-point numbers with magnitudes below `2**FIXED_POINT_BITS`.
    """

    @property
    def num_coordinates(self) -> int: ...

    def touched_chunks(self) -> Sequence[int]:
        """Return the ascending indices of the chunks in which the delta may be nonzero."""
        ...

    def add_to(self, weight: int, before: Sequence[ChunkValues], after: Sequence[ChunkValues]) -> None:
        """Write `before + weight * delta` to `after`.

        `before` and `after` each hold one array per entry of `touched_chunks()`, in that order. To update in place,
        pass the same arrays for `before` and `after`.
        """
        ...


@dataclass(frozen=True, eq=False)
class Delta:
    """A sparse delta stored as arrays of indices and values. This is the simplest `Addend`.

    Attributes:
        num_coordinates: Length of the parameter vector.
        indices: Strictly ascending coordinates (int64).
        values: The fixed-point value at each index (int32).
    """

    num_coordinates: int
    indices: npt.NDArray[np.int64]
    values: npt.NDArray[np.int32]

    def __post_init__(self) -> None:
        if self.indices.shape != self.values.shape or self.indices.ndim != 1:
            raise ValueError(f"both arrays must be 1-D and equally long, got {self.indices.shape}, {self.values.shape}")
        if self.indices.dtype != np.int64 or self.values.dtype != np.int32:
            raise ValueError(f"need int64 indices and int32 values, got {self.indices.dtype} and {self.values.dtype}")
        if not len(self.indices):
            return
        if self.indices[0] < 0 or self.indices[-1] >= self.num_coordinates:
            raise ValueError(f"coordinates must lie in 0..{self.num_coordinates - 1}")
        if not bool((np.diff(self.indices) > 0).all()):
            raise ValueError("coordinates must be strictly ascending")
        if int(np.abs(self.values.astype(np.int64)).max()) >= 1 << FIXED_POINT_BITS:
            raise ValueError(f"the magnitude of a fixed-point value must fit in {FIXED_POINT_BITS} bits")

    def touched_chunks(self) -> list[int]:
        bounds = find_chunk_bounds(self.indices, self.num_coordinates)
        return [int(index) for index in np.flatnonzero(bounds[:-1] < bounds[1:])]

    def add_to(self, weight: int, before: Sequence[ChunkValues], after: Sequence[ChunkValues]) -> None:
        bounds = find_chunk_bounds(self.indices, self.num_coordinates)
        for index, old, new in zip(self.touched_chunks(), before, after, strict=True):
            part = slice(bounds[index], bounds[index + 1])
            if new is not old:
                np.copyto(new, old)
            new[self.indices[part] - index * CHUNK_COORDINATES] += self.values[part] * np.int64(weight)


@dataclass(frozen=True, eq=False)
class Chunk:
    """One block of an accumulator's values. It is read-only, so several accumulators can share it."""

    values: ChunkValues

    @cached_property
    def digest(self) -> bytes:
        return blake3(self.data).digest()

    @property
    def data(self) -> memoryview:
        """The little-endian bytes used for storage and transfer. No copy is made on little-endian machines."""
        return self.values.astype("<i8", copy=False).data.cast("B")

    def to_bytes(self) -> bytes:
        return self.data.tobytes()


@cache
def hash_zero_chunk(num_coordinates: int) -> bytes:
    """Return the digest of a chunk of zeros."""
    return blake3(bytes(8 * num_coordinates)).digest()


def _check_term(addend: Addend, weight: int, num_coordinates: int) -> None:
    if addend.num_coordinates != num_coordinates:
        raise ValueError(f"a delta has {addend.num_coordinates} coordinates, but the accumulator has {num_coordinates}")
    if not 0 < abs(weight) <= WEIGHT_ONE:
        raise ValueError(f"the magnitude of a weight must be in 1..{WEIGHT_ONE}, got {weight}")


def _freeze_chunk(values: ChunkValues) -> Chunk:
    values.flags.writeable = False
    return Chunk(values)


@dataclass(frozen=True, eq=False)
class Accumulator:
    """An immutable int64 vector with one element per coordinate, stored in chunks."""

    num_coordinates: int
    chunks: tuple[Chunk, ...]

    @classmethod
    def zero(cls, num_coordinates: int) -> Accumulator:
        """Create an accumulator that is zero everywhere."""
        sizes = compute_chunk_sizes(num_coordinates)
        return cls(num_coordinates, tuple(_freeze_chunk(np.zeros(size, np.int64)) for size in sizes))

    @classmethod
    def from_bytes(cls, num_coordinates: int, chunks: Iterable[bytes]) -> Accumulator:
        """Create an accumulator from the results of `Chunk.to_bytes`, without copying on little-endian machines.

        Raises:
            ValueError: If the chunk sizes do not match `num_coordinates`.
        """
        arrays = [np.frombuffer(data, "<i8").astype(np.int64, copy=False) for data in chunks]
        sizes = compute_chunk_sizes(num_coordinates).tolist()
        if [len(a) for a in arrays] != sizes:
            raise ValueError(f"expected chunks of {sizes} coordinates, got {[len(a) for a in arrays]}")
        return cls(num_coordinates, tuple(_freeze_chunk(a) for a in arrays))

    def accumulate(self, terms: Iterable[tuple[Addend, int]]) -> Accumulator:
        """Return a new accumulator with `weight * addend` added for each term.

        Chunks that no addend touches are shared with the result instead of being copied.

        Args:
            terms: Pairs `(addend, weight)`. The weight is a multiplier in which `WEIGHT_ONE` represents 1.0. A negative
                weight undoes an earlier addition exactly.

        Raises:
            ValueError: If an addend's length differs from the accumulator's, or `abs(weight)` is not in 1..WEIGHT_ONE.
        """
        new_values: dict[int, ChunkValues] = {}
        for addend, weight in terms:
            _check_term(addend, weight, self.num_coordinates)
            chunk_indices = addend.touched_chunks()
            before = [new_values.get(index, self.chunks[index].values) for index in chunk_indices]
            for index in chunk_indices:
                if index not in new_values:
                    new_values[index] = np.empty_like(self.chunks[index].values)
            addend.add_to(weight, before, [new_values[index] for index in chunk_indices])
        if not new_values:
            return self
        chunks = (_freeze_chunk(new_values[i]) if i in new_values else chunk for i, chunk in enumerate(self.chunks))
        return Accumulator(self.num_coordinates, tuple(chunks))

    def materialize(
        self, initial_weights: npt.NDArray[np.float32], fixed_point_exponent: int
    ) -> npt.NDArray[np.float32]:
        """Compute the model's parameters, `initial_weights + accumulator * 2**fixed_point_exponent / WEIGHT_ONE`.

        The formula uses only basic IEEE float64 operations, so the result is bit-identical on all hardware.

        Args:
            initial_weights: The run's initial flat parameter vector [num_coordinates].
            fixed_point_exponent: The fixed-point values of the deltas count multiples of `2**fixed_point_exponent`.

        Returns:
            The flat parameter vector [num_coordinates], rounded to float32.
        """
        if initial_weights.shape != (self.num_coordinates,):
            raise ValueError(f"initial_weights needs {self.num_coordinates} elements, got {initial_weights.shape}")
        scale = 2.0**fixed_point_exponent / WEIGHT_ONE
        weights = np.empty(self.num_coordinates, np.float32)
        for index, chunk in enumerate(self.chunks):
            part = slice(index * CHUNK_COORDINATES, index * CHUNK_COORDINATES + len(chunk.values))
            weights[part] = initial_weights[part].astype(np.float64) + chunk.values.astype(np.float64) * scale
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


class RunningSum:
    """An accumulator under construction. It adds in place, and so needs half the memory of `Accumulator.accumulate`.

    Args:
        num_coordinates: Length of the parameter vector.
        chunks: The initial content of each chunk, as `Chunk.to_bytes` returns it. None stands for zeros.
    """

    def __init__(self, num_coordinates: int, chunks: Iterable[bytes | None]) -> None:
        self._num_coordinates = num_coordinates
        self._values = [
            np.zeros(size, np.int64) if data is None else np.frombuffer(data, "<i8", size).astype(np.int64)
            for size, data in zip(compute_chunk_sizes(num_coordinates).tolist(), chunks, strict=True)
        ]

    def add(self, addend: Addend, weight: int) -> None:
        """Add `weight * addend`. See `Accumulator.accumulate`."""
        _check_term(addend, weight, self._num_coordinates)
        touched = [self._values[index] for index in addend.touched_chunks()]
        addend.add_to(weight, touched, touched)

    def finish(self) -> Accumulator:
        """Return the sum. Nothing can be added afterward."""
        values, self._values = self._values, []
        return Accumulator(self._num_coordinates, tuple(map(_freeze_chunk, values)))
