"""A torch device that computes on the CPU, but is as strict as a GPU.

It rejects `.numpy()`, operations that mix it with the CPU, and access from any thread but the first that has used it.
Its tensors are plain `torch.Tensor` objects. Their memory is that of the host, so each operation runs the CPU's kernel
on CPU tensors with the same addresses.

`register` cannot be undone, and makes this device torch's accelerator. Call it only in a process of its own. The
device has no allocator, so `copy.deepcopy` and anything else that creates a bare storage on it crashes the process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.backend_registration import _DummyBackendModule, _setup_privateuseone_for_python_backend

NAME = "simulated"
CPU = torch.device("cpu")
CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
VIEWS = "as_strided", "view", "_reshape_alias", "unfold"
"""Operations whose CPU kernels only compute shapes and strides, and so work on any device."""

aten = torch.ops.aten


class SimulatedDevice(_DummyBackendModule):
    """The device's module, like `torch.cuda`.

    Attributes:
        owner: The thread that may use the device. Set it to None to let the next user become the owner.
        violations: The messages of all errors that the device has raised, even if the caller has caught them.
        bus_bytes: The bytes that were copied between the device and the CPU.
    """

    def __init__(self) -> None:
        self.owner: threading.Thread | None = None
        self.violations: list[str] = []
        self.bus_bytes = 0
        self._libraries = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]

    def register_kernels(self) -> None:
        operations, fallbacks = self._libraries
        fallbacks.fallback(self._compute, "PrivateUse1")
        # Autocast thus converts only where the model asks for the autocast dtype, which all of its matrices do.
        fallbacks.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
        operations.impl("_copy_from", self._copy, "PrivateUse1")
        for name in VIEWS:
            operations.impl(name, partial(getattr(aten, name).default.redispatch, CPU_KERNELS), "PrivateUse1")

    def _reject(self, message: str) -> None:
        self.violations.append(message)
        raise RuntimeError(message)

    def _check_thread(self, operation: object) -> None:
        if torch._C._current_graph_task_id() != -1:  # Autograd runs a device's backward pass in a thread of its own.
            return
        thread = threading.current_thread()
        self.owner = self.owner or thread
        if thread is not self.owner:
            self._reject(f"{operation} was called in {thread.name}, but {self.owner.name} owns the device")

    def _copy(self, source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
        self._check_thread("copy_")
        if source.is_cpu or target.is_cpu:
            self.bus_bytes += target.nbytes
        _view_on_cpu(target).copy_(_view_on_cpu(source))
        return target

    def _compute(self, operation: Any, *args: Any, **kwargs: Any) -> Any:
        self._check_thread(operation)
        originals: dict[int, Tensor] = {}

        def to_cpu(value: Any) -> Any:
            if not isinstance(value, Tensor):
                return CPU if isinstance(value, torch.device) else value
            if value.is_cpu and value.ndim:  # As on a GPU, CPU scalars are allowed.
                self._reject(f"{operation} mixes the devices cpu and {NAME}")
            view = _view_on_cpu(value)
            originals[id(view)] = value
            return view

        def to_device(value: Any) -> Any:
            if not isinstance(value, Tensor):
                return value
            original = originals.get(id(value))
            if original is None:
                return _point_at(torch._C._acc.create_empty_tensor((0,), value.dtype), value)
            return original if original.shape == value.shape else _point_at(original, value)  # An `out` may be resized.

        cpu_args = _map(to_cpu, args)
        cpu_kwargs = {name: _map(to_cpu, value) for name, value in kwargs.items()}
        kernel = operation.overloadpacket if _has_number_for_tensor(operation, args) else operation
        return _map(to_device, kernel(*cpu_args, **cpu_kwargs))


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply `function` to the leaves of nested lists and tuples. torch's `tree_map` is much slower."""
    if isinstance(value, list | tuple):
        return type(value)([_map(function, item) for item in value])
    return function(value)


def _has_number_for_tensor(operation: Any, args: tuple[Any, ...]) -> bool:
    """torch passes the 1 of `x | 1` as a number, although the overload that it has chosen takes only tensors."""
    pairs = zip(operation._schema.arguments, args, strict=False)
    return any(isinstance(value, int | float) and isinstance(spec.type, torch.TensorType) for spec, value in pairs)


def _view_on_cpu(tensor: Tensor) -> Tensor:
    """Return a CPU tensor that shares the memory of `tensor`."""
    if tensor.is_cpu:
        return tensor
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return view.set_(tensor.untyped_storage().host, tensor.storage_offset(), tensor.shape, tensor.stride())


def _point_at(tensor: Tensor, values: Tensor) -> Tensor:
    """Make a tensor on the device share the memory of the CPU tensor `values`."""
    host = values.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(host.data_ptr(), tensor.device, host.nbytes())
    storage.host = host
    layout = values.storage_offset(), values.shape, values.stride()
    return aten.set_.source_Storage_storage_offset.redispatch(CPU_KERNELS, tensor, storage, *layout)


@cache
def register() -> SimulatedDevice:
    """Make the device available under the name `NAME`, for the rest of this process."""
    device = SimulatedDevice()
    _setup_privateuseone_for_python_backend(NAME, device)
    device.register_kernels()
    return device
