"""Merge two models that were trained separately from one checkpoint, and measure the loss.

A `classic-nano` checkpoint is trained on a third of the files in Python's standard library. Two copies, the parents,
then train on the other two thirds. The `late` scenario forks from the finished checkpoint at a lower learning rate. The
`early` scenario forks after a tenth of the training, so the parents end far apart. Losses are measured on held-out
files. The benchmark takes four minutes on one core.

    merged      the active mean of the parents
    with_base   the active mean of their differences from the checkpoint
    calibrated  `merged`, with thresholds refitted to the parents' mean spike rates
    sum         the checkpoint plus both differences (task arithmetic)
    barrier     the largest excess of an interpolated model's loss over the interpolated losses of the parents, at 1/4,
                1/2 and 3/4 of the way between them
"""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

import spikemesh
from benchmarks.common.report import Report
from spikemesh.codec import write_tensors
from spikemesh.models import SpikingLM, build_model_metadata, initialize, to_dense_tensors, to_flat_tensors
from spikemesh.run.config.presets import load_preset
from spikemesh.run.model_file import calibrate_model_file, load_model_file
from spikemesh.train import CalibrationReport, Corpus, Trainer, evaluate_loss, sample_batch, take_eval_sequences

NATS = "nats per byte"
HELD_OUT_BYTES = 100_000
EVAL_SEQ_LEN = 1024


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """When the parents fork, and how they train from there to the end of a cosine schedule."""

    name: str
    fork_step: int
    num_steps: int
    learning_rate: float
    progress: float
    """The point of the learning rate schedule, from 0 to 1, at which the parents start."""


LATE = Scenario(name="late", fork_step=480, num_steps=240, learning_rate=0.03, progress=0.0)
EARLY = Scenario(name="early", fork_step=48, num_steps=192, learning_rate=0.07, progress=0.2)


class Workspace:
    """The corpus, scratch folder and report that all measurements share."""

    def __init__(self, folder: Path, report: Report) -> None:
        self.folder, self.report, self.corpus = folder, report, Corpus.load()
        self._sequences = take_eval_sequences(self.corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=EVAL_SEQ_LEN)

    def save(self, name: str, model: SpikingLM) -> Path:
        path = self.folder / f"{name}.safetensors"
        path.write_bytes(write_tensors(to_dense_tensors(model), build_model_metadata(model.config)))
        return path

    def compute_loss(self, path: Path) -> float:
        return evaluate_loss(load_model_file(path), self._sequences)


@dataclass(frozen=True, eq=False)
class Checkpoint:
    """A model file, and its weights as flat tensors from which a trainer can start."""

    path: Path
    tensors: Mapping[str, npt.NDArray[Any]]


def train_checkpoints(workspace: Workspace) -> dict[int, Checkpoint]:
    """Train one model, and save it at each step at which a scenario forks."""
    config, train_config, outer_config = load_preset("classic-nano")
    text = workspace.corpus.get_shard(0, 3)
    sample = sample_batch(text, seed=0, step=1_000_000, batch_size=16, seq_len=train_config.seq_len)
    trainer = Trainer(
        config, train_config, outer_config, to_flat_tensors(initialize(config, sample[:, :-1], seed=0)), text, seed=0
    )
    forks = {}
    for step in sorted({EARLY.fork_step, LATE.fork_step}):
        trainer.train(step - trainer.step, trainer.step / train_config.num_steps)
        forks[step] = Checkpoint(workspace.save(f"step-{step}", trainer.model), to_flat_tensors(trainer.model))
    return forks


