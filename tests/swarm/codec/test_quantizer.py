"""Tests for top-k selection, the codebooks and 4-bit quantization."""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from spikemesh.kernels.delta.codes import GROUP_VALUES, MAX_SCALE, SCALE_UNITS, decode_fixed_point
from spikemesh.swarm import codec
from spikemesh.swarm.codec import DENSE, TOP_K, Codebook, TiledTopK
from spikemesh.swarm.codec.quantizer import CODEBOOKS
from spikemesh.swarm.crdt import FIXED_POINT_BITS
from testbed.deltas import select_top_k
from tests.swarm.codec import fit_codebooks

EXPONENT = -26

Floats = npt.NDArray[np.float32]
Bytes = npt.NDArray[np.uint8]


def quantize(values: Floats, codebook: Codebook, fixed_point_exponent: int) -> tuple[Bytes, Bytes]:
    """Quantize the values as if they all belonged to one chunk."""
    return codec.quantize(values, np.array([len(values)]), codebook, fixed_point_exponent)


def dequantize(codes: Bytes, scales: Bytes, codebook: Codebook, fixed_point_exponent: int) -> Floats:
    return codec.dequantize(codes, scales, np.array([len(codes)]), codebook, fixed_point_exponent)


def relative_error(values: Floats, codebook: Codebook) -> float:
    codes, scales = quantize(values, codebook, EXPONENT)
    return float(np.linalg.norm(dequantize(codes, scales, codebook, EXPONENT) - values) / np.linalg.norm(values))


@settings(max_examples=100, derandomize=True, deadline=None)
@given(
    hnp.arrays(np.float32, st.integers(0, 200), elements=st.sampled_from([0.0, -0.0, 1.0, -1.0, 2.0, -2.0, 0.5])),
    st.floats(0.01, 1.0),
)
def test_top_k_is_a_stable_sort_by_magnitude(values: Floats, density: float) -> None:
    num_sent = math.ceil(density * len(values))
    expected = sorted(sorted(range(len(values)), key=lambda i: (-abs(values[i]), i))[:num_sent])
    indices = select_top_k(values, density)
    assert indices.dtype == np.int64
    assert indices.tolist() == expected
    if len(values):
        top_k = TiledTopK(density)
        top_k.count(values)
        assert top_k.select(values).tolist() == expected


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_top_k_rejects_values_that_are_not_finite(bad: float) -> None:
    values = np.array([1, bad], np.float32)
    top_k = TiledTopK(0.5)
    top_k.count(values)
    with pytest.raises(ValueError, match="finite"):
        top_k.select(values)


@pytest.mark.parametrize("codebook", CODEBOOKS.values(), ids=lambda t: t.name)
def test_lookup_table_holds_nearest_codes(codebook: Codebook) -> None:
    cells = (np.arange(512) - 255.5) / 2
    for cell, code in zip(cells, codebook.nearest_codes, strict=True):
        assert abs(codebook.levels[code] - cell) == min(abs(level - cell) for level in codebook.levels)


@pytest.mark.long
@pytest.mark.parametrize(
    ("codebook", "density", "symmetric"),
    [(TOP_K, fit_codebooks.TOPK_FRACTION, True), (DENSE, 1.0, False)],
    ids=["topk", "dense"],
)
def test_refitting_reproduces_codebooks(codebook: Codebook, density: float, symmetric: bool) -> None:
    blocks = fit_codebooks.make_training_blocks(density)
    refitted_levels = fit_codebooks.fit(blocks, np.array(codebook.levels, float), symmetric=symmetric, iterations=2)
    assert np.abs(np.array(refitted_levels) - codebook.levels).max() <= 1


@pytest.mark.parametrize(
    ("kind", "density", "codebook", "bound"),
    [
        ("gaussian", 0.25, TOP_K, 0.050),
        ("gaussian", 1 / 64, TOP_K, 0.048),
        ("laplace", 0.25, TOP_K, 0.070),
        ("laplace", 1 / 64, TOP_K, 0.048),
        ("mixture", 0.25, TOP_K, 0.100),
        ("mixture", 1 / 64, TOP_K, 0.055),
        ("gaussian", 1.0, DENSE, 0.090),
        ("laplace", 1.0, DENSE, 0.102),
    ],
)
def test_relative_error(kind: str, density: float, codebook: Codebook, bound: float) -> None:
    values = fit_codebooks.draw_samples(kind, 1 << 17, seed=7) * np.float32(1e-3)
    error = relative_error(values[select_top_k(values, density)], codebook)
    assert 0.8 * bound < error < bound


