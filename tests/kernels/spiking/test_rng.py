"""Test that the random number generator is reproducible on every implementation and has the right distribution."""

from __future__ import annotations

import hashlib
import zlib
from statistics import NormalDist

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.kernels.spiking.rng import MAX_SEED, sample_normals
from spikemesh.lm.model import ModelConfig
from tests.kernels.implementations import ALL, using
from tests.support.reference_kernels.rng import inverse_normal_cdf, philox, portable_log

SEEDS = st.one_of(st.integers(0, 3), st.integers(0, MAX_SEED))
COUNTS = st.one_of(st.integers(0, 70), st.integers(0, 3000))


@pytest.mark.parametrize(
    ("key", "counter", "block"),
    [
        (0, [0, 0, 0, 0], "6627e8d5 e169c58d bc57ac4c 9b00dbd8"),
        (MAX_SEED, [0xFFFFFFFF] * 4, "408f276d 41c83b0e a20bc7c6 6d5451fd"),
        (
            0x299F31D0A4093822,
            [0x243F6A88, 0x85A308D3, 0x13198A2E, 0x03707344],
            "d16cfe09 94fdcceb 5001e420 24126ea1",
        ),
    ],
)
def test_the_generator_is_philox(key: int, counter: list[int], block: str) -> None:
    """Use the known-answer vectors published with Philox (Random123, kat_vectors)."""
    first, second, third, fourth = (np.array([word], np.uint64) for word in counter)
    words = philox(key, (first, second, third, fourth))
    assert " ".join(f"{word:08x}" for word in words[0].tolist()) == block


@given(SEEDS, st.sampled_from(["a", "head.weight"]), st.integers(0, 9), st.integers(0, 5), COUNTS)
def test_implementations_give_identical_samples(seed: int, tensor: str, first: int, num_rows: int, count: int) -> None:
    results = set()
    for name in ALL:
        with using(name):
            normals = sample_normals(seed, tensor, range(first, first + num_rows), count=count, std=0.3, num_threads=2)
        assert normals.shape == (num_rows, count)
        results.add(normals.tobytes())
    assert len(results) == 1


@pytest.mark.parametrize("name", ALL)
def test_golden_samples(name: str) -> None:
    """A run is identified by its initial weights, so this digest must never change."""
    with using(name):
        normals = sample_normals(7, "blocks.0.w_in.weight", range(50), count=143, std=0.5)
    assert hashlib.sha256(normals.tobytes()).hexdigest()[:16] == "dd05cceb16c4d438"


@pytest.mark.parametrize("name", ALL)
def test_rows_can_be_sampled_independently(name: str) -> None:
    with using(name):
        normals = sample_normals(1, "x", range(3, 9), count=7, std=1.0)
        for index, row in enumerate(range(3, 9)):
            assert np.array_equal(sample_normals(1, "x", range(row, row + 1), count=7, std=1.0)[0], normals[index])
    assert len({row.tobytes() for row in normals}) == 6


@pytest.mark.parametrize("name", ALL)
def test_samples_depend_on_seed_and_tensor_name(name: str) -> None:
    with using(name):
        samples = {
            sample_normals(seed, tensor, range(1), count=50, std=1.0).tobytes()
            for seed in (0, 1, 1 << 32, MAX_SEED)
            for tensor in ("x", "y")
        }
    assert len(samples) == 8


def test_inverse_normal_cdf_is_accurate() -> None:
    edges = [0, 1, 2, 1 << 20, 322122546, 322122547, (1 << 31) - 1, 1 << 31, 3972844748, 3972844749, (1 << 32) - 1]
    words = np.array([*edges, *range(0, 1 << 32, 99_999_999)], np.uint64)
    exact = [NormalDist().inv_cdf((word + 0.5) / 2**32) for word in words.tolist()]
    np.testing.assert_allclose(inverse_normal_cdf(words), exact, rtol=3e-7, atol=3e-7)
    assert np.array_equal(inverse_normal_cdf(words), -inverse_normal_cdf(np.uint64(0xFFFFFFFF) - words))
    x = np.array([2.0**-33, 0.01, 0.5, 0.70710678, 0.7072, 0.999999])
    np.testing.assert_allclose(portable_log(x), np.log(x), rtol=1e-9)


def test_normals_have_the_expected_moments() -> None:
    values = sample_normals(2, "x", range(400), count=500, std=0.5).astype(np.float64) / 0.5
    size = values.size
    assert abs(values.mean()) < 3 / size**0.5
    assert abs((values**2).mean() - 1) < 3 * (2 / size) ** 0.5
    assert abs((values**4).mean() - 3) < 3 * (96 / size) ** 0.5


def test_tensor_name_hashes_do_not_collide_in_the_largest_model() -> None:
    graph = ModelConfig(num_layers=64, fast_weight_heads=1, column_embedding=True).graph
    names = list(graph.tensor_shapes) + [f"{name}.shuffle" for name in graph.populations]
    assert len({zlib.crc32(name.encode()) for name in names}) == len(names)


@pytest.mark.parametrize("name", ALL)
def test_rejects_invalid_arguments(name: str) -> None:
    with using(name):
        for seed in (-1, MAX_SEED + 1):
            with pytest.raises(ValueError, match="expected a seed"):
                sample_normals(seed, "x", range(1), count=1, std=1.0)
        with pytest.raises(ValueError, match="consecutive rows"):
            sample_normals(0, "x", range(0, 4, 2), count=1, std=1.0)