def train_parents(workspace: Workspace, fork: Checkpoint, scenario: Scenario) -> list[Path]:
    """Train both parents, each on its own third of the files, and return their paths."""
    config, train_config, outer_config = load_preset("classic-nano")
    num_rounds = round(scenario.num_steps / (1 - scenario.progress)) // train_config.inner_steps
    train_config = train_config.replace(learning_rate=scenario.learning_rate, num_rounds=num_rounds)
    parents = []
    for shard in (1, 2):
        trainer = Trainer(
            config, train_config, outer_config, fork.tensors, workspace.corpus.get_shard(shard, 3), seed=shard
        )
        trainer.train(scenario.num_steps, scenario.progress)
        parents.append(workspace.save(f"{scenario.name}-{shard}", trainer.model))
    return parents


def merge_parents(
    parents: Sequence[Path],
    out: Path,
    *,
    base: Path | None = None,
    method: str | None = None,
    weights: Sequence[str] = (),
) -> Path:
    spikemesh.merge(parents, out=out, base=base, method=method, weights=weights or None)
    return out


def calibrate_copy(parents: Sequence[Path], merge: Path) -> tuple[Path, CalibrationReport]:
    """Copy a merged file, and recalibrate the copy on 64 training sequences of 256 bytes."""
    path = merge.with_suffix(".calibrated.safetensors")
    shutil.copy(merge, path)
    return path, calibrate_model_file(path, dict.fromkeys(parents, 1.0), None)


def load_weights(path: Path) -> npt.NDArray[np.float32]:
    """Load all weights of a file as one vector, with zeros for masked weights."""
    return np.concatenate([values.ravel() for values in to_dense_tensors(load_model_file(path)).values()])


@dataclass(frozen=True, kw_only=True)
class Pair:
    """Two parents and their merge."""

    scenario: Scenario
    fork: Checkpoint
    parents: Sequence[Path]
    parent_losses: tuple[float, float]
    """The held-out losses of the parents."""
    merged: Path
    merged_loss: float


def measure_pair(workspace: Workspace, fork: Checkpoint, scenario: Scenario) -> Pair:
    """Train, merge and calibrate the parents, and report the losses, the barrier and the spike rates."""
    report, name = workspace.report, scenario.name
    parents = train_parents(workspace, fork, scenario)
    out = merge_parents(parents, workspace.folder / f"{name}-merged.safetensors")
    parent_losses = workspace.compute_loss(parents[0]), workspace.compute_loss(parents[1])
    pair = Pair(
        scenario=scenario,
        fork=fork,
        parents=parents,
        parent_losses=parent_losses,
        merged=out,
        merged_loss=workspace.compute_loss(out),
    )
    report_updates(report, pair)
    report.record(
        f"{name}.loss.fork", workspace.compute_loss(fork.path), NATS, note=f"step {scenario.fork_step} of 480"
    )
    for number, loss in enumerate(parent_losses, 1):
        report.record(f"{name}.loss.parent{number}", loss, NATS, note=f"{scenario.num_steps} steps on its own files")
    mean, note = sum(parent_losses) / 2, "the parents' mean loss"
    if scenario is LATE:
        report.at_most(f"{name}.loss.merged", pair.merged_loss, NATS, target=mean, note=note)
    else:
        report.record(f"{name}.loss.merged", pair.merged_loss, NATS, note=f"{note}: {mean:.5g}")
    path, calibration = calibrate_copy(parents, out)
    report.record(f"{name}.loss.calibrated", workspace.compute_loss(path), NATS, note=f"merged: {pair.merged_loss:.5g}")
    report_barrier(workspace, pair)
    report_rates(report, name, calibration)
    return pair


def measure_base_methods(workspace: Workspace, pair: Pair) -> None:
    """Merge the parents with the methods that use their common checkpoint as a base."""
    report, name = workspace.report, pair.scenario.name
    with_base = merge_parents(pair.parents, workspace.folder / f"{name}-with-base.safetensors", base=pair.fork.path)
    num_different = int(np.count_nonzero(load_weights(pair.merged) != load_weights(with_base)))
    report.record(
        f"{name}.with_base.different", num_different, "parameters", note="compared with the merge without a base"
    )
    total = merge_parents(pair.parents, workspace.folder / f"{name}-sum.safetensors", base=pair.fork.path, method="sum")
    total_calibrated, calibration = calibrate_copy(pair.parents, total)
    for key, path in (("with_base", with_base), ("sum", total), ("sum.calibrated", total_calibrated)):
        report.record(f"{name}.loss.{key}", workspace.compute_loss(path), NATS, note=f"merged: {pair.merged_loss:.5g}")
    report_rate_shift(report, f"{name}.sum", calibration)


