"""Tests for reading and writing safetensors files."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from safetensors import numpy as safetensors_numpy

from spikemesh.errors import InvalidData
from spikemesh.swarm.codec import check_tensors, open_vectors, read_metadata, view_weights, write_tensors
from spikemesh.swarm.codec.tensors import DTYPES

Tensors = dict[str, npt.NDArray[Any]]


def make_tensors() -> Tensors:
    rng = np.random.default_rng(0)
    tensors: Tensors = {
        name: rng.integers(0, 2, (3, 5)).astype(dtype)
        for name, dtype in sorted(DTYPES.items(), key=lambda item: hash(item))
    }
    return {**tensors, "scalar": np.array(3, np.int64), "none": np.empty((0, 4), np.float32), "é": np.ones(1, np.int8)}


def test_round_trip() -> None:
    tensors = make_tensors()
    result = view_weights(write_tensors(tensors))
    assert result.keys() == tensors.keys()
    for name, array in tensors.items():
        assert result[name].dtype == (np.float32 if name == "F16" else array.dtype)
        assert np.array_equal(result[name], array)


def test_bytes_are_independent_of_order_and_memory_layout() -> None:
    tensors = make_tensors()
    data = write_tensors(tensors)
    strided = {name: np.repeat(array, 2, axis=-1)[..., ::2] if array.ndim else array for name, array in tensors.items()}
    assert write_tensors(dict(reversed(strided.items()))) == data
    assert write_tensors({"F32": np.asfortranarray(tensors["F32"])}) == write_tensors({"F32": tensors["F32"]})


def test_compatible_with_safetensors_library() -> None:
    tensors = make_tensors()
    data = write_tensors(tensors)
    for result in (safetensors_numpy.load(data), view_weights(safetensors_numpy.save(tensors))):
        assert result.keys() == tensors.keys()
        assert all(np.array_equal(array, tensors[name]) for name, array in result.items())


def test_metadata_is_written_in_order() -> None:
    data = write_tensors({"a": np.zeros(2, np.float32)}, metadata={"z": "1", "digest": "ab"})
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    assert list(header["__metadata__"].items()) == [("digest", "ab"), ("z", "1")]
    assert view_weights(data)["a"].tolist() == [0, 0]
    assert read_metadata(data) == {"digest": "ab", "z": "1"}


def test_metadata_is_read_from_any_writer() -> None:
    array = {"a": np.zeros(2, np.float32)}
    metadata = {"model": '{"é": 1}', "": ""}
    assert read_metadata(safetensors_numpy.save(array, metadata=metadata)) == metadata
    assert read_metadata(write_tensors(array)) == read_metadata(safetensors_numpy.save(array)) == {}
    assert read_metadata(make_file({"__metadata__": None})) == {}  # as MLX writes it


@pytest.mark.parametrize(
    "header",
    [
        b"",
        b"[]",
        b'"__metadata__"',
        b'{"__metadata__":[]}',
        b'{"__metadata__":{"a":1}}',
        b'{"__metadata__":{"a":null}}',
        b'{"__metadata__":{"a":"\xff"}}',
        b"[" * 100_000,
        b'{"__metadata__":{}',
    ],
)
def test_malformed_metadata_is_rejected(header: bytes) -> None:
    good = len(header).to_bytes(8, "little") + header
    longer = (len(header) + 1).to_bytes(8, "little") + header
    for data in (good, longer, good[:7], (1 << 63).to_bytes(8, "little") + header):
        with pytest.raises(InvalidData):
            read_metadata(data)


def test_header_longer_than_file_is_rejected() -> None:
    assert read_metadata((2).to_bytes(8, "little") + b"{}") == {}
    with pytest.raises(InvalidData, match="header length is 3 bytes, but the file has only 10"):
        read_metadata((3).to_bytes(8, "little") + b"{}")


def test_write_rejects_unsupported_dtypes() -> None:
    for array in (np.array(["x"]), np.array([1j]), np.array([None])):
        with pytest.raises(ValueError, match="expected arrays of"):
            write_tensors({"a": array})


def test_vectors_are_read_in_slices_and_checked_for_names_dtypes_and_shapes() -> None:
    data = write_tensors({"theta0": np.arange(3, dtype=np.float32), "mask": np.array([7], np.uint8)})
    expected: dict[str, tuple[npt.DTypeLike, tuple[int, ...]]] = {
        "theta0": (np.float32, (3,)),
        "mask": (np.uint8, (1,)),
    }
    vectors = open_vectors(lambda offset, length: data[offset : offset + length], len(data))
    check_tensors(vectors, expected)
    assert vectors["theta0"][1:].tolist() == [1, 2]
    for change in (
        {"theta0": (np.float32, (4,))},
        {"theta0": (np.float32, (3, 1))},
        {"theta0": (np.float64, (3,))},
        {"more": (np.float32, (3,))},
    ):
        with pytest.raises(InvalidData, match="expected"):
            check_tensors(vectors, {**expected, **change})
    with pytest.raises(InvalidData, match="expected"):
        check_tensors(vectors, {"theta0": (np.float32, (3,))})
    for bad in (b"", data[:20], data[:-1], data + b"0", write_tensors({"matrix": np.zeros((2, 2), np.float32)})):
        with pytest.raises(InvalidData):
            open_vectors(lambda offset, length, bad=bad: bad[offset : offset + length], len(bad))


def make_file(header: object, data: bytes = b"") -> bytes:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + data


def make_entry(dtype: str, shape: list[int], start: int, end: int) -> dict[str, object]:
    return {"dtype": dtype, "shape": shape, "data_offsets": [start, end]}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(8),
        (1 << 63).to_bytes(8, "little") + b"{}",
        make_file(b"{"),
        make_file(b"[]"),
        make_file(b"[" * 100_000),
        make_file(b'{"a":' * 100_000),
        make_file(b"\xff"),
        make_file({"a": make_entry("F32", [1], 0, 4)}),
        make_file({"a": make_entry("F32", [1], 0, 4)}, bytes(5)),
        make_file({"a": make_entry("F32", [2], 0, 4)}, bytes(4)),
        make_file({"a": make_entry("F32", [1], 4, 8)}, bytes(8)),
        make_file({"a": make_entry("F32", [1], 0, 4), "b": make_entry("F32", [1], 0, 4)}, bytes(4)),
        make_file({"a": make_entry("F32", [1], 0, 4), "b": make_entry("F32", [1], 2, 6)}, bytes(6)),
        make_file({"a": make_entry("F32", [-1], 0, 4)}, bytes(4)),
        make_file({"a": make_entry("F32", [1 << 62, 1 << 62], 0, 4)}, bytes(4)),
        make_file({"a": make_entry("F32", [1 << 62, 4, 0], 0, 0)}),
        make_file({"a": make_entry("F32", [1] * 70, 0, 4)}, bytes(4)),
        make_file({"a": make_entry("F33", [1], 0, 4)}, bytes(4)),
        make_file({"a": make_entry("C64", [1], 0, 8)}, bytes(8)),
        make_file({"a": make_entry("BOOL", [2], 0, 2)}, b"\x01\x02"),
        make_file({"a": {"dtype": "F32", "shape": [1]}}, bytes(4)),
        make_file({"__metadata__": {"a": 1}}),
    ],
)
def test_malformed_file_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidData):
        view_weights(data)
