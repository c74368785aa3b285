"""Score a model file on 64-bit ARM, under qemu. This needs Debian's gcc-aarch64-linux-gnu and qemu-user."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.report import Report
from benchmarks.edge.parts.shipped import BPB, MAX_LOSS_DIFFERENCE, score_in_torch
from spikemesh.utils.units import nats_to_bits
from testbed.runtime.programs import TARGETS, build_driver, run


def report_arm(report: Report, model_path: Path, documents: Sequence[bytes]) -> None:
    """Compare the loss on ARM with that of torch. Each document starts from the initial state."""
    report.begin("the loss on ARM")
    with tempfile.TemporaryDirectory() as folder:
        command = [*build_driver(TARGETS["aarch64"], Path(folder)), model_path, "loss"]
        total_nats = sum(float(run(command, document, timeout_s=None)) for document in documents)
    num_bytes = sum(map(len, documents))
    loss = nats_to_bits(total_nats / num_bytes)
    report.record("arm.loss", loss, BPB, note=f"aarch64 under qemu, on {num_bytes:,} bytes")
    difference = abs(loss - score_in_torch(model_path, documents))
    report.at_most("arm.loss.difference", difference, BPB, target=MAX_LOSS_DIFFERENCE, note="from torch")
