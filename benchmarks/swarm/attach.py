"""Compare `spikemesh.attach` with synchronous, uncompressed DiLoCo.

Four real processes train a small transformer with the default settings. The benchmark needs `dict-gcide`.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

import torch

import spikemesh
from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.report import Report
from benchmarks.swarm.support import attached_transformer
from testbed.volunteers.attached_scripts import run_workers

DILOCO_WORKERS = 4
DILOCO_STEPS = 1200
DILOCO_SETTINGS = ((1.0, 0.3), (0.8, 0.6), (0.7, 0.9))
"""Pairs of an outer learning rate and a Nesterov momentum. The last is the paper's."""
NATS = "nats per byte"


def measure_diloco(report: Report, root: Path) -> None:
    report.begin("attach")
    script = Path(attached_transformer.__file__)
    loss = run_workers(script, root, num_workers=DILOCO_WORKERS, num_steps=DILOCO_STEPS)[0].loss
    report.record("attach.loss", loss, NATS, note=f"{DILOCO_WORKERS} workers, {DILOCO_STEPS} steps each")
    run = spikemesh.open(root / "worker-0")
    sizes = [entry.num_bytes for entry in run.log()]
    ratio = 4 * run.statistics().num_parameters * len(sizes) / sum(sizes)
    report.record("attach.compression", ratio, "times", note="including the dense last updates")
    best = min(_run_diloco(report, *setting) for setting in DILOCO_SETTINGS)
    report.record("attach.cost", loss / best - 1, "fraction", note="loss above the best DiLoCo")


def _run_diloco(report: Report, outer_lr: float, momentum: float) -> float:
    name = f"diloco.lr{outer_lr:g}_momentum{momentum:g}"
    report.begin(name)

    def train() -> dict[str, float]:
        torch.set_num_threads(1)
        model = attached_transformer.train_diloco(DILOCO_WORKERS, DILOCO_STEPS, outer_lr, momentum)
        return {"loss": round(attached_transformer.compute_held_out_loss(model), 4)}

    inputs = {"workers": DILOCO_WORKERS, "steps": DILOCO_STEPS}
    loss = load_or_measure("attach", name, inputs, train, rerun=report.arguments.rerun)["loss"]
    report.record(f"{name}.loss", loss, NATS, note="")
    return loss


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    with tempfile.TemporaryDirectory() as root:
        measure_diloco(report, Path(root))
    return report.finish("diloco")