@pytest.mark.long
@pytest.mark.parametrize("codebook", CODEBOOKS.values(), ids=lambda t: t.name)
def test_scale_is_nearly_optimal(codebook: Codebook) -> None:
    values = fit_codebooks.draw_samples("gaussian", GROUP_VALUES * 100, seed=3) * np.float32(1e-3)
    top_values = values if codebook is DENSE else values[select_top_k(values, 0.25)]
    top_values = top_values[: len(top_values) // GROUP_VALUES * GROUP_VALUES].reshape(-1, GROUP_VALUES)
    codes, scales = quantize(top_values.reshape(-1), codebook, EXPONENT)
    squared_error = ((dequantize(codes, scales, codebook, EXPONENT).reshape(top_values.shape) - top_values) ** 2).sum()
    steps = np.float64(top_values) * 2.0**-EXPONENT
    levels = np.array(codebook.levels)
    best = [
        min((np.abs(row[:, None] / unit - levels).min(1) ** 2).sum() * float(unit) ** 2 for unit in SCALE_UNITS)
        for row in steps
    ]
    assert squared_error <= 1.03 * sum(best) * 4.0**EXPONENT


@settings(max_examples=60, derandomize=True, deadline=None)
@given(hnp.arrays(np.float32, st.integers(0, 200), elements=st.floats(-1.5, 1.5, width=32)))
def test_quantize_is_bounded_and_dequantize_is_exact(values: Floats) -> None:
    for codebook in CODEBOOKS.values():
        codes, scales = quantize(values, codebook, EXPONENT)
        assert codes.shape == values.shape and scales.shape == (-(-len(values) // GROUP_VALUES),)
        assert (codes < 16).all() and (scales <= MAX_SCALE).all()
        fixed_point = decode_fixed_point(codes, scales, codebook.level_array, np.array([len(codes)]))
        assert (np.abs(fixed_point.astype(np.int64)) < 1 << FIXED_POINT_BITS).all()
        exact = fixed_point.astype(np.float64) * 2.0**EXPONENT
        assert (dequantize(codes, scales, codebook, EXPONENT) == exact).all()
        again_codes, again_scales = quantize(values.copy(), codebook, EXPONENT)
        assert (codes == again_codes).all() and (scales == again_scales).all()


def test_largest_representable_value() -> None:
    largest = math.ldexp(127 * 15 * 2**16, EXPONENT)
    codes, scales = quantize(np.array([largest, -largest], np.float32), TOP_K, EXPONENT)
    assert codes.tolist() == [15, 0] and scales.tolist() == [MAX_SCALE]
    with pytest.raises(ValueError, match="larger fixed_point_exponent"):
        quantize(np.array([largest * 1.01], np.float32), TOP_K, EXPONENT)
    with pytest.raises(ValueError, match="larger fixed_point_exponent"):
        quantize(np.array([3e38], np.float32), DENSE, EXPONENT)
    for bad in (np.nan, np.inf):
        with pytest.raises(ValueError, match="finite"):
            quantize(np.array([bad], np.float32), DENSE, EXPONENT)


def test_tiny_values_get_smallest_scale() -> None:
    tiny = np.full(64, math.ldexp(1.0, EXPONENT), np.float32)
    codes, scales = quantize(tiny, DENSE, EXPONENT)
    assert scales.tolist() == [0] and dequantize(codes, scales, DENSE, EXPONENT).tolist() == [0.0] * 64
    codes, scales = quantize(tiny, TOP_K, EXPONENT)
    assert scales.tolist() == [0] and set(codes.tolist()) == {8}
    assert quantize(np.zeros(64, np.float32), DENSE, EXPONENT)[1].tolist() == [0]


def test_codebook_requires_sixteen_ascending_levels() -> None:
    for levels in (range(15), [*range(15), 128], [0, 0, *range(2, 16)], range(15, -1, -1)):
        with pytest.raises(ValueError):
            Codebook("bad", tuple(levels))


def test_chunks_are_quantized_independently() -> None:
    """Scale groups never span a chunk boundary."""
    rng = np.random.default_rng(4)
    num_sent = np.array([70, 0, 1, 64, 129])
    parts = [rng.standard_normal(count).astype(np.float32) * np.float32(1e-3) for count in num_sent]
    codes, scales = codec.quantize(np.concatenate(parts), num_sent, TOP_K, EXPONENT)
    per_chunk = [quantize(part, TOP_K, EXPONENT) for part in parts]
    assert codes.tobytes() == b"".join(part.tobytes() for part, _ in per_chunk)
    assert scales.tobytes() == b"".join(part.tobytes() for _, part in per_chunk)
    values = codec.dequantize(codes, scales, num_sent, TOP_K, EXPONENT)
    assert values.tobytes() == b"".join(dequantize(*part, TOP_K, EXPONENT).tobytes() for part in per_chunk)


@pytest.mark.parametrize("codebook", [TOP_K, DENSE])
def test_compress_sends_the_selected_values(codebook: Codebook) -> None:
    values = np.random.default_rng(0).uniform(0.05, 0.1, 1000).astype(np.float32)
    delta = codec.compress(values, np.arange(250), codebook, -26)
    assert delta.indices.tolist() == [*range(250)]
    np.testing.assert_allclose(delta.dequantize(-26), values[:250], rtol=0.2)
