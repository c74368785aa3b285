"""Tests for chunks, the tensor table, and Merkle roots."""

from __future__ import annotations

import numpy as np
import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.utils.coordinates import (
    CHUNK_COORDINATES,
    LrMultiplier,
    TensorSpec,
    compute_chunk_sizes,
    compute_merkle_root,
    count_chunks,
    divide_by_lr,
    find_chunk_bounds,
    get_initial_shapes,
    multiply_by_lr,
)


def make_hashes(num_hashes: int) -> list[bytes]:
    return [blake3(b"%d" % n).digest() for n in range(num_hashes)]


@given(st.integers(1, 70), st.data())
def test_merkle_root_depends_on_every_leaf(num_hashes: int, data: st.DataObject) -> None:
    leaves = make_hashes(num_hashes)
    root = compute_merkle_root(leaves)
    leaves[data.draw(st.integers(0, num_hashes - 1))] = blake3(b"another").digest()
    assert compute_merkle_root(leaves) != root


def test_merkle_root_depends_on_number_of_leaves() -> None:
    """Inner nodes cannot pass for leaves, because the root includes the number of leaves."""
    four = make_hashes(4)
    pairs = [blake3(four[0] + four[1]).digest(), blake3(four[2] + four[3]).digest()]
    assert compute_merkle_root(four) != compute_merkle_root(pairs)
    assert len({compute_merkle_root(make_hashes(num_hashes)) for num_hashes in range(1, 40)}) == 39
    with pytest.raises(ValueError, match="at least one"):
        compute_merkle_root([])


def test_golden_merkle_root() -> None:
    assert (
        compute_merkle_root(make_hashes(5)).hex() == "12653da30902cc2e89a6ed56acc73364a6bb1b3844960e65ab54d0f1fdf98749"
    )


@pytest.mark.parametrize("num_coordinates", [1, CHUNK_COORDINATES, CHUNK_COORDINATES + 1, 5 * CHUNK_COORDINATES - 3])
def test_chunks_partition_the_coordinates(num_coordinates: int) -> None:
    sizes = compute_chunk_sizes(num_coordinates)
    assert len(sizes) == count_chunks(num_coordinates) and sizes.sum() == num_coordinates and sizes.min() > 0
    indices = np.arange(0, num_coordinates, 7)
    counts = np.bincount(indices // CHUNK_COORDINATES, minlength=len(sizes))
    assert np.array_equal(np.diff(find_chunk_bounds(indices, num_coordinates)), counts)
    with pytest.raises(ValueError, match="at least one coordinate"):
        compute_chunk_sizes(0)


def test_initial_shapes_include_weights_and_masks() -> None:
    shapes = get_initial_shapes([TensorSpec("a", (3, 5), 7, True), TensorSpec("b", (4,), 4, False)])
    assert shapes == {"theta0": (np.float32, (11,)), "mask.a": (np.uint8, (2,))}


@given(st.integers(0, 20), st.integers(0, 20))
def test_learning_rates_apply_to_any_span_and_zero_freezes(start: int, length: int) -> None:
    multipliers = [LrMultiplier(slice(3, 8), 0.25), LrMultiplier(slice(8, 15), 0.0), LrMultiplier(slice(20, 30), 2.0)]
    span = slice(start, start + length)
    factors = np.repeat([1, 0.25, 0, 1, 2, 1], [3, 5, 7, 5, 10, 10])[span]
    values = np.arange(1, 41, dtype=np.float32)[span]
    values.flags.writeable = False
    product = multiply_by_lr(values, span, multipliers)
    assert product.dtype == np.float32 and np.array_equal(product, values * factors)
    assert np.array_equal(divide_by_lr(product, span, multipliers), values * (factors != 0))
