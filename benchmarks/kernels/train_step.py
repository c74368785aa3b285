"""A whole training step: synapses only and compiled kernels, against masked dense layers and a loop over time in torch.

The same model, start, text and optimiser on both sides, each in a process of its own, taking steps in turn. Speed is
compared on one core by CPU time (and on all cores by wall time): the median of pairs, with the least and the largest.
Losses are compared step by step. All of it once per instruction set that the machine has, torch limited alike (`sets`).

  large          22.8 million weights (--width, --hidden), 1,024 bytes a step
  classic-nano   that preset, its model and its batch, on one core
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.numpy import save_file

from benchmarks.common.instruction_sets import run_per_instruction_set, target_if_simd
from benchmarks.common.report import Report, Spread
from benchmarks.kernels.workers.driver import Worker, build_command, in_turn, seconds_of
from spikemesh.models import ClassicConfig, initialize, to_flat_tensors
from spikemesh.outer import Layout
from spikemesh.run.config.presets import load_preset
from spikemesh.train import Corpus, TrainConfig, sample_batch

TRAIN_CONFIG = TrainConfig(batch_size=8, seq_len=128, learning_rate=0.01)
"""At twice the rate the sides part by 0.002 within 20 steps: a last bit becomes a spike, a spike another gradient."""
SHAPES = ("large", "classic-nano")

Answers = Mapping[str, Sequence[Mapping[str, Any]]]


def write_start(place: Path, config: ClassicConfig, train_config: TrainConfig) -> int:
    """The start of a run, as its workers read it; returns the number of coordinates."""
    text = Corpus.standard_library().get_shard(0, 8)
    sample = sample_batch(text, seed=0, step=0, batch_size=8, seq_len=128)[:, :-1]
    model = initialize(config, sample, seed=0)
    save_file({**to_flat_tensors(model), "text": np.array(text)}, place / "start.safetensors")
    settings = {"model": config.to_dict(), "train": train_config.to_dict()}
    (place / "settings.json").write_text(json.dumps(settings))
    return Layout.from_model(model).num_coordinates


def run(place: Path, threads: int, steps: int) -> tuple[Answers, dict[str, dict[str, Any]]]:
    """The answers of both sides, and the facts that they begin with."""
    facts: dict[str, dict[str, Any]] = {}

    def start(kind: str, environment: Mapping[str, str]) -> Worker:
        worker = Worker(build_command("train", place, kind, str(threads)), environment)
        facts[kind] = worker.facts
        return worker

    makers = {"dense": partial(start, "dense", {"SPIKEMESH_KERNELS": "numpy"}), "sparse": partial(start, "sparse", {})}
    return in_turn(makers, steps // 2, warm_up=0), facts


def report_speed(report: Report, answers: Answers, name: str, num_tokens: int, target: float | None = None) -> None:
    seconds = seconds_of(answers)
    for kind, values in seconds.items():
        ms = Spread.of([1000 * each for each in values])
        report.record(f"{name}.{kind}", ms, "ms per step", note=f"{num_tokens} tokens")
    ratio, note = (
        Spread.of_ratios(seconds["dense"], seconds["sparse"]),
        "masked dense layers and a LIF loop in torch",
    )
    report.at_least(f"{name}.ratio", ratio, "times faster", target=target, note=note)


def report_losses(report: Report, answers: Answers) -> None:
    losses = {kind: [answer["loss"] for answer in given] for kind, given in answers.items()}
    apart = max(abs(ours - theirs) for ours, theirs in zip(losses["sparse"], losses["dense"], strict=True))
    report.record("loss.first", losses["sparse"][0], "nats per byte", note="training batch")
    report.record("loss.last", losses["sparse"][-1], "nats per byte", note="training batch")
    note = f"the dense side's loss, all of {len(losses['dense'])} steps"
    report.at_most("loss.apart", apart, "nats per byte", target=1e-4, note=note)


def report_memory(report: Report, answers: Answers, facts: Mapping[str, Mapping[str, Any]]) -> None:
    """Weights, their gradients and two moments are four times the weights."""
    for kind, fact in facts.items():
        report.record(f"memory.{kind}", 4 * fact["weight_bytes"], "bytes", note="weights, gradients, two moments")
        report.record(f"peak.{kind}", max(a["peak_bytes"] for a in answers[kind]), "bytes", note="the whole process")
    share = facts["sparse"]["weight_bytes"] / facts["dense"]["weight_bytes"]
    report.at_most("memory.share", share, "of dense", target=0.12, note="weights, gradients, two moments in full")
    report.record("memory.pattern", facts["sparse"]["pattern_bytes"], "bytes", note="where the synapses are")


def measure_large(report: Report, place: Path) -> None:
    config, steps = ClassicConfig(d_model=report.arguments.width, d_ff=report.arguments.hidden), report.arguments.steps
    num_tokens = TRAIN_CONFIG.batch_size * TRAIN_CONFIG.seq_len
    report.record(
        "model.coordinates",
        write_start(place, config, TRAIN_CONFIG),
        "trained numbers",
        note="synapses, embeddings, neurons",
    )
    report.at_least("model.weights", config.graph.num_weights, "weights", target=20e6, note="if all were there")
    answers, facts = run(place, 1, steps)
    report_speed(report, answers, "one_core", num_tokens, target_if_simd(report, 5.0))
    report_losses(report, answers)
    report_memory(report, answers, facts)
    report_speed(report, run(place, torch.get_num_threads(), min(steps, 7))[0], "all_cores", num_tokens)


def measure_small(report: Report, place: Path) -> None:
    config, train_config, _ = load_preset("classic-nano")
    train_config = train_config.replace(learning_rate=TRAIN_CONFIG.learning_rate)
    write_start(place, config, train_config)
    answers, _ = run(place, 1, report.arguments.steps)
    report_speed(report, answers, "classic-nano", train_config.batch_size * train_config.seq_len)


def measure(report: Report) -> None:
    parts = {"large": measure_large, "classic-nano": measure_small}
    for shape in (report.arguments.shape,) if report.arguments.shape else SHAPES:
        with tempfile.TemporaryDirectory() as folder:
            parts[shape](report, Path(folder))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shape", choices=SHAPES, help="only this one")
    parser.add_argument("--width", type=int, default=2048, help="of the large shape")
    parser.add_argument("--hidden", type=int, default=5120, help="of the large shape")
    parser.add_argument("--steps", type=int, default=20)
    return run_per_instruction_set(__file__, parser, measure)
