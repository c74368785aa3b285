"""Compare Muon's orthogonalization with a singular value decomposition in float64."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from spikemesh.lm.train.muon import COEFFICIENTS, NUM_ITERATIONS, orthogonalize


def make_blocks(shape: tuple[int, int]) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(shape, generator=generator)
    left, singular_values, right = torch.linalg.svd(noise, full_matrices=False)
    one_entry = torch.zeros(shape)
    one_entry[1, 2] = 1
    return {
        "noise": noise,
        "tiny": 1e-9 * noise,
        "huge": 1e9 * noise,
        "zero": torch.zeros(shape),
        "rank 1": torch.outer(noise[:, 0], noise[0]),
        "constant": torch.ones(shape),
        "one entry": one_entry,
        "ill-conditioned": left * torch.logspace(0, -6, len(singular_values)) @ right,
    }


def iterate_on_singular_values(block: Tensor) -> Tensor:
    left, values, right = torch.linalg.svd(block.double(), full_matrices=False)
    if block.any():
        values /= values.norm()
    a, b, c = COEFFICIENTS
    for _ in range(NUM_ITERATIONS):
        values = a * values + b * values**3 + c * values**5
    return left * values @ right


@pytest.mark.parametrize("shape", [(48, 320), (320, 48), (64, 64), (80, 64)])
@pytest.mark.parametrize(("half", "max_error"), [(False, 0.005), (True, 0.1)])
def test_each_block_matches_the_svd(shape: tuple[int, int], half: bool, max_error: float) -> None:
    """The error is in the spectral norm, in which a result has a size of about 1."""
    blocks = make_blocks(shape)
    results = orthogonalize(torch.stack([*blocks.values()]), half=half)
    for (name, block), result in zip(blocks.items(), results, strict=True):
        error = torch.linalg.matrix_norm(result - iterate_on_singular_values(block), ord=2)
        assert error < max_error, name
        assert result.any() == block.any(), name


def test_singular_values_over_two_orders_of_magnitude_end_near_1() -> None:
    values = orthogonalize(torch.logspace(0, -2, 64).diag()).diag()
    assert 0.68 < values.min() < values.max() < 1.21
