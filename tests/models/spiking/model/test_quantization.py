"""Tests that quantized tensors have the declared layout and stay close to the weights."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from spikemesh.kernels.spiking.quantization import WeightDType, pack_int4, quantize_blocks, quantize_rows, unpack_int4
from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.model import ModelConfig
from spikemesh.models.spiking.model.quantization import (
    QuantizedTensor,
    WeightFormat,
    dequantize_tensor,
    get_stored_shapes,
    quantize_tensor,
)
from tests.models.spiking.model.conftest import CONFIGS, FULL_CONFIG


@pytest.mark.parametrize("config", [*CONFIGS.values(), FULL_CONFIG.replace(d_ff=68)])
@pytest.mark.parametrize(("weight_format", "tolerance"), [("float", 0), ("int8", 0.01), ("int4", 0.15)])
def test_tensors_have_the_stored_shapes_and_round_trip(
    config: ModelConfig, weight_format: WeightFormat, tolerance: float
) -> None:
    layout = config.layout
    rng = np.random.default_rng(0)
    arrays = {}
    for name, shape in layout.compact_shapes.items():
        values = rng.standard_normal(shape, np.float32)
        tensor = quantize_tensor(layout, name, values, weight_format)
        is_quantized = isinstance(tensor, QuantizedTensor)
        arrays |= {name: tensor.values, f"{name}.scale": tensor.scale} if is_quantized else {name: tensor}
        restored = dequantize_tensor(layout, name, tensor)
        assert restored.dtype == np.float32 and restored.shape == shape
        assert np.linalg.norm(restored - values) <= tolerance * np.linalg.norm(values)
    assert {key: (array.dtype, array.shape) for key, array in arrays.items()} == get_stored_shapes(
        layout, weight_format
    )


@pytest.mark.parametrize(("weight_format", "limit"), [("float", 360e6), ("int8", 100e6), ("int4", 60e6)])
def test_1b_fits_the_promised_file_sizes(weight_format: WeightFormat, limit: float) -> None:
    stored = get_stored_shapes(load_preset("sparse-1b").model.layout, weight_format)
    assert sum(dtype.itemsize * np.prod(shape) for dtype, shape in stored.values()) < limit


@given(hnp.arrays(np.float32, hnp.array_shapes(min_dims=2, max_dims=2), elements=st.floats(-4, 4, width=32)))
def test_rows_round_to_nearest_and_keep_their_largest_weight(table: npt.NDArray[np.float32]) -> None:
    tensor = quantize_rows(table)
    for row, row_integers, scale in zip(table, tensor.values, tensor.scale.astype(np.float64), strict=True):
        assert np.all(np.abs(row_integers * scale - row) <= scale * 0.50001 + 1e-37)
        largest = np.abs(row_integers * scale).max(initial=0)
        assert largest == pytest.approx(np.abs(row).max(initial=0), rel=1e-6, abs=1e-37)


def test_clipping_4_bit_blocks_beats_absmax_scaling() -> None:
    blocks = np.random.default_rng(0).laplace(size=(2, 3000, 25)).astype(np.float32)
    tensor = quantize_blocks(blocks, WeightDType.INT4)
    errors = np.square(tensor.unpack(25) * tensor.scale[:, None] - blocks).sum(axis=1)
    scale = np.abs(blocks).max(axis=1, keepdims=True) / 7
    absmax_errors = np.square(np.rint(blocks / scale) * scale - blocks).sum(axis=1)
    assert (errors < absmax_errors).all() and errors.sum() < 0.6 * absmax_errors.sum()


@given(hnp.arrays(np.int8, hnp.array_shapes(max_dims=3), elements=st.integers(-8, 7)))
def test_int4_packing_round_trips(integers: npt.NDArray[np.int8]) -> None:
    assert np.array_equal(unpack_int4(pack_int4(integers), integers.shape[-1]), integers)


def test_int4_layout_is_that_of_the_file_format() -> None:
    assert pack_int4(np.array([1, 2, -1, 4, -8], np.int8)).tobytes() == bytes([0x41, 0x82, 0x0F])
