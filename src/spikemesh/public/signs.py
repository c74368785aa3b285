"""Encode and decode the sign deltas that guests send to an aggregator.

A sign delta has the sign of every change, and one scale for each group of 128 coordinates. The scale is the mean
magnitude of the group, which minimizes the squared error (Karimireddy et al. 2019). That makes 1.06 bits per parameter.
A guest with a slow uplink sends only every 2nd, 4th, 8th or 16th group, and other groups in its next update.

Only an aggregator reads a sign delta, and adds it up in floating point. It is never a part of the run's history. See
docs/design/wire-format.md for the specification.

Shape letters: A is the number of coordinates, and G a number of groups.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.utils.coordinates.arrays import Array, Arrays, ComputedVector
from spikemesh.utils.files.scratch import Blob, Scratch

Floats = npt.NDArray[np.float32]
Bytes = npt.NDArray[np.uint8]

MAGIC = b"sign"
HEADER = struct.Struct("4sBB")
"""`MAGIC`, and the two fields of `Selection`."""

GROUP_SIZE = 128
GROUP_BYTES = 1 + GROUP_SIZE // 8
"""A group is its scale byte, followed by one bit per coordinate, which is set for a positive value."""

STRIDES = (1, 2, 4, 8, 16)

CODES_PER_OCTAVE = 8
CODE_OF_ONE = 232
SCALES: Floats = np.exp2((np.arange(256, dtype=np.float32) - CODE_OF_ONE) / CODES_PER_OCTAVE)
"""The scale that each byte stands for, from 2e-9 to 7.3. The byte 0 stands for a group without changes."""
SCALES[0] = 0

_BITS = np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1, bitorder="little")
_SIGNS: Floats = 2 * _BITS.astype(np.float32) - 1
"""The eight signs [256, 8] in each byte."""


class Selection(NamedTuple):
    """Which groups a delta sends: every `stride`-th one, beginning with the group number `offset`."""

    stride: int = 1
    offset: int = 0

    def count_groups(self, num_coordinates: int) -> int:
        """Return how many of the groups that begin within the first `num_coordinates` are sent."""
        return len(range(self.offset, math.ceil(num_coordinates / GROUP_SIZE), self.stride))

    def count_bytes(self, num_coordinates: int) -> int:
        """Return the size of an encoded delta."""
        return HEADER.size + GROUP_BYTES * self.count_groups(num_coordinates)


def select_groups(num_coordinates: int, max_bytes: float, round_number: int) -> Selection:
    """Return the densest selection within `max_bytes`, or else the sparsest. Successive rounds send all groups."""
    for stride in STRIDES:
        selection = Selection(stride, round_number % stride)
        if selection.count_bytes(num_coordinates) <= max_bytes:
            break
    return selection


@dataclass(frozen=True, eq=False)
class SignDelta(ComputedVector):
    """A sign delta, as a `Vector` [A] whose slices are decoded when they are read. Unsent coordinates are 0.

    Attributes:
        groups: The encoded groups [G, `GROUP_BYTES`], possibly in a memory-mapped file.
    """

    num_coordinates: int
    selection: Selection
    groups: Bytes

    @classmethod
    def from_values(cls, values: Floats, selection: Selection) -> SignDelta:
        """Round the finite `values` [A], which are a whole vector or one of its tiles."""
        padding = -len(values) % GROUP_SIZE
        rows = (np.pad(values, (0, padding)) if padding else values).reshape(-1, GROUP_SIZE)
        sizes = np.full(len(rows), GROUP_SIZE, np.float32)
        sizes[-1] -= padding
        sent = slice(selection.offset, None, selection.stride)

        magnitudes = np.abs(rows[sent]).sum(axis=1) / sizes[sent]
        with np.errstate(divide="ignore"):  # The logarithm of 0 is clipped to the byte 0.
            codes = np.rint(CODE_OF_ONE + CODES_PER_OCTAVE * np.log2(magnitudes))
        groups = np.empty((len(codes), GROUP_BYTES), np.uint8)
        groups[:, 0] = np.clip(codes, 0, 255)
        groups[:, 1:] = np.packbits(rows[sent] > 0, axis=1, bitorder="little")
        return cls(len(values), selection, groups)

    @property
    def shape(self) -> tuple[int]:
        return (self.num_coordinates,)

    def compute(self, span: slice, arrays: Arrays) -> Array:
        stride, offset = self.selection
        first = span.start - span.start % (stride * GROUP_SIZE)  # From here on, the selection repeats.
        groups = self.groups[self.selection.count_groups(first) : self.selection.count_groups(span.stop)]
        values = arrays.look_up(_SIGNS, groups[:, 1:]).reshape(len(groups), GROUP_SIZE)
        values *= arrays.upload(SCALES[groups[:, :1]])
        if stride > 1:
            sent = values
            num_groups = math.ceil((span.stop - first) / GROUP_SIZE)
            values = arrays.xp.zeros((num_groups, GROUP_SIZE), dtype=sent.dtype, device=sent.device)
            values[offset::stride] = sent
        return values.reshape(-1)[span.start - first : span.stop - first]


def encode_signs(tiles: Iterable[SignDelta], num_coordinates: int, folder: Path | None = None) -> Blob:
    """Encode a sign delta from its consecutive tiles, holding only one at a time.

    Args:
        tiles: Deltas with one selection. All but the last must consist of whole chunks.
        num_coordinates: The total length of the tiles.
        folder: Where the temporary file goes, if the delta is too large to build in memory.
    """
    scratch = Scratch(Selection().count_bytes(num_coordinates), folder)
    end = HEADER.size
    for tile in tiles:
        scratch.write(end, tile.groups.tobytes())
        end += tile.groups.size
    scratch.write(0, HEADER.pack(MAGIC, *tile.selection))
    return scratch.view(0, end)


def read_signs(data: Blob, *, num_coordinates: int) -> SignDelta:
    """Validate the untrusted bytes `data`, without copying them. Any bytes after the header are valid groups.

    Raises:
        InvalidData: If the header is malformed, or the size does not fit a vector of `num_coordinates`.
    """
    if len(data) < HEADER.size:
        raise InvalidData(f"a sign delta must have at least {HEADER.size} bytes, got {len(data)}")
    magic, stride, offset = HEADER.unpack_from(data)
    if magic != MAGIC or stride not in STRIDES or offset >= stride:
        raise InvalidData(f"not the header of a sign delta: {bytes(data[: HEADER.size])!r}")
    selection = Selection(stride, offset)
    num_bytes = selection.count_bytes(num_coordinates)
    if len(data) != num_bytes:
        raise InvalidData(f"a sign delta of this run with the stride {stride} has {num_bytes} bytes, got {len(data)}")
    groups = np.frombuffer(data, np.uint8)[HEADER.size :].reshape(-1, GROUP_BYTES)
    return SignDelta(num_coordinates, selection, groups)
