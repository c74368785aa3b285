"""Compare three initialization schemes by their firing rates, their STDP drift and the loss after short training.

`nano` trains on Python's standard library for 300 steps. All figures come from held-out text, and are means over the
seeds. The schemes are in `support/init_schemes.py`.

The runs take a few minutes on one core, and are cached in benchmarks/results/init_study.
"""

from __future__ import annotations

import argparse
import statistics
from functools import partial

import torch

from benchmarks.common.cache import add_rerun_option, describe_training, load_or_measure
from benchmarks.common.report import Report
from benchmarks.model.support.init_schemes import Scheme, compute_relative_drift, initialize_with_scheme, record_spikes
from benchmarks.model.support.short_training import on_cpu, prepare_task, train
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.train import evaluate_loss
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

SEEDS = (0, 1)
SCHEDULE = {"train.budget_tokens": 1, "train.inner_steps": 300, "train.warmup_steps": 15}
"""One round, which spends any smaller budget."""
HELD_OUT_BYTES = 100_000
NUM_SPIKE_SEQUENCES = 32
UNITS = {
    "rate": "initial firing rate, mean of the neurons in the blocks",
    "rate_std": "standard deviation of that rate between neurons",
    "drift": "initial STDP drift of a neuron's summed weights, as a fraction of its potentiation",
    "loss": "bits per byte after training",
}


def measure(preset: Preset, scheme: Scheme, seed: int) -> dict[str, float]:
    """Return the figures in `UNITS` for one run."""
    config, text, calibration, held_out = prepare_task(preset, held_out_bytes=HELD_OUT_BYTES, seed=seed)
    model = initialize_with_scheme(scheme, config, calibration, seed)

    stride = len(held_out) // NUM_SPIKE_SEQUENCES
    spikes = record_spikes(model, torch.from_numpy(held_out[::stride, :-1]))
    rates = torch.cat([values.mean((0, 1)) for name, values in spikes.items() if name.startswith("blocks.")])

    train(model, text, preset.train, seed=seed)
    return {
        "rate": float(rates.mean()),
        "rate_std": float(rates.std()),
        "drift": compute_relative_drift(config, spikes),
        "loss": nats_to_bits(evaluate_loss(on_cpu(model), held_out)),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    torch.set_num_threads(1)
    keep_freed_memory()
    preset = load_preset("nano", SCHEDULE)
    inputs = {"model": preset.model.to_dict(), "train": describe_training(preset.train)}
    rerun = report.arguments.rerun
    for scheme in Scheme:
        runs = []
        for seed in report.arguments.seeds:
            measure_run = partial(measure, preset, scheme, seed)
            runs.append(load_or_measure("init_study", f"{scheme}.{seed}", inputs, measure_run, rerun=rerun))
        for name, unit in UNITS.items():
            values = [run[name] for run in runs]
            per_seed = "; ".join(f"{value:.4f}" for value in values)
            report.record(f"{scheme}.{name}", statistics.mean(values), unit, note=f"seeds: {per_seed}")
    return report.finish()
