"""Compare seven block-sparse layers with one, and tune the rule that scales learning rates with depth.

The proxies for `1b` have about 2 million trainable parameters, and train for 600 steps of 1,024 bytes on prose.

The rule divides the learning rate of each block's output matrix by `num_layers ** depth_lr_exponent`. An exponent of
0.5 resembles Depth-muP (Yang et al. 2023), and 1 resembles CompleteP (Dey et al. 2025). Both depths get the same two
learning rates. Each result comes from one seed, so differences below 0.015 bits per byte are noise.

Runs are cached in benchmarks/results/depth. All of them together take about 45 minutes on one core.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping

from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.report import Report
from benchmarks.model.support.training import Run, SpikingSpec, train
from spikemesh.units import nats_to_bits

NUM_STEPS, LEARNING_RATES = 600, (0.035, 0.07)
PROXY = {
    "model.density": 0.0625,
    "model.ngram_rows": 2048,
    "model.ngram_dim": 64,
    "model.embedding_density": 0.25,
    "train.batch_size": 4,
    "train.tbptt_sequences": 1,
    "train.depth_lr_exponent": 0.0,
}
DEEP = {"model.num_layers": 7, "model.d_model": 512, "model.d_ff": 2048, "model.fast_weight_heads": 2}
SHALLOW = {"model.num_layers": 1, "model.d_model": 1024, "model.d_ff": 9600, "model.fast_weight_heads": 8}


def make_run(overrides: Mapping[str, float], learning_rate: float = LEARNING_RATES[0]) -> Run:
    model = SpikingSpec(preset="base", overrides=(*(PROXY | overrides).items(),), learning_rate=learning_rate)
    return Run(model=model, dataset="prose", num_steps=NUM_STEPS)


def iter_runs() -> Iterator[tuple[str, Run]]:
    for rate in LEARNING_RATES:
        yield f"seven_layers.exponent_1.lr_{rate}", make_run(DEEP | {"train.depth_lr_exponent": 1.0}, rate)
        yield f"one_layer.lr_{rate}", make_run(SHALLOW, rate)
    for exponent in (0.0, 0.5):
        run = make_run(DEEP | {"train.depth_lr_exponent": exponent})
        yield f"seven_layers.exponent_{exponent:g}.lr_{LEARNING_RATES[0]}", run
    yield "random_masks", make_run(SHALLOW | {"model.block_sparse": False})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add_rerun_option(parser)
    report, losses = Report(__file__, parser=parser), {}
    for name, run in iter_runs():
        report.begin(name)
        result = load_or_measure(
            "depth", name, run.describe(), lambda run=run: train(run), rerun=report.arguments.rerun
        )
        losses[name] = nats_to_bits(result["loss"])
        note = f"{result['num_parameters']:,} parameters; highest spike rate {max(result['rates'].values()):.2f}"
        report.record(name, losses[name], "bits per byte", note=note)
    deep, shallow = (min(loss for name, loss in losses.items() if name.startswith(kind)) for kind in ("seven", "one"))
    report.record("gap.depth", deep - shallow, "bits per byte", note="best seven layers minus best one layer")
    gap = losses[f"one_layer.lr_{LEARNING_RATES[0]}"] - losses["random_masks"]
    report.record("gap.blocks", gap, "bits per byte", note="blocks minus random masks, one layer, same learning rate")
    return report.finish()
