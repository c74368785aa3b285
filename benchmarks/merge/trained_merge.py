"""A real merge: two volunteers leave one checkpoint of `classic-nano`, train on other files, and are merged.

The checkpoint is trained on a third of the standard library's files, the volunteers on the second and the last third.
Twice: *late*, from the finished checkpoint at a lower rate, and *early*, from a tenth of its way, so that they end far
apart. Losses are on held-out files, which nobody trained on. Takes four minutes on one core.

    merged       active mean of the two files            with_base   the same rule on differences from the checkpoint
    calibrated   merged, then thresholds refitted to the parents' mean firing rates
    sum          checkpoint + both differences (task arithmetic)
    barrier      the largest distance of the loss on the straight line between the parents, at a quarter, a half and
                 three quarters, above the line between their losses; negative if all are below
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
WINDOW_TOKENS = 1024


@dataclass(frozen=True, kw_only=True)
class Setting:
    """When the volunteers part, and how long and at what peak rate each then trains, to the end of a cosine."""

    name: str
    fork_step: int
    num_steps: int
    learning_rate: float
    progress: float
    """Where on the schedule they start."""


LATE = Setting(name="late", fork_step=480, num_steps=240, learning_rate=0.03, progress=0.0)
EARLY = Setting(name="early", fork_step=48, num_steps=192, learning_rate=0.07, progress=0.2)


class Bench:
    """The text, the folder, and what is measured of a model file."""

    def __init__(self, place: Path, report: Report) -> None:
        self.place, self.report, self.corpus = place, report, Corpus.load()
        self._windows = take_eval_sequences(self.corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=WINDOW_TOKENS)

    def save(self, name: str, model: SpikingLM) -> Path:
        path = self.place / f"{name}.safetensors"
        path.write_bytes(write_tensors(to_dense_tensors(model), build_model_metadata(model.config)))
        return path

    def loss(self, path: Path) -> float:
        return evaluate_loss(load_model_file(path), self._windows)


@dataclass(frozen=True, eq=False)
class Checkpoint:
    """A model file, and the same weights as a run's start."""

    path: Path
    start: Mapping[str, npt.NDArray[Any]]


def checkpoints(bench: Bench) -> dict[int, Checkpoint]:
    """One run of that preset, kept at the steps at which a setting forks."""
    config, train_config, outer_config = load_preset("classic-nano")
    text = bench.corpus.get_shard(0, 3)
    sample = sample_batch(text, seed=0, step=1_000_000, batch_size=16, seq_len=train_config.seq_len)
    learner = Trainer(config, train_config, outer_config, to_flat_tensors(initialize(config, sample[:, :-1], seed=0)), text, seed=0)
    kept = {}
    for step in sorted({EARLY.fork_step, LATE.fork_step}):
        learner.train(step - learner.step, learner.step / train_config.num_steps)
        kept[step] = Checkpoint(bench.save(f"step-{step}", learner.model), to_flat_tensors(learner.model))
    return kept


def volunteers(bench: Bench, fork: Checkpoint, setting: Setting) -> list[Path]:
    """Both, each trained on its own third of the files."""
    config, train_config, outer_config = load_preset("classic-nano")
    num_rounds = round(setting.num_steps / (1 - setting.progress)) // train_config.inner_steps
    train_config = train_config.replace(learning_rate=setting.learning_rate, num_rounds=num_rounds)
    parents = []
    for share in (1, 2):
        learner = Trainer(config, train_config, outer_config, fork.start, bench.corpus.get_shard(share, 3), seed=share)
        learner.train(setting.num_steps, setting.progress)
        parents.append(bench.save(f"{setting.name}-{share}", learner.model))
    return parents


def merged(
    parents: Sequence[Path],
    out: Path,
    *,
    base: Path | None = None,
    rule: str | None = None,
    weights: Sequence[str] = (),
) -> Path:
    spikemesh.merge(parents, out=out, base=base, method=rule, weights=weights or None)
    return out


def calibrated(parents: Sequence[Path], merge: Path) -> tuple[Path, CalibrationReport]:
    """A copy of the merged file, refitted on 64 windows of 256 bytes of the training text."""
    path = merge.with_suffix(".calibrated.safetensors")
    shutil.copy(merge, path)
    return path, calibrate_model_file(path, dict.fromkeys(parents, 1.0), None)


def theta(path: Path) -> npt.NDArray[np.float32]:
    """Every weight of a file, masked ones as zeros."""
    return np.concatenate([values.ravel() for values in to_dense_tensors(load_model_file(path)).values()])


@dataclass(frozen=True, kw_only=True)
class Pair:
    """Two parents and what was merged from them."""

    setting: Setting
    fork: Checkpoint
    parents: Sequence[Path]
    ends: tuple[float, float]
    """Losses of the parents."""
    merged: Path
    merged_loss: float


