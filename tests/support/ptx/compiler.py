"""Compile a launch with Triton for a GPU that is not there, and hand it to the emulator."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple
from unittest.mock import patch

import torch

from tests.support.ptx.machine import Kernel, execute
from tests.support.ptx.memory import WARP_SIZE
from tests.support.ptx.observer import Observer

_compiled: dict[tuple[object, ...], Kernel] = {}


class Launch(NamedTuple):
    """The arguments of `launch.run_kernel`."""

    name: str
    grid: tuple[int, ...]
    arguments: Mapping[str, Any]
    num_warps: int

    def compile(self, capability: int) -> Kernel:
        return compile_kernel(self.name, self.arguments, num_warps=self.num_warps, capability=capability)


@contextmanager
def intercept_launches(handle: Callable[[Launch], None]) -> Iterator[None]:
    """Within this context, the fused operations call `handle` instead of launching a kernel."""
    with patch("spikemesh.models.spiking.layers.fused.launch.run_kernel", lambda *fields: handle(Launch(*fields))):
        yield


@contextmanager
def emulate(capability: int, observer: Observer | None = None) -> Iterator[None]:
    """Within this context, the fused operations take CPU tensors, and their kernels run in the emulator.

    Args:
        capability: The compute capability to compile for, such as 75 for a T4.
        observer: Is told about each instruction and each access to global memory.
    """

    def run(launch: Launch) -> None:
        execute(launch.compile(capability), launch.grid, launch.arguments, observer=observer)

    with intercept_launches(run), _poison_new_tensors():
        yield


@contextmanager
def _poison_new_tensors() -> Iterator[None]:
    """Make `torch.empty` return NaNs or the largest integer, so that an element that no kernel writes is noticed."""
    was_enabled = torch.are_deterministic_algorithms_enabled()
    torch.use_deterministic_algorithms(True)  # This is a documented part of that mode.
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(was_enabled)


def compile_kernel(name: Any, arguments: Mapping[str, Any], *, num_warps: int, capability: int) -> Kernel:
    """Compile exactly the version of a kernel that a launch with these arguments would use on a GPU.

    Args:
        name: A fused kernel such as "neurons.forward", or any function with the decorator `triton.jit`.
        arguments: The kernel's arguments. Tensors may be on the CPU or on the `meta` device.
        num_warps: The warps per program.
        capability: The compute capability, such as 75 for a T4.
    """
    import triton  # Its import is slow, and many tests that import this package never compile anything.

    function = _find_kernel(name) if isinstance(name, str) else name
    # These are the steps of `JITFunction.run`, which itself needs a driver.
    backend, bind = _make_binder(function, capability)
    bound, specialization, _ = bind(**arguments)
    key = (function, capability, num_warps, *specialization)
    if key not in _compiled:
        options, signature, constants, hints = function._pack_args(
            backend, {"num_warps": num_warps}, bound, specialization, None
        )
        source = triton.compiler.ASTSource(function, signature, constants, hints)
        with triton.knobs.runtime.scope():
            triton.knobs.runtime.add_stages_inspection_hook = _skip_assembler
            binary = triton.compile(source, backend.target, options.__dict__)
        _compiled[key] = Kernel(
            name=f"{function.__module__.rpartition('.')[2]}.{function.__name__}",
            ptx=binary.asm["ptx"],
            argument_names=tuple(argument for argument, kind in signature.items() if kind != "constexpr"),
            num_warps=num_warps,
            shared_bytes=binary.metadata.shared,
        )
    return _compiled[key]


def _find_kernel(name: str) -> Any:
    module, _, function = name.partition(".")
    return getattr(import_module(f"spikemesh.models.spiking.layers.fused.kernels.{module}"), function)


@cache
def _make_binder(function: Any, capability: int) -> tuple[Any, Any]:
    """Return Triton's backend, and its function that finds the properties of arguments which the code depends on."""
    from triton.backends.compiler import GPUTarget
    from triton.compiler import make_backend
    from triton.runtime.jit import create_function_from_signature

    backend = make_backend(GPUTarget("cuda", capability, WARP_SIZE))
    return backend, create_function_from_signature(function.signature, function.params, backend)


def _skip_assembler(_backend: object = None, stages: dict[str, Any] | None = None, *_: object) -> tuple[str, str]:
    """Stop compiling at PTX. Triton also calls this hook without arguments, to get a key for its cache on disk."""
    if stages is not None:
        stages["cubin"] = lambda *_: b""
    return "ptx only", "ptx only"
