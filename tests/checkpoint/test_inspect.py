"""Tests for `inspect`: counts, value ranges, non-finite values, and the sources of a merged file."""

from __future__ import annotations

import math
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.checkpoint import TensorReport, inspect, merge
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.kernels import ALL_DTYPES
from tests.checkpoint import reference
from tests.checkpoint.conftest import temp_folder
from tests.checkpoint.files import Raw, f32, i64, write_safetensors
from tests.checkpoint.strategies import FLOATS, SHAPES, raws


def inspect_tensors(path: Path) -> dict[str, TensorReport]:
    return {tensor.name: tensor for tensor in inspect(path).tensors}


@given(st.data(), st.sampled_from(FLOATS), st.sampled_from(SHAPES))
def test_counts_and_ranges(data: st.DataObject, element: str, shape: tuple[int, ...]) -> None:
    raw = data.draw(raws(element, shape))
    numbers = reference.decode(element, raw.data)
    with temp_folder() as folder:
        stats = inspect_tensors(write_safetensors(folder / "a.safetensors", {"w": raw}))["w"]
    assert (stats.dtype, stats.shape, stats.num_elements) == (element, shape, len(numbers))
    assert stats.num_nonzero == sum(number != 0 for number in numbers)
    assert stats.density == (stats.num_nonzero / len(numbers) if numbers else 0)
    assert stats.num_non_finite == 0
    assert Fraction(stats.smallest) == min(numbers, default=0)
    assert Fraction(stats.largest) == max(numbers, default=0)


@pytest.mark.parametrize("element", FLOATS)
def test_non_finite_values_are_counted_but_not_in_range(folder: Path, element: str) -> None:
    float_format = reference.FORMATS[element]
    sign = 1 << (8 * float_format.num_bytes - 1)
    bits = [float_format.nearest(Fraction(-2)), sign - 1, sign | (sign - 1), float_format.nearest(Fraction(3)), 0]
    if element != "F8_E4M3":  # which has no infinity
        bits.append(sign | (float_format.largest + 1))
    raw = Raw(element, (len(bits),), b"".join(x.to_bytes(float_format.num_bytes, "little") for x in bits))
    all_nan = Raw(element, (1,), (sign - 1).to_bytes(float_format.num_bytes, "little"))
    path = write_safetensors(folder / "a.safetensors", {"w": raw, "nothing": all_nan})
    stats = inspect_tensors(path)
    assert stats["w"].num_non_finite == len(bits) - 3
    assert (stats["w"].smallest, stats["w"].largest) == (-2, 3)
    assert (stats["nothing"].smallest, stats["nothing"].largest) == (0, 0)
    assert inspect(path).num_non_finite == len(bits) - 2


@pytest.mark.parametrize("element", sorted(name for name, element in ALL_DTYPES.items() if element.kind == "int"))
def test_integer_ranges(folder: Path, element: str) -> None:
    dtype = np.dtype({"U": "<u", "I": "<i"}[element[0]] + str(ALL_DTYPES[element].size_bytes))
    low = np.iinfo(dtype).min
    high = np.iinfo(dtype).max
    raw = Raw(element, (4,), np.array([0, low, high, 1], dtype).tobytes())
    stats = inspect_tensors(write_safetensors(folder / "a.safetensors", {"n": raw}))["n"]
    assert (stats.smallest, stats.largest) == (float(low), float(high))
    assert stats.num_nonzero == (3 if low else 2)


def test_totals_over_tiles_and_threads(folder: Path) -> None:
    count = CHUNK_BYTES // 4 * 3 + 5
    data = np.zeros(count, "<f4")
    data[::7] = 1
    data[[0, count // 2, count - 1]] = [math.inf, -5, 9]
    raw = Raw("F32", (count,), data.tobytes())
    path = write_safetensors(folder / "a.safetensors", {"w": raw, "n": i64(1, 0), "e": f32()})
    reports = [inspect(path, num_threads=threads) for threads in (1, 3)]
    assert reports[0] == reports[1]
    report = reports[0]
    assert report.num_elements == count + 2
    assert report.num_nonzero == np.count_nonzero(data) + 1
    assert report.num_non_finite == 1
    assert report.size_bytes == 4 * count + 16
    assert report.density == report.num_nonzero / report.num_elements
    assert [tensor.name for tensor in report.tensors] == ["e", "n", "w"]
    assert (report.tensors[2].smallest, report.tensors[2].largest) == (-5, 9)
    assert report.recipe is None and not report.unchanged


def test_merged_file_reports_its_sources_and_any_modification(folder: Path) -> None:
    paths = [write_safetensors(folder / f"{i}.safetensors", {"w": f32(i, 2)}) for i in (1, 5)]
    out = merge(paths, out=folder / "out.safetensors", weights=[1, 3], dtype="bf16").out
    report = inspect(out)
    assert report.recipe is not None and report.unchanged
    assert (report.recipe.method, report.recipe.dtype) == ("active-mean", "bf16")
    weights = {source.content_hash: source.weight for source in report.sources}
    assert weights == {inspect(paths[0]).content_hash: 1, inspect(paths[1]).content_hash: 3}

    data = bytearray(out.read_bytes())
    data[-1] ^= 1
    out.write_bytes(data)
    report = inspect(out)
    assert report.recipe is not None and not report.unchanged
