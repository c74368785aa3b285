"""Merge the run's buffers, by a moving average.

A sum of changes could make a variance negative. An update therefore carries the values themselves, and they are
*blended* into the run's values as a moving average: `old + weight * (new - old)`, with the update's weight of at most
1.

The result depends on the order, and all nodes must get the same bits. Each node therefore starts from the buffers in
the manifest, and blends in the tail's updates sorted by Lamport clock and id. This is called a *fold*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.swarm.crdt.history import BlobRef
from spikemesh.swarm.crdt.records import WEIGHT_ONE, Record, Update

Array = npt.NDArray[Any]

MIN_FLOAT64 = 2.0**-900
"""Smaller float64 values count as zero in a blend, so that no intermediate result is subnormal."""


@dataclass(frozen=True, eq=False)
class Buffers:
    """Immutable values of some buffers, as flat little-endian arrays by name. All others have their initial values."""

    arrays: Mapping[str, Array] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the only valid encoding. Without any values, it has no bytes."""
        if not self.arrays:
            return b""
        return msgspec.msgpack.encode({name: self.arrays[name].tobytes() for name in sorted(self.arrays)})

    @cached_property
    def ref(self) -> BlobRef | None:
        """The hash and the size of the encoding, or None if there are no values."""
        return BlobRef.describe(self.encode()) if self.arrays else None

    def blend(self, new: Buffers, weight: int) -> Buffers:
        """Move toward the values `new` by the fraction `weight / WEIGHT_ONE`.

        Integers, booleans and the first values of a buffer are taken as they are.
        """
        arrays = dict(self.arrays)
        for name, values in new.arrays.items():
            is_averaged = name in arrays and weight < WEIGHT_ONE and values.dtype.kind in "fc"
            arrays[name] = _interpolate(arrays[name], values, weight / WEIGHT_ONE) if is_averaged else values
        return Buffers(arrays) if new.arrays else self

    def __eq__(self, other: object) -> bool:
        return self.ref == other.ref if isinstance(other, Buffers) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.ref)


NO_BUFFERS = Buffers()

BufferLoader = Callable[[Update], Buffers]
"""A function that returns the buffers in an update's delta."""


def _interpolate(old: Array, new: Array, fraction: float) -> Array:
    """Return `old + fraction * (new - old)`, or `new` where that is not finite. It is bit-identical on all hardware."""
    real_dtype = new.real.dtype  # A complex number is a pair of real ones.
    smallest = max(float(np.finfo(real_dtype).tiny), MIN_FLOAT64)
    start = _flush(old.view(real_dtype).astype(np.float64), smallest)
    end = _flush(new.view(real_dtype).astype(np.float64), smallest)
    with np.errstate(invalid="ignore", over="ignore"):
        between = start + fraction * (end - start)
    result = np.where(np.isfinite(between), _flush(between, smallest), end)
    return result.astype(real_dtype).view(new.dtype)


def _flush(values: Array, smallest: float) -> Array:
    """Replace tiny values by zero. A process that has called `torch.set_flush_denormal` would otherwise differ."""
    return np.where(np.abs(values) < smallest, 0.0, values)


@dataclass(frozen=True)
class BufferFold:
    """The result of blending a list of updates into some sealed buffers.

    Updates often arrive slightly out of order. A few intermediate results are kept, so that only the last updates must
    then be read again. Their number grows with the logarithm of the list's length.

    Attributes:
        ids: The ids of the updates, in order.
        prefixes: The result after the first `n` updates, by `n`. It includes 0 and the length of `ids`.
    """

    result: Buffers
    ids: tuple[bytes, ...] = field(compare=False)
    prefixes: Mapping[int, Buffers] = field(compare=False)

    @classmethod
    def start(cls, sealed: Buffers) -> BufferFold:
        """Return the fold of no updates."""
        return cls(sealed, (), {0: sealed})

    @property
    def sealed(self) -> Buffers:
        return self.prefixes[0]

    def with_updates(self, records: Iterable[Record], load: BufferLoader) -> BufferFold:
        """Return the fold of exactly these updates into the same sealed buffers."""
        ordered = sorted(records, key=lambda record: (record.body.clock, record.id))
        ids = tuple(record.id for record in ordered)
        # Keep the lengths that result from clearing ever more low bits. For 13 updates, they are 13, 12, 8 and 0.
        kept_lengths = {len(ids) >> bits << bits for bits in range(len(ids).bit_length() + 1)}
        valid_lengths = [length for length in self.prefixes if ids[:length] == self.ids[:length]]
        prefixes = {length: self.prefixes[length] for length in kept_lengths.intersection(valid_lengths)}
        start = max(valid_lengths)
        result = self.prefixes[start]
        for length, record in enumerate(ordered[start:], start + 1):
            result = result.blend(load(record.body), record.body.weight)
            if length in kept_lengths:
                prefixes[length] = result
        return BufferFold(result, ids, prefixes)


EMPTY_FOLD = BufferFold.start(NO_BUFFERS)


def compute_model_digest(accumulator_digest: bytes, buffers: Buffers) -> bytes:
    """Return the digest that nodes compare. It is just the weights' digest until an update sets a buffer."""
    if buffers.ref is None:
        return accumulator_digest
    return blake3(accumulator_digest + buffers.ref.hash).digest()
