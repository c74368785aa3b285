"""Skip the tests in this folder without a card. With SPIKEMESH_REQUIRE_GPU set, they fail instead."""

from __future__ import annotations

import os

import pytest


@pytest.fixture(scope="session", autouse=True)
def require_card() -> None:
    import torch

    if not torch.cuda.is_available():
        stop = pytest.fail if os.environ.get("SPIKEMESH_REQUIRE_GPU") else pytest.skip
        stop("torch finds no CUDA device")


@pytest.fixture(params=["bf16", "fp16"])
def precision(request: pytest.FixtureRequest) -> str:
    """Each half precision that the card has."""
    import torch

    if request.param == "bf16" and not torch.cuda.is_bf16_supported(including_emulation=False):
        pytest.skip("this card has no bf16")
    return request.param
