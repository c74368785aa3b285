"""Compare the live tensors of a training step on torch's `meta` device with the estimate of a GPU's memory."""

from __future__ import annotations

from benchmarks.common.report import Report
from benchmarks.model.support.memory_counter import count_peak_bytes
from benchmarks.model.support.processes import report_estimate
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.memory import estimate_device_bytes


def report_device_memory(report: Report, preset: str, *, micro_batch: int, target_bytes: float) -> None:
    """Report the peak of a step on `micro_batch` x 512 tokens, with and without checkpointing, and its estimate."""
    family, train_config, _ = load_preset(preset, {"train.batch_size": micro_batch, "train.seq_len": 512})
    for name, checkpointing in (("memory", False), ("memory.checkpointing", True)):
        plan = DevicePlan(device="meta", precision="fp16", micro_batch=micro_batch, checkpointing=checkpointing)
        peak_bytes = count_peak_bytes(family, train_config, plan)
        note = f"{micro_batch} x 512 tokens, plain torch; {plan}; not a real GPU"
        report.at_most(name, peak_bytes, "bytes", target=target_bytes, note=note)
        report_estimate(report, name, peak_bytes, estimate_device_bytes(family, train_config, plan))
