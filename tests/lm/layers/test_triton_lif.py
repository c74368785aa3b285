"""Tests of the Triton kernels without a GPU: results in the interpreter, compilation, and the start-up test."""

from __future__ import annotations

import runpy
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from spikemesh.lm.layers import functional
from spikemesh.lm.layers.functional import _Lif, find_fused_lif_problem

GPU = torch.device("cuda", 0)
SLOPE = 1.3


@pytest.fixture(scope="module")
def kernel() -> Any:
    """Import `TritonLif` in interpreter mode, which Triton selects at import time."""
    pytest.importorskip("triton")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TRITON_INTERPRET", "1")
        from spikemesh.lm.layers.triton_lif import TritonLif
    return TritonLif


def make_inputs(shape: tuple[int, int, int], dtype: torch.dtype) -> list[Tensor]:
    """Return inputs that are multiples of 1/4, so that rounding cannot affect a threshold comparison."""
    length, batch, neurons = shape
    random = torch.Generator().manual_seed(sum(shape))

    def quarters(*size: int, low: int, high: int) -> Tensor:
        return torch.randint(low, high, size, generator=random).float() / 4

    x = quarters(length, batch, neurons, low=-4, high=7).to(dtype)
    x[x == 1.5] = 20  # This exceeds the largest event.
    v0, beta = quarters(batch, neurons, low=-3, high=9), quarters(neurons, low=0, high=4)
    return [x, v0, beta, quarters(neurons, low=-1, high=6)]


def run(function: Any, inputs: list[Tensor], *options: object) -> list[Tensor]:
    """Return the outputs of an autograd function, followed by the gradients of its inputs."""
    inputs = [tensor.clone().requires_grad_() for tensor in inputs]
    outputs = function.apply(*inputs, *options)
    random = torch.Generator().manual_seed(1)
    weights = [torch.randn(part.shape, generator=random).bfloat16().float() for part in outputs]
    sum((part.float() * weight).sum() for part, weight in zip(outputs, weights, strict=True)).backward()
    return [part.detach() for part in outputs] + [tensor.grad for tensor in inputs if tensor.grad is not None]


SHAPES = [(1, 1, 1), (2, 3, 5), (7, 4, 32), (5, 3, 127), (4, 2, 64), (6, 13, 21)]


@pytest.mark.parametrize("max_event", [1, 15, 127])
@pytest.mark.parametrize("shape", SHAPES)
def test_lif_matches_reference(kernel: Any, shape: tuple[int, int, int], max_event: int) -> None:
    inputs = make_inputs(shape, torch.float32)
    actual, expected = run(kernel, inputs, SLOPE, max_event), run(_Lif, inputs, SLOPE, max_event)
    assert len(actual) == len(expected) == 6
    for one, other in zip(actual[:2], expected[:2], strict=True):
        assert torch.equal(one, other)
    for one, other in zip(actual[2:], expected[2:], strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-5)
    if shape[0] > 4:
        assert 0.1 < actual[0].sign().mean() < 0.9


def test_empty_sequence_leaves_state_unchanged(kernel: Any) -> None:
    inputs = make_inputs((0, 3, 5), torch.float32)
    y, v, _, grad_v0, *others = run(kernel, inputs, SLOPE)
    assert y.shape == (0, 3, 5) and torch.equal(v, inputs[1]) and bool(grad_v0.any())
    assert not any(grad.any() for grad in others)


