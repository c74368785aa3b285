"""Run a training step on torch's `meta` device, which has shapes but no data, to learn what a GPU would do."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.common.report import Report
from benchmarks.model.support.processes import report_estimate
from spikemesh.lm.model import ModelConfig, SpikeMeter, SpikingLM
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import AdamW, DevicePlan, TrainConfig
from spikemesh.lm.train.accumulation import Batch, accumulate_gradients

TRANSFERS = torch.ops.aten._to_copy.default, torch.ops.aten.copy_.default


class MetaGpu(TorchDispatchMode):
    """Treats `meta` as a GPU: rejects operations that mix it with the CPU, and counts the bytes of its live tensors.

    As on a GPU, transfers and zero-dimensional CPU tensors are allowed.

    Args:
        counted_device: The device whose tensors are counted.
    """

    def __init__(self, counted_device: str = "meta") -> None:
        super().__init__()
        self._counted_device = counted_device
        self.live_bytes = self.peak_bytes = 0
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def __torch_dispatch__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        devices = {
            x.device.type for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor) and (x.ndim or x.is_meta)
        }
        if len(devices) > 1 and func not in TRANSFERS:
            raise RuntimeError(f"{func} mixes the devices {sorted(devices)}")
        result = func(*args, **(kwargs or {}))
        for x in tree_leaves(result):
            is_counted = isinstance(x, Tensor) and x.device.type == self._counted_device
            if is_counted and (storage := x.untyped_storage()) not in self._storages:
                self._storages.add(storage)
                self._add_bytes(storage.nbytes())
                weakref.finalize(storage, self._add_bytes, -storage.nbytes())
        return result

    def _add_bytes(self, num_bytes: int) -> None:
        self.live_bytes += num_bytes
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)


def step_on_meta(config: ModelConfig, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Take one step as the trainer does, and return the peak bytes of live tensors.

    Gradients are allocated beforehand, as they are for every micro-batch but the first.

    Raises:
        RuntimeError: An operation mixed devices, or read a value and so would have made the CPU wait for a GPU.
    """
    model, shape = SpikingLM(config), (train_config.batch_size, train_config.seq_len)
    resets = torch.zeros(shape, dtype=torch.bool) if train_config.tbptt_sequences > 1 else None
    batch = Batch(torch.zeros(shape[0], shape[1] + 1, dtype=torch.int64), resets)
    with MetaGpu() as gpu:
        optimizer = AdamW(model.to("meta"), train_config)
        for values in model.parameters():
            values.grad = torch.zeros_like(values)
        with SpikeMeter(model):
            accumulate_gradients(model, batch, replace(plan, device="meta"))
        nn.utils.clip_grad_norm_(model.parameters(), train_config.grad_clip)
        with torch.no_grad():
            optimizer.step(train_config.learning_rate)
    return gpu.peak_bytes


def report_device_memory(report: Report, preset: str, *, micro_batch: int, target_bytes: float) -> None:
    """Report the peak of a step on `micro_batch` x 512 bytes, with and without checkpointing, and its estimate."""
    config, train_config, _ = load_preset(preset, {"train.batch_size": micro_batch, "train.seq_len": 512})
    for name, checkpointing in (("memory", False), ("memory.checkpointing", True)):
        plan = DevicePlan(device="meta", precision="fp16", micro_batch=micro_batch, checkpointing=checkpointing)
        peak_bytes = step_on_meta(config, train_config, plan)
        note = f"{micro_batch} x 512 bytes, plain torch; {plan}; not a real GPU"
        report.at_most(name, peak_bytes, "bytes", target=target_bytes, note=note)
        report_estimate(report, name, peak_bytes, plan.estimate_bytes(config, train_config))
