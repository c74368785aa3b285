"""NumPy reference implementation of the delta kernels (see `delta`).

Each function has the same arguments and results as its compiled counterpart.

Shapes: A coordinates, K sent values.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates.chunks import Integers, compute_chunk_sizes
from spikemesh.errors import InvalidData
from spikemesh.kernels.delta.codes import (
    GROUP_VALUES,
    MAX_SCALE,
    SCALE_UNITS,
    Levels,
    decode_fixed_point,
    num_groups,
    unpack_codes,
)
from spikemesh.kernels.delta.positions_reference import (
    FULL,
    NOT_CANONICAL,
    Bytes,
    Positions,
    decode_chunk,
    encode_chunk,
    encode_positions,
)

__all__ = ["accumulate", "decode_sections", "encode_positions", "quantize", "select_largest"]

SCALE_CANDIDATES = (0, -1, 1, -2, -3)
"""Scale bytes to try, as offsets from the smallest scale that covers a group's largest value.

The candidate with the lowest squared error wins, and ties go to the earlier one. A smaller scale clips the largest
value but represents the other 63 more precisely.
"""

_BATCH_VALUES = 1 << 16

Floats = npt.NDArray[np.float32]


# ---- top-k selection -------------------------------------------------------------------------------------------------


def select_largest(values: Floats, indices: Integers) -> bool:
    """Write the ascending coordinates of the largest |values| [A] to `indices` [K]. Return False on NaN or inf."""
    magnitudes = np.abs(values)
    if not bool(np.isfinite(magnitudes).all()):
        return False
    num_sent = len(indices)
    threshold = np.partition(magnitudes, len(values) - num_sent)[len(values) - num_sent]
    chosen = magnitudes > threshold
    ties = np.flatnonzero(magnitudes == threshold)
    chosen[ties[: num_sent - int(np.count_nonzero(chosen))]] = True
    indices[:] = np.flatnonzero(chosen)
    return True


# ---- codes and scales ------------------------------------------------------------------------------------------------


def quantize(values: Floats, levels: Levels, nearest: Bytes, shift: int, codes: Bytes, scales: Bytes) -> bool:
    """Write the codes and scales of `values` [K] * 2**shift. Return False if a value exceeds the largest scale."""
    for start in range(0, len(values), _BATCH_VALUES):
        part = values[start : start + _BATCH_VALUES]
        groups = np.pad(part, (0, -len(part) % GROUP_VALUES), "edge").reshape(-1, GROUP_VALUES)
        with np.errstate(over="ignore", under="ignore"):
            steps = np.ldexp(groups, shift)
        covering_scales = np.searchsorted(
            SCALE_UNITS.astype(np.float32), np.abs(steps).max(axis=1) / _max_level(levels)
        )
        if bool((covering_scales > MAX_SCALE).any()):
            return False
        with np.errstate(under="ignore"):
            part_codes, part_scales = _quantize_groups(steps, covering_scales, levels, nearest)
        codes[start : start + len(part)] = part_codes.reshape(-1)[: len(part)]
        scales[start // GROUP_VALUES : start // GROUP_VALUES + len(part_scales)] = part_scales
    return True


def _max_level(levels: Levels) -> np.float32:
    return np.float32(min(-levels[0], levels[-1]))


def _quantize_groups(groups: Floats, covering_scales: Integers, levels: Levels, nearest: Bytes) -> tuple[Bytes, Bytes]:
    """Quantize `groups` [G, 64]. `covering_scales` [G] are the smallest scales that clip no value."""
    floats, units = levels.astype(np.float32), SCALE_UNITS.astype(np.float32)
    best_codes = np.empty(groups.shape, np.uint8)
    best_scales = np.zeros(len(groups), np.uint8)
    best_error = np.full(len(groups), np.inf, np.float32)
    for offset in SCALE_CANDIDATES:
        scales = np.clip(covering_scales + offset, 0, MAX_SCALE)
        unit = units[scales][:, None]
        cells = np.clip(groups * (2 / unit) + 256, 0, 511).astype(np.intp)
        codes = nearest[cells]
        error = _sum_of_squares(floats[codes] * unit - groups)
        better = error < best_error
        best_codes[better], best_scales[better] = codes[better], scales[better].astype(np.uint8)
        best_error[better] = error[better]
    return best_codes, best_scales


def _sum_of_squares(differences: Floats) -> Floats:
    """Sum the squares of each group of 64 in a fixed order.

    Float32 sums depend on their order, and so does the choice between two nearly equal scales. The order is that of
    `einsum` on x86: four partial sums over every fourth square, with each block of 16 visited back to front.
    """
    squares = (differences * differences).reshape(-1, 4, 4, 4)
    total = np.zeros((len(squares), 4), np.float32)
    for block in range(4):
        for quarter in (3, 2, 1, 0):
            total += squares[:, block, quarter]
    error: Floats = (total[:, 0] + total[:, 1]) + (total[:, 2] + total[:, 3])
    return error


# ---- sections --------------------------------------------------------------------------------------------------------


def _split_sections(sections: Bytes, num_sent: Integers, num_bytes: Integers) -> Iterator[tuple[Bytes, Bytes, Bytes]]:
    """Yield the code bytes, position bytes and scale bytes of each chunk."""
    start = 0
    for count, position_bytes, groups in zip(
        num_sent.tolist(), num_bytes.tolist(), num_groups(num_sent).tolist(), strict=True
    ):
        ends = list(itertools.accumulate((-(-count // 2), position_bytes, groups), initial=start))
        codes, positions, scales = (sections[first:last] for first, last in itertools.pairwise(ends))
        yield codes, positions, scales
        start = ends[-1]


def decode_sections(
    forms: Bytes, num_sent: Integers, num_bytes: Integers, sections: Bytes, num_coordinates: int, positions: Positions
) -> bool:
    """Write the positions of the chunks that do not send every value. Raise `InvalidData` for a bad section."""
    offset = 0
    for form, count, size, (codes, data, scales) in zip(
        forms.tolist(),
        num_sent.tolist(),
        compute_chunk_sizes(num_coordinates).tolist(),
        _split_sections(sections, num_sent, num_bytes),
        strict=True,
    ):
        if len(scales) and int(scales.max()) > MAX_SCALE:
            raise InvalidData(f"a scale byte must be at most {MAX_SCALE}, got {scales.max()}")
        local = decode_chunk(form, data, count, size)
        canonical_form, encoded = encode_chunk(local, size)
        if canonical_form != form or encoded.tobytes() != data.tobytes() or (count % 2 and codes[-1] >> 4):
            raise InvalidData(NOT_CANONICAL)
        if form != FULL:
            positions[offset : offset + count] = local
            offset += count
    return True


def accumulate(
    num_sent: Integers,
    num_bytes: Integers,
    num_coordinates: int,
    positions: Positions,
    sections: Bytes,
    levels: Levels,
    weight: int,
    before: Sequence[Integers],
    after: Sequence[Integers],
) -> bool:
    """Compute `after = before + weight * level * unit` for each chunk that has sent values.

    Returns:
        False if a position or scale is out of range or the positions are not strictly ascending. The contents of
        `after` are then undefined.
    """
    offset, accumulators = 0, zip(before, after, strict=True)
    for count, size, (codes, _, scales) in zip(
        num_sent.tolist(),
        compute_chunk_sizes(num_coordinates).tolist(),
        _split_sections(sections, num_sent, num_bytes),
        strict=True,
    ):
        if not count:
            continue
        indices: slice | Positions = slice(None)
        if count != size:
            indices = positions[offset : offset + count]
            offset += count
            if indices[-1] >= size or (indices[1:] <= indices[:-1]).any():
                return False
        if int(scales.max()) > MAX_SCALE:
            return False
        old, new = next(accumulators)
        if new is not old:
            np.copyto(new, old)
        values = decode_fixed_point(unpack_codes(codes, count), scales, levels, np.array([count]))
        new[indices] += values * np.int64(weight)
    return True
