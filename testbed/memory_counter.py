"""Count the GPU memory of a training step, by running it on torch's `meta` device, which has shapes but no data.

The count is the peak of live tensors. It omits the CUDA context and fragmentation.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.family import Family
from spikemesh.lm.train.config import DevicePlan, TrainConfig
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep


def count_peak_bytes(family: Family, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Return the peak of live tensors in a step of two micro-batches. The second has the gradients of the first.

    The plan's device is ignored. The plain spiking layers run their neurons as torch loops here, because they must also
    fit a GPU without Triton. The fused kernels allocate nothing, and are skipped.

    Raises:
        RuntimeError: An operator mixed tensors of the device with tensors of the CPU.
    """
    tokens = torch.zeros(2 * plan.micro_batch, train_config.seq_len + 1, dtype=torch.int64)
    resets = torch.ones(len(tokens), dtype=torch.bool) if train_config.tbptt_sequences > 1 else None
    with MemoryCounter() as counter, patch("spikemesh.models.spiking.layers.fused.launch.run_kernel", lambda *_: None):
        with torch.device("meta"):
            module = family.build()
        step = TrainingStep(DeviceModel(family, module, replace(plan, device="meta")), train_config)
        # The optimizers allocate their state at the end of the first step, so only a later one reaches the peak.
        step.run(Batch(tokens[:1, :3]), train_config.learning_rate)
        if resets is not None:  # Fill the queue of carried states, so that the last step continues from one.
            for _ in range(INTERLEAVE_STEPS):
                step.run(Batch(tokens[:, :2], resets), train_config.learning_rate)
        step.run(Batch(tokens, resets), train_config.learning_rate)
    return counter.peak_bytes


class MemoryCounter(TorchDispatchMode):
    """Treats `meta` as a GPU, and counts the memory of the tensors within this context.

    As on a GPU, only copies and CPU tensors without axes may mix devices. Every value that the host reads is 1.

    Args:
        memory_device: The type of the device whose live tensors are counted.

    Attributes:
        peak_bytes: The peak of the tensors that were created or used within this context.
    """

    def __init__(self, memory_device: str = "meta") -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.peak_bytes = 0
        self._live_bytes = 0
        self._memory_device = memory_device
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        inputs = _list_tensors([args, [*kwargs.values()]])
        for x in inputs:
            self._track(x)
        if func.is_view or name == "_unsafe_view":
            return func(*args, **kwargs)

        if not any(x.is_meta for x in inputs):
            result = func(*args, **kwargs)
        elif name == "_local_scalar_dense":
            return torch.ones((), dtype=args[0].dtype, device="cpu").item()
        elif name == "_to_copy" and kwargs.get("device", args[0].device).type == "cpu":
            result = torch.ones(args[0].shape, dtype=kwargs.get("dtype", args[0].dtype), device="cpu")
        elif name == "copy_" and args[0].is_cpu:
            result = args[0].fill_(1)
        elif name not in ("_to_copy", "copy_") and any(x.ndim and not x.is_meta for x in inputs):
            raise RuntimeError(f"{func} mixes the devices cpu and meta")
        else:
            result = _run_on_meta(func, args, kwargs)

        for x in _list_tensors([result]):
            self._track(x)
        return result

    def _track(self, x: Tensor) -> None:
        """Count the memory of `x` until it is freed."""
        storage = x.untyped_storage()
        if storage in self._storages:
            return
        self._storages.add(storage)
        if x.device.type == self._memory_device:
            self._allocate(storage.nbytes())
            weakref.finalize(storage, self._allocate, -storage.nbytes())

    def _allocate(self, num_bytes: int) -> None:
        self._live_bytes += num_bytes
        self.peak_bytes = max(self.peak_bytes, self._live_bytes)


_result_layouts: dict[object, tuple[torch.Size, tuple[int, ...], torch.dtype] | None] = {}
"""The shape, strides and dtype of the result of each earlier call, or None if it returned its first argument."""


def _run_on_meta(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call an operator, or reuse the layout from an equal call. Most `meta` kernels are slow Python code."""
    if "out" in kwargs or torch.Tag.inplace_view in func.tags:
        return func(*args, **kwargs)
    key = func, _describe(args), _describe([*kwargs.items()])
    if key in _result_layouts:
        layout = _result_layouts[key]
        return args[0] if layout is None else torch.empty_strided(layout[0], layout[1], dtype=layout[2], device="meta")
    result = func(*args, **kwargs)
    if isinstance(result, Tensor):
        _result_layouts[key] = None if result is args[0] else (result.shape, result.stride(), result.dtype)
    return result


def _describe(value: object) -> object:
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype, value.is_meta
    return tuple(map(_describe, value)) if isinstance(value, list | tuple) else (type(value), value)


def _list_tensors(values: Sequence[object]) -> list[Tensor]:
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, list | tuple):
            tensors += _list_tensors(value)
    return tensors
