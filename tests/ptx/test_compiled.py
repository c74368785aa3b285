"""Triton's compiler knows the hardware, so its code for known operations checks our reading of NVIDIA's manual."""

from typing import Any

import pytest
import torch
import triton
import triton.language as tl

from tests.support.ptx import compile_kernel, emulate, execute

pytestmark = pytest.mark.long

SIZE = tl.constexpr(32)


@triton.jit
def exercise(x, transposed, squares, running_sums, winners, quotients):
    index = tl.arange(0, SIZE)
    offsets = index[:, None] * SIZE + index[None, :]
    tile = tl.load(x + offsets)
    tl.store(transposed + offsets, tl.trans(tile))
    tl.store(squares + offsets, tile * tile + tile)
    tl.store(running_sums + offsets, tl.cumsum(tile.to(tl.float32), 1))
    tl.store(winners + index, tl.argmax(tile.to(tl.float32), 1))
    integers = tl.load(x + index).to(tl.int32)
    tl.store(quotients + index, integers // 3 + tl.sum(integers, 0))


@pytest.mark.parametrize(("capability", "dtype"), [(75, torch.float16), (86, torch.bfloat16), (89, torch.float32)])
def test_compiled_operations_equal_those_of_torch(capability: int, dtype: torch.dtype) -> None:
    x = torch.randint(-9, 10, (32, 32), generator=torch.Generator().manual_seed(0)).to(dtype)
    expected = {
        "transposed": x.T.contiguous(),
        "squares": x * x + x,
        "running_sums": x.float().cumsum(1),
        "winners": x.argmax(1),
        "quotients": x[0].int().div(3, rounding_mode="trunc") + x[0].int().sum(),
    }
    actual = {name: torch.zeros_like(values) for name, values in expected.items()}
    arguments: dict[str, Any] = {"x": x, **actual}
    execute(compile_kernel(exercise, arguments, num_warps=2, capability=capability), (1,), arguments)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def test_new_tensors_are_poisoned_only_during_an_emulation() -> None:
    with emulate(75):
        assert torch.empty(3).isnan().all()
    assert not torch.are_deterministic_algorithms_enabled()
