"""Merge two models that were trained separately from one checkpoint, and measure the loss.

A `nano` checkpoint is trained on a third of the files in Python's standard library. Two copies, the parents,
then train on the other two thirds. The `late` scenario forks from the finished checkpoint at a lower learning rate. The
`early` scenario forks after a tenth of the training, so the parents end far apart. Losses are measured on held-out
files. The benchmark takes two minutes on one core.

    merged      the active mean of the parents
    with_base   the active mean of their differences from the checkpoint
    sum         the checkpoint plus both differences (task arithmetic)
    barrier     the largest excess of an interpolated model's loss over the interpolated losses of the parents, at 1/4,
                1/2 and 3/4 of the way between them
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

import spikemesh
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report
from benchmarks.model.support.short_training import on_cpu
from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import Trainer, evaluate_loss
from spikemesh.models.spiking.model import SpikingLM, initialize, measure_spike_rates

Floats = npt.NDArray[np.float32]

NATS = "nats per byte"
EVAL_SEQUENCES = 100
EVAL_SEQ_LEN = 256
RATE_SEQUENCES = 16
NUM_STEPS = 480
ONE_ROUND = {"train.budget_tokens": 1, "train.warmup_steps": 12}


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """When the parents fork, and how they train from there to the end of the learning rate's schedule."""

    name: str
    fork_step: int
    num_steps: int
    lr_factor: float
    """The parents' peak learning rate, relative to the preset's."""
    progress: float
    """The point of the learning rate schedule, from 0 to 1, at which the parents start."""


LATE = Scenario(name="late", fork_step=NUM_STEPS, num_steps=240, lr_factor=0.4, progress=0.0)
EARLY = Scenario(name="early", fork_step=48, num_steps=192, lr_factor=1.0, progress=0.2)


class Workspace:
    """The corpus, model, scratch folder and report that all measurements share."""

    def __init__(self, folder: Path, report: Report) -> None:
        self.folder = folder
        self.report = report
        self.corpus = InMemoryDataset.standard_library()
        self.family = add_tokenizer(load_preset("nano").family, self.corpus.get_shard(0, 3))
        held_out = TokenizedText(self.corpus.held_out_text, self.family.tokenizer)
        self._sequences = take_eval_sequences(held_out, num_sequences=EVAL_SEQUENCES, seq_len=EVAL_SEQ_LEN)

    def save(self, name: str, model: torch.nn.Module) -> Path:
        assert isinstance(model, SpikingLM)
        return model.save_pretrained(self.folder / f"{name}.safetensors")

    def compute_loss(self, path: Path) -> float:
        return evaluate_loss(on_cpu(SpikingLM.from_pretrained(path)), self._sequences)

    def measure_rates(self, path: Path) -> dict[str, float]:
        tokens = torch.from_numpy(self._sequences[:RATE_SEQUENCES, :-1])
        return measure_spike_rates(SpikingLM.from_pretrained(path), tokens)


def train_checkpoints(workspace: Workspace) -> dict[int, Path]:
    """Train one model, and save it at each step at which a scenario forks."""
    schedule = {**ONE_ROUND, "train.inner_steps": NUM_STEPS}
    preset = load_preset("nano", schedule)._replace(family=workspace.family)
    text = workspace.corpus.get_shard(0, 3)
    tokenized = TokenizedText(text, preset.model.tokenizer)
    sample = sample_batch(tokenized, seed=0, step=1_000_000, batch_size=16, seq_len=preset.train.seq_len)
    model = initialize(preset.model, sample[:, :-1], seed=0)
    trainer = Trainer(*preset, ParameterVector(model)[:], text, seed=0)
    forks = {}
    for step in sorted({EARLY.fork_step, LATE.fork_step}):
        trainer.train(step - trainer.learner.step, trainer.learner.step / NUM_STEPS)
        forks[step] = workspace.save(f"step-{step}", trainer.model)
    return forks


