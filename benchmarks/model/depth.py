"""Compare seven layers with one, and tune the rule that scales learning rates with depth.

The proxies for `1b` have about 2 million trainable parameters, and train for 600 steps of 1,024 bytes on prose.

The rule divides the learning rate of each block's output matrix by `num_layers ** depth_lr_exponent`. An exponent of
0.5 resembles Depth-muP (Yang et al. 2023), and 1 resembles CompleteP (Dey et al. 2025). Both depths get the same two
learning rates. Each result comes from one seed, so differences below 0.015 bits per byte are noise.

Runs are cached in benchmarks/results/depth. All of them together take about 45 minutes on one core.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch

from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.datasets import PROSE
from benchmarks.common.report import Report
from spikemesh.lm.data import Corpus, sample_batch, take_eval_sequences
from spikemesh.lm.model import initialize, measure_spike_rates
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.train import AdamW, TBPTTRunner, evaluate_loss
from spikemesh.utils.system import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

LEARNING_RATES = (0.035, 0.07)
HELD_OUT_BYTES = 400_000
PROXY = {
    "model.density": 0.0625,
    "model.ngram_rows": 2048,
    "model.ngram_dim": 64,
    "train.num_rounds": 1,
    "train.inner_steps": 600,
    "train.batch_size": 4,
    "train.seq_len": 256,
    "train.tbptt_sequences": 1,
}
DEEP = {"model.num_layers": 7, "model.d_model": 512, "model.d_ff": 2048, "model.fast_weight_heads": 2}
SHALLOW = {"model.num_layers": 1, "model.d_model": 1024, "model.d_ff": 9600, "model.fast_weight_heads": 8}


def make_preset(shape: dict[str, int], learning_rate: float, exponent: float) -> Preset:
    schedule = {"train.learning_rate": learning_rate, "train.depth_lr_exponent": exponent}
    return load_preset("base", PROXY | shape | schedule)


def iter_runs() -> Iterator[tuple[str, Preset]]:
    for rate in LEARNING_RATES:
        yield f"seven_layers.exponent_1.lr_{rate}", make_preset(DEEP, rate, 1.0)
        yield f"one_layer.lr_{rate}", make_preset(SHALLOW, rate, 0.0)
    rate = LEARNING_RATES[0]
    for exponent in (0.0, 0.5):
        yield f"seven_layers.exponent_{exponent:g}.lr_{rate}", make_preset(DEEP, rate, exponent)


def train(preset: Preset) -> dict[str, Any]:
    """Train a model on one thread, and return its held-out loss in nats per byte, its spike rates and its size."""
    torch.set_num_threads(1)
    keep_freed_memory()
    corpus = Corpus.load(PROSE)
    config = preset.train
    sample = sample_batch(corpus.train_text, seed=0, step=0, batch_size=8, seq_len=config.seq_len)
    model = initialize(preset.model, sample[:, :-1], seed=0)
    optimizer = AdamW(model, config)
    runner = TBPTTRunner(corpus.train_text, config, seed=100)
    for step in range(config.num_steps):
        runner.train_step(model, optimizer, step, config.lr_at(step / config.num_steps))
    held_out = take_eval_sequences(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=config.seq_len)
    rates = measure_spike_rates(model, torch.from_numpy(held_out[:32, :-1]))
    return {
        "loss": round(evaluate_loss(model, held_out), 4),
        "rates": {name: round(rate, 4) for name, rate in rates.items()},
        "num_parameters": model.config.layout.num_parameters,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    losses = {}
    for name, preset in iter_runs():
        report.begin(name)
        inputs = {"model": preset.model.to_dict(), "train": preset.train.to_dict()}
        result = load_or_measure("depth", name, inputs, partial(train, preset), rerun=report.arguments.rerun)
        losses[name] = nats_to_bits(result["loss"])
        note = f"{result['num_parameters']:,} parameters; highest spike rate {max(result['rates'].values()):.2f}"
        report.record(name, losses[name], "bits per byte", note=note)
    deep, shallow = (min(loss for name, loss in losses.items() if name.startswith(kind)) for kind in ("seven", "one"))
    report.record("gap.depth", deep - shallow, "bits per byte", note="best seven layers minus best one layer")
    return report.finish()