def report_updates(report: Report, pair: Pair) -> None:
    name, start = pair.scenario.name, load_weights(pair.fork.path)
    updates = [load_weights(parent) - start for parent in pair.parents]
    norms = [float(np.linalg.norm(update)) for update in updates]
    for number, norm in enumerate(norms, 1):
        relative_norm = norm / float(np.linalg.norm(start))
        report.record(
            f"{name}.update_norm.parent{number}",
            relative_norm,
            "fraction",
            note="relative to the norm of the checkpoint's weights",
        )
    cosine = float(updates[0] @ updates[1]) / (norms[0] * norms[1])
    report.record(f"{name}.update_cosine", cosine, "", note="cosine similarity of the parents' updates")


def report_barrier(workspace: Workspace, pair: Pair) -> None:
    name, losses = pair.scenario.name, {0.5: pair.merged_loss}
    for fraction in (0.25, 0.75):
        out = workspace.folder / f"{name}-{fraction}.safetensors"
        losses[fraction] = workspace.compute_loss(
            merge_parents(pair.parents, out, weights=[str(1 - fraction), str(fraction)])
        )
        workspace.report.record(
            f"{name}.interpolated.{fraction}", losses[fraction], NATS, note=f"{fraction} of the way to parent 2"
        )
    first, second = pair.parent_losses
    barrier = max(loss - ((1 - fraction) * first + fraction * second) for fraction, loss in losses.items())
    note = "above the straight line between the parents' losses"
    if pair.scenario is LATE:
        workspace.report.at_most(f"{name}.barrier", barrier, NATS, target=0.0, note=note)
    else:
        workspace.report.record(f"{name}.barrier", barrier, NATS, note=note)


def report_rates(report: Report, name: str, calibration: CalibrationReport) -> None:
    unit = "spikes per neuron and token"
    for population in calibration.populations:
        note = f"parents' mean: {population.target_rate:.5g}"
        report.record(f"{name}.rate.{population.name}.merged", population.rate_before, unit, note=note)
        report.record(f"{name}.rate.{population.name}.calibrated", population.rate_after, unit, note=note)
        report.record(
            f"{name}.rate.{population.name}.factor",
            population.factor,
            "",
            note="applied to the population's thresholds",
        )
    report_rate_shift(report, name, calibration)


def report_rate_shift(report: Report, name: str, calibration: CalibrationReport) -> None:
    note = "deviation from the parents' mean rate, worst population"
    report.record(f"{name}.rate_shift.merged", calibration.max_error_before, "fraction", note=note)
    shift, target = calibration.max_error_after, calibration.tolerance
    report.at_most(f"{name}.rate_shift.calibrated", shift, "fraction", target=target, note=note)


def measure(report: Report, folder: Path) -> None:
    """Run both scenarios, with scratch files in `folder`."""
    os.environ.setdefault("SPIKEMESH_CACHE", str(folder / "cache"))
    workspace, start_s = Workspace(folder, report), time.process_time()
    forks = train_checkpoints(workspace)
    measure_base_methods(workspace, measure_pair(workspace, forks[LATE.fork_step], LATE))
    measure_pair(workspace, forks[EARLY.fork_step], EARLY)
    report.record("cpu_seconds", time.process_time() - start_s, "s", note="training, merging and evaluation")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    report = Report(__file__, parser=parser)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temp_dir:
        measure(report, Path(temp_dir))
    return report.finish()
