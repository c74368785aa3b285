"""Train models with 417 blocks, which make 835 populations of binary LIF neurons.

Both stages train on Python's standard library, on one core. Their runs are cached in benchmarks/results/depth.

    narrow   A model of width 48 must beat the same model with its blocks frozen. Both start from the same weights and
             read the same batches. They read bytes, and have no gate, memory or copy head. 20 minutes.
    preset   `sparse-deep` initializes, lowers its held-out loss in 20 small steps, and generates text. 8 minutes.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from benchmarks.common.cache import add_rerun_option, describe_training, load_or_measure
from benchmarks.common.report import Report
from benchmarks.model.support.short_training import on_cpu, prepare_task, train
from spikemesh.lm.family import describe_size
from spikemesh.lm.presets import Preset, build_preset, load_preset
from spikemesh.lm.train import evaluate_loss
from spikemesh.models.spiking.inference import Runtime, sample
from spikemesh.models.spiking.model import SpikingLM, initialize, measure_spike_rates
from spikemesh.utils.system.memory import keep_freed_memory, peak_rss_bytes
from spikemesh.utils.units import nats_to_bits

BPB = "bits per byte"
NUM_POPULATIONS = 835
MIN_GAIN_BPB = 0.015
"""A smaller difference between two losses could be noise."""

NARROW = {
    "model.num_layers": 417,
    "model.d_model": 48,
    "model.d_ff": 48,
    "model.density": 1.0,
    "model.max_event": 1,
    "model.gate": False,
    "model.copy_length": 0,
    "train.budget_tokens": 1,  # This makes one round.
    "train.inner_steps": 200,
    "train.warmup_steps": 10,
    "train.batch_size": 16,
    "train.seq_len": 128,
    # These rates were chosen on 24 blocks. At four times the rate of the blocks' matrices, frozen blocks did better.
    "train.learning_rate": 0.04,
    "train.lr_base_fan_in": 25,
    "train.head_lr_mult": 6.0,
    "train.embedding_lr_mult": 4.0,
    "train.depth_lr_exponent": 1.0,
}
NARROW_HELD_OUT_BYTES = 32_768

PRESET_SCHEDULE = {
    "train.budget_tokens": 1,  # This makes one round.
    "train.inner_steps": 20,
    "train.warmup_steps": 1,
    "train.batch_size": 2,
    "train.seq_len": 128,
    "train.tbptt_sequences": 1,
}
PRESET_HELD_OUT_BYTES = 4096
PROMPT = b"def "
NUM_GENERATED_BYTES = 100


def measure_training(preset: Preset, held_out_bytes: int, *, freeze_blocks: bool) -> tuple[SpikingLM, dict[str, Any]]:
    """Initialize and train a model. Return it with its held-out losses in bits per byte, rates and CPU times."""
    config, text, calibration, held_out = prepare_task(preset, held_out_bytes=held_out_bytes, seed=0)

    start_s = time.process_time()
    model = initialize(config, calibration, seed=0)
    init_s = time.process_time() - start_s
    loss_before = evaluate_loss(on_cpu(model), held_out)

    model.blocks.requires_grad_(not freeze_blocks)
    start_s = time.process_time()
    train(model, text, preset.train, seed=0)
    train_s = time.process_time() - start_s

    rates = measure_spike_rates(model, torch.from_numpy(held_out[:16, :-1]))
    return model, {
        "loss_before": nats_to_bits(loss_before),
        "loss_after": nats_to_bits(evaluate_loss(on_cpu(model), held_out)),
        "num_populations": len(rates),
        "min_rate": min(rates.values()),
        "max_rate": max(rates.values()),
        "init_s": init_s,
        "step_s": train_s / preset.train.num_steps,
    }


def measure_narrow(preset: Preset, *, freeze_blocks: bool) -> dict[str, Any]:
    _, result = measure_training(preset, NARROW_HELD_OUT_BYTES, freeze_blocks=freeze_blocks)
    return result


def measure_preset(preset: Preset) -> dict[str, Any]:
    """Train a model, and generate from it with the runtime."""
    model, result = measure_training(preset, PRESET_HELD_OUT_BYTES, freeze_blocks=False)
    session = Runtime(model.to_weights()).new_session()
    start_s = time.process_time()
    text = bytes(sample(session, PROMPT, num_bytes=NUM_GENERATED_BYTES))
    seconds = time.process_time() - start_s
    result["tokens_per_s"] = session.statistics.num_steps / seconds
    result["bytes_per_s"] = (len(PROMPT) + len(text)) / seconds
    result["text"] = text.decode()
    result["peak_rss_bytes"] = peak_rss_bytes()
    return result


def load_run(report: Report, name: str, preset: Preset, measure: Callable[[Preset], dict[str, Any]]) -> dict[str, Any]:
    report.begin(name)
    inputs = {"model": preset.model.to_dict(), "train": describe_training(preset.train)}
    return load_or_measure("depth", name, inputs, partial(measure, preset), rerun=report.arguments.rerun)


def report_training(report: Report, preset: Preset, run: dict[str, Any]) -> None:
    """Report what both stages measure."""
    size = describe_size(preset.family)
    batch = f"{preset.train.batch_size} x {preset.train.seq_len} tokens"
    report.at_least("populations", run["num_populations"], "populations", target=NUM_POPULATIONS, note=size)
    report.record("init.time", run["init_s"], "CPU seconds", note="")
    report.record("step.time", run["step_s"], "CPU seconds", note=batch)
    report.record("rate.min", run["min_rate"], "fraction", note="the least active population after training")
    report.record("rate.max", run["max_rate"], "fraction", note="the most active population after training")
    report.record("loss.before", run["loss_before"], BPB, note="")
    report.record("loss.after", run["loss_after"], BPB, note=f"{preset.train.num_steps} steps of {batch}")


def run_narrow(report: Report) -> None:
    preset = build_preset(NARROW)
    trained = load_run(report, "narrow.trained", preset, partial(measure_narrow, freeze_blocks=False))
    frozen = load_run(report, "narrow.frozen", preset, partial(measure_narrow, freeze_blocks=True))
    report_training(report, preset, trained)
    report.record("loss.frozen", frozen["loss_after"], BPB, note="only the embedding and the output layer train")
    gain = frozen["loss_after"] - trained["loss_after"]
    report.at_least("gain", gain, BPB, target=MIN_GAIN_BPB, note="frozen blocks minus trained blocks")


def run_preset(report: Report) -> None:
    preset = load_preset("sparse-deep", PRESET_SCHEDULE)
    run = load_run(report, "preset", preset, measure_preset)
    report_training(report, preset, run)
    report.at_least("gain", run["loss_before"] - run["loss_after"], BPB, target=MIN_GAIN_BPB, note="before minus after")
    report.record("memory", run["peak_rss_bytes"], "bytes", note="peak of the process")
    note = f"runtime, float32; {run['tokens_per_s']:.1f} tokens per CPU second"
    report.record("generate.speed", run["bytes_per_s"], "bytes per CPU second", note=note)
    report.record("generate.text", run["text"], "text", note=f"continues {PROMPT.decode()!r}")


STAGES = {"narrow": run_narrow, "preset": run_preset}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stage", choices=STAGES)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    torch.set_num_threads(1)
    keep_freed_memory()
    STAGES[report.arguments.stage](report)
    return report.finish(report.arguments.stage)