def train_parents(workspace: Workspace, fork: Path, scenario: Scenario) -> list[Path]:
    """Train both parents, each on its own third of the files, and return their paths."""
    schedule = {
        **ONE_ROUND,
        "train.inner_steps": round(scenario.num_steps / (1 - scenario.progress)),
        "train.learning_rate": scenario.lr_factor * load_preset("nano").train.learning_rate,
    }
    preset = load_preset("nano", schedule)._replace(family=workspace.family)
    parents = []
    for shard in (1, 2):
        trainer = Trainer(*preset, load_weights(fork), workspace.corpus.get_shard(shard, 3), seed=shard)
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


def load_weights(path: Path) -> Floats:
    """Load the trainable parameters of a model file as one vector."""
    return ParameterVector(SpikingLM.from_pretrained(path))[:]


@dataclass(frozen=True, kw_only=True)
class Pair:
    """Two parents and their merge."""

    scenario: Scenario
    fork: Path
    parents: Sequence[Path]
    parent_losses: tuple[float, float]
    """The held-out losses of the parents."""
    merged: Path
    merged_loss: float


def measure_pair(workspace: Workspace, fork: Path, scenario: Scenario) -> Pair:
    """Train and merge the parents, and report the losses, the barrier and the spike rates."""
    report = workspace.report
    name = scenario.name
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
        f"{name}.loss.fork", workspace.compute_loss(fork), NATS, note=f"step {scenario.fork_step} of {NUM_STEPS}"
    )
    for number, loss in enumerate(parent_losses, 1):
        report.record(f"{name}.loss.parent{number}", loss, NATS, note=f"{scenario.num_steps} steps on its own files")
    mean = sum(parent_losses) / 2
    note = "the parents' mean loss"
    if scenario is LATE:
        report.at_most(f"{name}.loss.merged", pair.merged_loss, NATS, target=mean, note=note)
    else:
        report.record(f"{name}.loss.merged", pair.merged_loss, NATS, note=f"{note}: {mean:.5g}")
    report_barrier(workspace, pair)
    report_rates(workspace, pair)
    return pair


def measure_base_methods(workspace: Workspace, pair: Pair) -> None:
    """Merge the parents with the methods that use their common checkpoint as a base."""
    report = workspace.report
    name = pair.scenario.name
    with_base = merge_parents(pair.parents, workspace.folder / f"{name}-with-base.safetensors", base=pair.fork)
    num_different = int(np.count_nonzero(load_weights(pair.merged) != load_weights(with_base)))
    report.record(
        f"{name}.with_base.different", num_different, "parameters", note="compared with the merge without a base"
    )
    total = merge_parents(pair.parents, workspace.folder / f"{name}-sum.safetensors", base=pair.fork, method="sum")
    for key, path in (("with_base", with_base), ("sum", total)):
        report.record(f"{name}.loss.{key}", workspace.compute_loss(path), NATS, note=f"merged: {pair.merged_loss:.5g}")


def report_updates(report: Report, pair: Pair) -> None:
    name = pair.scenario.name
    start = load_weights(pair.fork)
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
    name = pair.scenario.name
    losses = {0.5: pair.merged_loss}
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


def report_rates(workspace: Workspace, pair: Pair) -> None:
    report = workspace.report
    name = pair.scenario.name
    first, second = map(workspace.measure_rates, pair.parents)
    shifts = []
    for population, rate in workspace.measure_rates(pair.merged).items():
        mean = (first[population] + second[population]) / 2
        shifts.append(rate / mean - 1)
        report.record(f"{name}.rate.{population}", rate, "events per neuron and token", note=f"parents: {mean:.5g}")
    note = "deviation from the parents' mean rate, worst population"
    report.record(f"{name}.rate_shift", max(shifts, key=abs), "fraction", note=note)


def measure(report: Report, folder: Path) -> None:
    """Run both scenarios, with scratch files in `folder`."""
    workspace = Workspace(folder, report)
    start_s = time.process_time()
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
