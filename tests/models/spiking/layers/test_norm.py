"""Tests of `rms_norm` against that of torch."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F

from spikemesh.models.spiking.layers.connectivity import NORM_EPSILON
from spikemesh.models.spiking.layers.memory_format import to_feature_major
from spikemesh.models.spiking.layers.norm import rms_norm


@pytest.mark.parametrize("feature_major", [False, True])
@pytest.mark.parametrize("scale", [0.0, 1e-3, 1.0, 1e3])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_output_and_gradient_match_torch(dtype: torch.dtype, scale: float, feature_major: bool) -> None:
    """The epsilon matters at the two small scales. At the largest, the squares would overflow float16."""
    x, grad = torch.randn(2, 6, 3, 20, generator=torch.Generator().manual_seed(0)).to(dtype)
    x = scale * (to_feature_major(x) if feature_major else x)
    exact_x = x.to(torch.float64, copy=True).requires_grad_()
    y = rms_norm(x.requires_grad_())
    exact_y = F.rms_norm(exact_x, [20], eps=NORM_EPSILON)
    y.backward(grad)  # type: ignore[no-untyped-call]
    exact_y.backward(grad.double())  # type: ignore[no-untyped-call]

    assert y.dtype == dtype
    assert x.grad is not None and exact_x.grad is not None
    for actual, expected in ((y.detach(), exact_y.detach()), (x.grad, exact_x.grad)):
        tolerance = 4 * torch.finfo(dtype).eps * float(expected.abs().max())
        torch.testing.assert_close(actual.double(), expected, rtol=0, atol=tolerance)