def measure_pair(bench: Bench, fork: Checkpoint, setting: Setting) -> Pair:
    """Train both volunteers, merge, calibrate, and tell the losses, the barrier half way, and the rates."""
    report, name = bench.report, setting.name
    parents = volunteers(bench, fork, setting)
    out = merged(parents, bench.place / f"{name}-merged.safetensors")
    ends = bench.loss(parents[0]), bench.loss(parents[1])
    pair = Pair(setting=setting, fork=fork, parents=parents, ends=ends, merged=out, merged_loss=bench.loss(out))
    tell_distance(report, pair)
    report.record(f"{name}.loss.fork", bench.loss(fork.path), NATS, note=f"step {setting.fork_step} of 480")
    for number, loss in enumerate(ends, 1):
        report.record(f"{name}.loss.parent{number}", loss, NATS, note=f"{setting.num_steps} steps on its own files")
    mean, note = sum(ends) / 2, "its parents' mean loss"
    if setting is LATE:
        report.at_most(f"{name}.loss.merged", pair.merged_loss, NATS, target=mean, note=note)
    else:
        report.record(f"{name}.loss.merged", pair.merged_loss, NATS, note=f"{note}: {mean:.5g}")
    path, refitted = calibrated(parents, out)
    report.record(f"{name}.loss.calibrated", bench.loss(path), NATS, note=f"merged: {pair.merged_loss:.5g}")
    tell_barrier(bench, pair)
    tell_rates(report, name, refitted)
    return pair


def measure_rules(bench: Bench, pair: Pair) -> None:
    """The same parents by the rules that need the checkpoint they came from."""
    report, name = bench.report, pair.setting.name
    with_base = merged(pair.parents, bench.place / f"{name}-with-base.safetensors", base=pair.fork.path)
    apart = int(np.count_nonzero(theta(pair.merged) != theta(with_base)))
    report.record(f"{name}.with_base.different", apart, "coordinates", note="merged without a base")
    total = merged(pair.parents, bench.place / f"{name}-sum.safetensors", base=pair.fork.path, rule="sum")
    total_calibrated, refitted = calibrated(pair.parents, total)
    for key, path in (("with_base", with_base), ("sum", total), ("sum.calibrated", total_calibrated)):
        report.record(f"{name}.loss.{key}", bench.loss(path), NATS, note=f"merged: {pair.merged_loss:.5g}")
    tell_shift(report, f"{name}.sum", refitted)


def tell_distance(report: Report, pair: Pair) -> None:
    name, start = pair.setting.name, theta(pair.fork.path)
    moves = [theta(parent) - start for parent in pair.parents]
    norms = [float(np.linalg.norm(move)) for move in moves]
    for number, norm in enumerate(norms, 1):
        share = norm / float(np.linalg.norm(start))
        report.record(f"{name}.moved.parent{number}", share, "fraction", note="the checkpoint's weights, by norm")
    cosine = float(moves[0] @ moves[1]) / (norms[0] * norms[1])
    report.record(f"{name}.moved.cosine", cosine, "", note="between both moves; 0: unrelated")


def tell_barrier(bench: Bench, pair: Pair) -> None:
    name, losses = pair.setting.name, {0.5: pair.merged_loss}
    for share in (0.25, 0.75):
        out = bench.place / f"{name}-{share}.safetensors"
        losses[share] = bench.loss(merged(pair.parents, out, weights=[str(1 - share), str(share)]))
        bench.report.record(f"{name}.line.{share}", losses[share], NATS, note=f"{share} of the way to parent 2")
    first, second = pair.ends
    barrier = max(loss - ((1 - share) * first + share * second) for share, loss in losses.items())
    note = "the straight line between the parents' losses"
    if pair.setting is LATE:
        bench.report.at_most(f"{name}.barrier", barrier, NATS, target=0.0, note=note)
    else:
        bench.report.record(f"{name}.barrier", barrier, NATS, note=note)


def tell_rates(report: Report, name: str, refitted: CalibrationReport) -> None:
    unit = "spikes per neuron and token"
    for refit in refitted.populations:
        note = f"parents' mean: {refit.target_rate:.5g}"
        report.record(f"{name}.rate.{refit.name}.merged", refit.rate_before, unit, note=note)
        report.record(f"{name}.rate.{refit.name}.calibrated", refit.rate_after, unit, note=note)
        report.record(f"{name}.rate.{refit.name}.factor", refit.factor, "", note="on its thresholds")
    tell_shift(report, name, refitted)


def tell_shift(report: Report, name: str, refitted: CalibrationReport) -> None:
    note = "parents' mean rate, worst population"
    report.record(f"{name}.rate_shift.merged", refitted.max_error_before, "fraction", note=note)
    shift, target = refitted.max_error_after, refitted.tolerance
    report.at_most(f"{name}.rate_shift.calibrated", shift, "fraction", target=target, note=note)


def measure(report: Report, place: Path) -> None:
    """Everything above, its files in `place`."""
    os.environ.setdefault("SPIKEMESH_CACHE", str(place / "cache"))
    bench, start_s = Bench(place, report), time.process_time()
    kept = checkpoints(bench)
    measure_rules(bench, measure_pair(bench, kept[LATE.fork_step], LATE))
    measure_pair(bench, kept[EARLY.fork_step], EARLY)
    report.record("cpu_seconds", time.process_time() - start_s, "s", note="training, merging and losses")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    report = Report(__file__, parser=parser)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as place:
        measure(report, Path(place))
    return report.finish()
