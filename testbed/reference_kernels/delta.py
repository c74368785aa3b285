"""NumPy reference implementation of the kernels that process deltas (sparse 4-bit weight updates).

Each function has the same arguments and results as its compiled counterpart. `spikemesh.kernels.delta.delta` documents
the arguments.

A *coordinate* is an index into the flat parameter vector, and a *chunk* is a block of consecutive coordinates. A delta
has values for only some coordinates. These are its *sent* values, and a *position* is the index of a sent value within
its chunk.

Each sent value is the integer `level * unit`. The value's 4-bit *code* selects the level from the codebook `levels`.
The sent values of a chunk are split into *groups* of up to 64, and each group has one *scale* byte that encodes its
unit. An encoded delta has one *section* per chunk, which holds that chunk's codes, positions and scales.

Shapes: A coordinates, K sent values, G groups.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.delta.codes import (
    GROUP_VALUES,
    MAX_SCALE,
    SCALE_UNITS,
    Levels,
    decode_fixed_point,
    num_groups,
    unpack_codes,
)
from spikemesh.utils.coordinates.chunks import Integers, compute_chunk_sizes
from testbed.reference_kernels.positions import (
    FULL,
    NOT_CANONICAL,
    Bytes,
    MalformedSection,
    Positions,
    decode_chunk,
    encode_chunk,
    encode_positions,  # noqa: F401  The compiled module has it too.
)

SCALE_CANDIDATES = (0, -1, 1, -2, -3)
"""Scale bytes to try, as offsets from the smallest scale that does not clip a group's largest value.

The candidate with the lowest squared error wins, and ties go to the earlier one. A smaller scale clips the largest
value but represents the other 63 more precisely.
"""

_BATCH_VALUES = 1 << 16

Floats = npt.NDArray[np.float32]


# ---- top-k selection -------------------------------------------------------------------------------------------------


def count_magnitudes(values: Floats, histogram: Integers) -> None:
    """Count `values` [A] by the upper 16 bits of their magnitudes."""
    histogram += np.bincount(np.abs(values).view(np.uint32) >> 16, minlength=len(histogram))


def sum_squares(values: Floats) -> float:
    """Unlike the other references, this one may round differently from the kernel."""
    return float(np.square(values, dtype=np.float64).sum())


def select_largest(values: Floats, indices: Integers) -> bool:
    """Write the coordinates of the K largest magnitudes in `values` [A] to `indices` [K], in ascending order.

    Returns:
        False if any value is NaN or infinite.
    """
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
    """Quantize `values` [K] * 2**shift into `codes` and `scales`.

    `nearest` is the lookup table for rounding: a value of `x * unit` gets the code `nearest[floor(2 * x) + 256]`.

    Returns:
        False if a value is too large to represent even with the largest unit.
    """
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
    floats = levels.astype(np.float32)
    units = SCALE_UNITS.astype(np.float32)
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
        best_codes[better] = codes[better]
        best_scales[better] = scales[better].astype(np.uint8)
        best_error[better] = error[better]
    return best_codes, best_scales


def _sum_of_squares(differences: Floats) -> Floats:
    """Sum the squares of each group of 64 in a fixed order.

    The rounding of a float32 sum depends on the order of its terms. If two candidate scales have nearly equal errors,
    that rounding can decide which scale is chosen. This function therefore adds in the same order as the compiled
    kernel. It keeps four partial sums, each over every fourth square, and visits each block of 16 squares from back to
    front.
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
) -> None:
    """Validate `sections` and write the decoded `positions`.

    For each chunk, `forms` identifies the position encoding, `num_sent` counts the sent values, and `num_bytes` is the
    size of the encoded positions. Chunks that send every value add nothing to `positions`.

    Raises:
        MalformedSection: If a section is malformed or does not use the shortest encoding.
    """
    offset = 0
    sizes = compute_chunk_sizes(num_coordinates)
    for chunk, (codes, data, scales) in enumerate(_split_sections(sections, num_sent, num_bytes)):
        form = int(forms[chunk])
        count = int(num_sent[chunk])
        try:
            _check_values(codes, scales, count)
            local = _decode_canonical_positions(form, data, count, int(sizes[chunk]))
        except MalformedSection as error:
            raise MalformedSection(f"chunk {chunk} of the delta is malformed: {error}") from None
        if form != FULL:
            positions[offset : offset + count] = local
            offset += count


def _check_values(codes: Bytes, scales: Bytes, count: int) -> None:
    if count % 2 and codes[-1] >> 4:
        raise MalformedSection(f"the unused half of the last code byte must be 0, got {codes[-1] >> 4}")
    too_large = scales[scales > MAX_SCALE]
    if len(too_large):
        raise MalformedSection(f"a scale byte must be at most {MAX_SCALE}, got {too_large[0]}")


def _decode_canonical_positions(form: int, data: Bytes, count: int, size: int) -> Integers:
    is_longer_than_bitmap = len(data) > -(-size // 8)
    if form != FULL and (count == size or is_longer_than_bitmap):
        raise MalformedSection(NOT_CANONICAL)
    positions = decode_chunk(form, data, count, size)
    canonical_form, encoded = encode_chunk(positions, size)
    if canonical_form != form or encoded.tobytes() != data.tobytes():
        raise MalformedSection(NOT_CANONICAL)
    return positions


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
    """Add a delta to running sums: `after = before + weight * level * unit` at each sent value.

    `before` and `after` hold one int64 array for each chunk that has sent values.

    Returns:
        False if a position or scale is out of range or the positions are not strictly ascending. The contents of
        `after` are then undefined.
    """
    offset = 0
    accumulators = zip(before, after, strict=True)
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
