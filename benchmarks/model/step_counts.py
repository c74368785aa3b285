"""Count the kernels and the memory traffic of a training step on a GPU, without a GPU.

The step runs on torch's `meta` device, with 16,384 tokens in bf16. A kernel is taken to move each of its tensors once,
so the count knows no cache. `python -m benchmarks gpu` measures the time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from benchmarks.common.report import Report
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from testbed.memory_counter import MemoryCounter

STEP_TOKENS = 16_384
CASES = {
    "85m": ("dense-85m", 64),
    "85m.micro8": ("dense-85m", 8),
    "1b": ("dense-1b", 16),
    "sparse-1b": ("sparse-1b", 64),
}
"""The preset and the micro-batch."""
SCATTERED = "copy_head.sum_votes", "copy_head.sum_votes_backward"
"""These kernels touch only a few elements of their largest tensor."""


class TrafficCounter(MemoryCounter):
    num_kernels = 0
    num_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_dispatch__(func, types, args, kwargs)
        name = func.overloadpacket.__name__
        if not (func.is_view or "empty" in name or name == "_unsafe_view"):
            inputs = [] if name.startswith("new_") or name.endswith("_like") else args
            self._count([inputs, args[0] if result is None and args else result])
        return result

    def count_launch(self, name: str, _grid: object, arguments: Mapping[str, object], _num_warps: int) -> None:
        self._count([value for key, value in arguments.items() if not (name in SCATTERED and key.endswith("votes"))])

    def _count(self, values: object) -> None:
        tensors = [value for value in tree_leaves(values) if isinstance(value, Tensor) and value.is_meta]
        self.num_kernels += bool(tensors)
        self.num_bytes += sum(min(tensor.nbytes, tensor.untyped_storage().nbytes()) for tensor in tensors)

    def report(self, report: Report, name: str, note: str) -> None:
        """Report the counts, and start again at zero."""
        report.record(f"{name}.kernels", self.num_kernels, "operators per step", note=note)
        report.record(f"{name}.traffic", self.num_bytes, "bytes per step", note=note)
        self.num_kernels = 0
        self.num_bytes = 0


def count_step(report: Report, name: str, preset: str, micro_batch: int) -> None:
    family, train, _ = load_preset(preset)
    tokens = torch.zeros(STEP_TOKENS // train.seq_len, train.seq_len + 1, dtype=torch.int64)
    plan = DevicePlan(device="meta", precision="bf16", micro_batch=micro_batch, fused=True)
    with torch.device("meta"):
        step = TrainingStep(DeviceModel(family, family.build(), plan), train)
    target = "spikemesh.models.spiking.layers.fused.launch.run_kernel"
    with MemoryCounter(), patch(target, lambda *_: None):
        step.run(Batch(tokens[:1]), train.learning_rate)  # This allocates the moments.

    with TrafficCounter() as counter, patch(target, counter.count_launch):
        step.backward(Batch(tokens))
        num_passes = len(tokens) // micro_batch
        counter.report(report, f"{name}.passes", f"`{preset}`; micro-batches, each of which is one graph: {num_passes}")
        for optimizer in step.optimizer.optimizers:
            if type(optimizer).__name__ == "Muon":
                optimizer.step()
        counter.report(report, f"{name}.muon", "the host launches these one by one")


def main() -> int:
    report = Report(__file__, __doc__)
    for name, (preset, micro_batch) in CASES.items():
        count_step(report, name, preset, micro_batch)
    return report.finish()
