"""On CUDA, torch sends a `bmm` with an inner size of 1 to Triton, which fails on a machine without a C compiler.

See `torch/_native/ops/bmm_outer_product`. The plain layers are the fallback for such machines, so they must avoid it.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from spikemesh.models.spiking.layers import BlockSparseLinear, compiled
from spikemesh.models.spiking.layers.fast_weights import HEAD_INPUTS, fast_weights, initial_state


class WithoutCompiler(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        assert func is not torch.ops.aten.bmm.default or args[0].shape[2] > 1, "this needs a C compiler"
        return func(*args, **(kwargs or {}))


def test_fast_weights_on_single_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled, "KERNEL_DEVICES", ())
    x = torch.randn(4, 2, 2 * HEAD_INPUTS, generator=torch.Generator().manual_seed(0), requires_grad=True)
    state = initial_state(x, 2, 2)
    expected, _ = fast_weights(x, state)
    outputs = []
    with WithoutCompiler():
        for token in x.split(1):
            y, state = fast_weights(token, state)
            outputs.append(y)
        actual = torch.cat(outputs)
        gradient = torch.autograd.grad(actual.square().sum(), x)
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(gradient, torch.autograd.grad(expected.square().sum(), x))


@pytest.mark.parametrize(("num_tokens", "fan_in", "fan_out"), [(1, 3, 3), (3, 1, 3), (3, 3, 1)])
def test_block_product_with_an_axis_of_size_1(num_tokens: int, fan_in: int, fan_out: int) -> None:
    layer = BlockSparseLinear(2 * fan_in, 2 * fan_out, num_groups=2)
    x = torch.randn(num_tokens, 2 * fan_in, requires_grad=True)
    with WithoutCompiler():
        gradients = torch.autograd.grad(layer(x).square().sum(), (x, layer.weight))
    expected = torch.autograd.grad((x @ layer.to_matrix().T).square().sum(), (x, layer.weight))
    torch.testing.assert_close(gradients, expected)
