"""Compare Muon with AdamW for the small presets, by the time of a step and by the loss after equal CPU time.

One worker trains on Python's standard library with one thread. AdamW takes a fixed number of steps, and Muon as many as
fit in the same time. Both have the preset's learning rate, and a complete schedule. It takes about four minutes.

"""

from __future__ import annotations

import time

import torch

from benchmarks.common.report import Report, Spread
from benchmarks.model.support.short_training import Task, on_cpu, prepare_task, train
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import TrainConfig, TrainingStep, evaluate_loss, stream_batches
from spikemesh.models.spiking.model import initialize
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

TIMED_STEPS = {"tiny": 50, "nano": 30, "storybook": 15, "25m": 3}
ADAMW_STEPS = {"nano": 1080, "storybook": 500}
"""That of `nano` is its whole budget. That of `storybook` is 1/64 of it."""
HELD_OUT_BYTES = 65_536


def time_steps(task: Task, train_config: TrainConfig, num_steps: int) -> dict[str, list[float]]:
    """Return the CPU seconds of each step, by optimizer. The two take turns, so other programs disturb both alike."""
    model = on_cpu(initialize(task.config, task.calibration, seed=0), train_config.batch_size)
    batches = stream_batches(task.text, task.config.tokenizer, train_config, seed=0)
    steps = {name: TrainingStep(model, train_config.replace(optimizer=name)) for name in ("adamw", "muon")}
    times_s: dict[str, list[float]] = {name: [] for name in steps}
    for _ in range(num_steps):
        for name, step in steps.items():
            start_s = time.process_time()
            step.run_next(batches, train_config.learning_rate / train_config.warmup_steps)
            times_s[name].append(time.process_time() - start_s)
    return times_s


def report_loss(report: Report, preset: str, task: Task, train_config: TrainConfig, num_steps: int) -> None:
    model = initialize(task.config, task.calibration, seed=0)
    start_s = time.process_time()
    train(model, task.text, train_config.replace(inner_steps=num_steps).with_num_updates(1), seed=0)
    note = f"{num_steps:,} steps in {time.process_time() - start_s:.0f} s; one seed"
    loss = nats_to_bits(evaluate_loss(on_cpu(model), task.held_out))
    report.record(f"{preset}.{train_config.optimizer}.loss", loss, "bits per byte", note=note)


def main() -> int:
    report = Report(__file__, __doc__)
    torch.set_num_threads(1)
    keep_freed_memory()
    for name, num_timed_steps in TIMED_STEPS.items():
        preset = load_preset(name)
        task = prepare_task(preset, held_out_bytes=HELD_OUT_BYTES, seed=0)
        times_s = time_steps(task, preset.train, num_timed_steps)
        slowdown = Spread.from_ratios(times_s["muon"], times_s["adamw"])
        note = f"a step with AdamW takes {1000 * Spread.from_values(times_s['adamw']).median:,.1f} ms"
        report.record(f"{name}.slowdown", slowdown, "times the step with AdamW", note=note)
        if name in ADAMW_STEPS:
            num_muon_steps = round(ADAMW_STEPS[name] / slowdown.median)
            report_loss(report, name, task, preset.train.replace(optimizer="adamw"), ADAMW_STEPS[name])
            report_loss(report, name, task, preset.train.replace(optimizer="muon"), num_muon_steps)
    return report.finish()
