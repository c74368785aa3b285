"""Time a whole training step with sparse kernels against masked dense layers in torch.

Both sides use the same model, initial weights, data and optimizer. They run in separate processes and take turns. Speed
is compared by CPU time on one core and by wall time on all cores, as the median over paired steps. Losses are compared
at every step. The benchmark runs once per instruction set, with torch limited to the same set.

The shapes are:

    large          22.8 million weights (see --d-model and --d-ff), 1,024 bytes per step
    classic-nano   the model and batch of that preset, on one core only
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
from benchmarks.kernels.workers.driver import Worker, build_command, extract_seconds, run_in_turns
from spikemesh.models import ClassicConfig, initialize, to_flat_tensors
from spikemesh.outer import Layout
from spikemesh.run.config.presets import load_preset
from spikemesh.train import Corpus, TrainConfig, sample_batch

TRAIN_CONFIG = TrainConfig(batch_size=8, seq_len=128, learning_rate=0.01)
"""The learning rate is low enough for both sides to stay comparable.

At twice this rate, their losses differ by 0.002 within 20 steps, because a rounding difference flips a spike, which
changes the gradient.
"""
SHAPES = ("large", "classic-nano")

Replies = Mapping[str, Sequence[Mapping[str, Any]]]


def write_inputs(folder: Path, config: ClassicConfig, train_config: TrainConfig) -> int:
    """Write the initial weights, data and configs for the workers. Return the number of trainable parameters."""
    text = Corpus.standard_library().get_shard(0, 8)
    sample = sample_batch(text, seed=0, step=0, batch_size=8, seq_len=128)[:, :-1]
    model = initialize(config, sample, seed=0)
    save_file({**to_flat_tensors(model), "text": np.array(text)}, folder / "initial.safetensors")
    configs = {"model": config.to_dict(), "train": train_config.to_dict()}
    (folder / "config.json").write_text(json.dumps(configs))
    return Layout.from_model(model).num_coordinates


def run_workers(folder: Path, threads: int, steps: int) -> tuple[Replies, dict[str, dict[str, Any]]]:
    """Run both sides. Return their replies for each step, and the model sizes that they printed at startup."""
    sizes: dict[str, dict[str, Any]] = {}

    def start_worker(kind: str, environment: Mapping[str, str]) -> Worker:
        worker = Worker(build_command("train", folder, kind, str(threads)), environment)
        sizes[kind] = worker.info
        return worker

    factories = {
        "dense": partial(start_worker, "dense", {"SPIKEMESH_KERNELS": "numpy"}),
        "sparse": partial(start_worker, "sparse", {}),
    }
    return run_in_turns(factories, steps // 2, warm_up=0), sizes


def report_speed(report: Report, replies: Replies, name: str, num_tokens: int, target: float | None = None) -> None:
    seconds = extract_seconds(replies)
    for kind, values in seconds.items():
        ms = Spread.from_values([1000 * step_s for step_s in values])
        report.record(f"{name}.{kind}", ms, "ms per step", note=f"{num_tokens} tokens")
    ratio, note = (
        Spread.from_ratios(seconds["dense"], seconds["sparse"]),
        "masked dense layers and a LIF loop in torch",
    )
    report.at_least(f"{name}.ratio", ratio, "times faster", target=target, note=note)


def report_losses(report: Report, replies: Replies) -> None:
    losses = {kind: [reply["loss"] for reply in steps] for kind, steps in replies.items()}
    max_difference = max(
        abs(sparse_loss - dense_loss) for sparse_loss, dense_loss in zip(losses["sparse"], losses["dense"], strict=True)
    )
    report.record("loss.first", losses["sparse"][0], "nats per byte", note="training batch")
    report.record("loss.last", losses["sparse"][-1], "nats per byte", note="training batch")
    note = f"largest difference from the dense loss over {len(losses['dense'])} steps"
    report.at_most("loss.max_difference", max_difference, "nats per byte", target=1e-4, note=note)


def report_memory(report: Report, replies: Replies, sizes: Mapping[str, Mapping[str, Any]]) -> None:
    """Report memory use. Weights, gradients and Adam's two moments take four times the size of the weights."""
    for kind, size in sizes.items():
        report.record(f"memory.{kind}", 4 * size["weight_bytes"], "bytes", note="weights, gradients, two moments")
        report.record(f"peak.{kind}", max(a["peak_bytes"] for a in replies[kind]), "bytes", note="the whole process")
    fraction = sizes["sparse"]["weight_bytes"] / sizes["dense"]["weight_bytes"]
    report.at_most(
        "memory.fraction", fraction, "of dense", target=0.12, note="dense weights, gradients and two moments"
    )
    report.record("memory.pattern", sizes["sparse"]["pattern_bytes"], "bytes", note="indices of the synapses")


def measure_large(report: Report, folder: Path) -> None:
    config, steps = ClassicConfig(d_model=report.arguments.d_model, d_ff=report.arguments.d_ff), report.arguments.steps
    num_tokens = TRAIN_CONFIG.batch_size * TRAIN_CONFIG.seq_len
    report.record(
        "model.parameters",
        write_inputs(folder, config, TRAIN_CONFIG),
        "trainable parameters",
        note="synapses, embeddings, neurons",
    )
    report.at_least("model.weights", config.graph.num_weights, "weights", target=20e6, note="dense weight count")
    replies, sizes = run_workers(folder, 1, steps)
    report_speed(report, replies, "one_core", num_tokens, target_if_simd(report, 5.0))
    report_losses(report, replies)
    report_memory(report, replies, sizes)
    report_speed(report, run_workers(folder, torch.get_num_threads(), min(steps, 7))[0], "all_cores", num_tokens)


def measure_small(report: Report, folder: Path) -> None:
    config, train_config, _ = load_preset("classic-nano")
    train_config = train_config.replace(learning_rate=TRAIN_CONFIG.learning_rate)
    write_inputs(folder, config, train_config)
    replies, _ = run_workers(folder, 1, report.arguments.steps)
    report_speed(report, replies, "classic-nano", train_config.batch_size * train_config.seq_len)


def measure(report: Report) -> None:
    parts = {"large": measure_large, "classic-nano": measure_small}
    for shape in (report.arguments.shape,) if report.arguments.shape else SHAPES:
        with tempfile.TemporaryDirectory() as temp_dir:
            parts[shape](report, Path(temp_dir))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shape", choices=SHAPES, help="run only this shape")
    parser.add_argument("--d-model", type=int, default=2048, help="size of the large shape")
    parser.add_argument("--d-ff", type=int, default=5120, help="size of the large shape")
    parser.add_argument("--steps", type=int, default=20)
    return run_per_instruction_set(__file__, parser, measure)