def test_bfloat16_currents_keep_float32_potentials(kernel: Any) -> None:
    """Multiples of 1/4 are exact in bfloat16, so potentials and parameter gradients must match float32."""
    inputs = make_inputs((6, 4, 33), torch.bfloat16)
    events, v, grad_x, *grads = run(kernel, inputs, SLOPE, 127)
    inputs[0] = inputs[0].float()
    expected, expected_v, expected_grad_x, *expected_grads = run(_Lif, inputs, SLOPE, 127)
    assert events.dtype == grad_x.dtype == torch.bfloat16 and v.dtype == torch.float32
    assert torch.equal(events.float(), expected) and torch.equal(v, expected_v)
    torch.testing.assert_close(grad_x.float(), expected_grad_x, rtol=1e-2, atol=1e-2)
    for one, other in zip(grads, expected_grads, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("capability", [75, 80])
def test_kernels_compile_for_gpus(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capability: int) -> None:
    """Run `TritonLif` with a fake driver, so that Triton compiles exactly what a launch would, and skip the launch."""
    triton = pytest.importorskip("triton")
    monkeypatch.setenv("TRITON_INTERPRET", "0")
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    target = triton.backends.compiler.GPUTarget("cuda", capability, 32)
    driver = SimpleNamespace(
        get_current_target=lambda: target, get_current_device=lambda: 0, get_current_stream=lambda _: 0
    )
    monkeypatch.setattr(triton.runtime.driver, "_active", driver)
    binaries, launch = set[bytes](), triton.JITFunction.run

    def compile_only(*args: object, **options: object) -> None:
        binaries.add(launch(*args, **options | {"warmup": True}).asm["cubin"])

    monkeypatch.setattr(triton.JITFunction, "run", compile_only)
    # A second copy of the module, because the imported one is in interpreter mode.
    function = runpy.run_path(str(Path(functional.__file__).with_name("triton_lif.py")))["TritonLif"]
    dtypes = [torch.float32, torch.float16, *([torch.bfloat16] if capability >= 80 else [])]
    for dtype in dtypes:
        for shape in [(6, 3, 50), (1, 1, 1), (16, 2, 64)]:  # Triton can specialize on 1 and on multiples of 16
            inputs = make_inputs(shape, dtype)
            for max_event in (1, 16, 127):
                run(function, inputs, SLOPE, max_event)
    assert len(binaries) == len(dtypes) * 2, "the start-up test must cover the kernels of all shapes and events"


Install = Callable[[Any], None]


@pytest.fixture
def install(kernel: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Let the CPU stand in for `GPU`, a T4. Yield a function that replaces the fused kernel."""
    compare = functional._matches_reference
    monkeypatch.setattr(functional, "_matches_reference", lambda f, _, *args: compare(f, torch.device("cpu"), *args))
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (7, 5))
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    yield lambda function: monkeypatch.setattr(functional, "_import_fused_lif", lambda: function)
    functional._test_gpu.cache_clear()
    functional._list_fused_dtypes.cache_clear()


def select_kernel(dtype: torch.dtype = torch.float16) -> Any:
    currents: Any = SimpleNamespace(is_cuda=True, device=GPU, dtype=dtype)
    return functional._select_kernel(currents, torch.ones(1))


def make_failing_kernel(error: Exception) -> Any:
    def fail(*_: object) -> None:
        raise error

    return SimpleNamespace(forward=fail)


@pytest.mark.usefixtures("install")
def test_self_test_passes_without_disturbing_a_forward_pass(kernel: Any) -> None:
    def layer(x: Tensor) -> Tensor:
        assert select_kernel() is kernel
        return x.sin()

    x, random_state = torch.zeros(3, requires_grad=True), torch.get_rng_state()
    with torch.autocast("cpu", torch.float16):
        y = checkpoint(layer, x, use_reentrant=False)
    assert torch.equal(torch.autograd.grad(y.sum(), x)[0], torch.ones(3))
    assert torch.equal(torch.get_rng_state(), random_state)
    assert select_kernel(torch.bfloat16) is None  # a T4 has no bfloat16


@pytest.mark.parametrize(("direction", "index"), [("forward", 0), ("forward", 1), *(("backward", n) for n in range(4))])
def test_self_test_finds_one_wrong_number(kernel: Any, install: Install, direction: str, index: int) -> None:
    def corrupt(*args: object) -> Any:
        results = getattr(kernel, direction)(*args)
        results[index].view(-1)[-1] += 0.05
        return results

    install(SimpleNamespace(**{"forward": kernel.forward, "backward": kernel.backward, direction: corrupt}))
    with torch.inference_mode():
        assert "wrong result" in str(find_fused_lif_problem(GPU))


def test_compile_error_is_logged_once_and_selects_torch(install: Install, caplog: pytest.LogCaptureFixture) -> None:
    install(make_failing_kernel(RuntimeError("at 3:4:\n  source\nunsupported target\n")))
    assert select_kernel() is None and select_kernel() is None
    problem = str(find_fused_lif_problem(torch.device("cuda")))
    assert "RuntimeError: unsupported target" in problem and "\n" not in problem
    assert [problem in message for message in caplog.messages] == [True]


@pytest.mark.parametrize("error", [torch.OutOfMemoryError(), RuntimeError("Triton Error [CUDA]: out of memory")])
def test_out_of_memory_is_not_cached(install: Install, error: Exception) -> None:
    install(make_failing_kernel(error))
    with pytest.raises(torch.OutOfMemoryError):
        find_fused_lif_problem(GPU)
    install(make_failing_kernel(ValueError("second attempt")))
    assert "second attempt" in str(find_fused_lif_problem(GPU))


@pytest.mark.usefixtures("install")
def test_self_test_needs_cuda_and_triton(monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_fused_lif_problem(torch.device("mps")) == "mps is not a CUDA device"
    monkeypatch.setattr(functional, "find_spec", lambda _: None)
    assert find_fused_lif_problem(GPU) == "Triton is not installed"
