"""On CUDA, torch sends a `bmm` with an inner size of 1 to Triton, which fails on a machine without a C compiler.

See `torch/_native/ops/bmm_outer_product`. The plain layers are the fallback for such machines, so they must avoid it.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from spikemesh.models.spiking.layers import BlockSparseLinear


class WithoutCompiler(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        assert func is not torch.ops.aten.bmm.default or args[0].shape[2] > 1, "this needs a C compiler"
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize(("num_tokens", "fan_in", "fan_out"), [(1, 3, 3), (3, 1, 3), (3, 3, 1)])
def test_block_product_with_an_axis_of_size_1(num_tokens: int, fan_in: int, fan_out: int) -> None:
    layer = BlockSparseLinear(2 * fan_in, 2 * fan_out, num_groups=2)
    x = torch.randn(num_tokens, 2 * fan_in, requires_grad=True)
    with WithoutCompiler():
        gradients = torch.autograd.grad(layer(x).square().sum(), (x, layer.weight))
    expected = torch.autograd.grad((x @ layer.to_matrix().T).square().sum(), (x, layer.weight))
    torch.testing.assert_close(gradients, expected)
