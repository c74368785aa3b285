"""Compare the held-out loss of spiking models with a transformer, an LSTM and file compressors.

The neural baselines have as many trainable parameters as the spiking model, and all models read the same sequences in
the same order. The `dictionary` dataset checks whether the results on `prose` and `code` carry over to a third corpus.

Each finished run is cached in benchmarks/results/quality, so an interrupted command resumes where it stopped. On one
core, a run of 1,500 steps takes two to ten minutes, or hours for `base` and its transformer. Runs of 4,000 steps cover
only `nano` and the transformer, and take five to thirty minutes.
"""

from __future__ import annotations

import argparse
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from benchmarks.common.cache import Rerun, add_rerun_option, load_or_measure
from benchmarks.common.report import RESULTS, Report
from benchmarks.model.support.baselines import Shape, Transformer
from benchmarks.model.support.compressors import COMPRESSORS, measure_compressor
from benchmarks.model.support.loss_curves import Panel, plot_loss_curves
from benchmarks.model.support.training import (
    BATCH_SIZE,
    CONTEXT_LENGTHS,
    DATASETS,
    POSITION_RANGE_ENDS,
    SEQ_LEN,
    LSTMSpec,
    ModelSpec,
    Run,
    SpikingSpec,
    TransformerSpec,
    compare_step_times,
    evaluate_datastore,
    evaluate_quantized,
    resolve_configs,
    train,
)
from spikemesh.run.size import count_operations
from spikemesh.train import Corpus

RATES = (2e-3, 4e-3, 6e-3, 8e-3, 12e-3)
"""The default learning rates to try for the transformer. The best one is reported."""
OTHER_SHAPES = {"80x3": Shape(width=80, hidden=169, num_layers=3), "48x7": Shape(width=48, hidden=149, num_layers=7)}
"""A wider and a deeper transformer with as many parameters as the default one (width 64, 4 layers)."""
BEST_RATES = (4e-3, 6e-3)
"""The best two of `RATES`, which are used for the other shapes and for the dictionary."""
LONG_RATES = (*BEST_RATES, 8e-3)
TARGETS = {"prose.1500": 1.015, "prose.4000": 1.04, "code.1500": 0.93, "code.4000": 1.0}
TARGETS |= {"small.prose.1500": 1.015, "small.code.1500": 1.0}
"""The maximum ratio of our loss to the transformer's."""
MASKED_BASE = {"model.block_sparse": False, "model.density": 0.0645, "model.d_ff": 12000, "model.ascii": True}
"""The committed runs of `base` took hours, and used random masks and ASCII mode, unlike today's preset."""
LARGER_MODELS = {
    "small": SpikingSpec(preset="small"),
    "base": SpikingSpec(preset="base", overrides=(*MASKED_BASE.items(),)),
}
LARGER_BASELINES = {
    "small": [
        TransformerSpec(shape=Shape(width=128, hidden=320, num_layers=5), learning_rate=rate)
        for rate in (2e-3, 3e-3, 4e-3, 6e-3)
    ],
    "base": [TransformerSpec(shape=Shape(width=320, hidden=853, num_layers=8, num_heads=10), learning_rate=2e-3)],
}
"""The transformers for the larger presets. The learning rate for `base` is not tuned, only lowered for its width."""
EQUAL_TIME_STEPS = {"nano": 2100, "small": 1500}
"""The number of steps that each preset can take in the time of the transformer's 1,500 steps."""
EQUAL_OPS_SHAPE = Shape(width=24, hidden=64, num_layers=3)
"""A transformer with at least as many operations per byte as `nano`, and a seventh of its parameters."""
MIN_GAIN_NATS = 0.02
"""The required gain in nats per byte of `base` over `small`, and of `nano` from a longer context or more steps."""
STREAMING = SpikingSpec(overrides=(("train.tbptt_sequences", 8),), learning_rate=0.025)
"""The model for the single-pass run. It trains with state carried across sequences, as in its evaluation."""
EQUAL_OPS_RATES = (6e-3, 12e-3)
LSTM_RATES = (4e-3, 8e-3, 16e-3, 32e-3, 64e-3, 128e-3)
MAIN_DATASETS = ("prose", "code")
NATS, BITS = "nats per byte", "bits per byte"
SHORT_STEPS = 1500
NO_SPARSITY = (("model.density", 1.0), ("model.embedding_density", 1.0), ("model.d_model", 96), ("model.d_ff", 380))
REMOVALS = {
    "bursts": (("model.bursts", False),),
    "ngrams": (("model.ngram_order", 1), ("model.word_embedding", False)),
    "words": (("model.word_embedding", False),),
    "columns": (("model.column_embedding", False),),
    "fast_weights": (("model.fast_weight_heads", 0), ("model.density", 0.44)),
    "copy_head": (("model.copy_length", 0),),
    "leaky_readout": (("model.leaky_readout", False),),
    "sparsity": NO_SPARSITY,
}
"""The overrides that remove one component from `nano`.

To keep the number of parameters equal, the variant without fast weights is denser, and the one without sparsity has
fewer neurons.
"""
ADDITIONS = {
    "delays": (("model.num_axon_delays", 4),),
    "tbptt": (("train.tbptt_sequences", 8),),
    "depth": (("model.num_layers", 2), ("model.d_ff", 256), ("model.fast_weight_heads", 1)),
}
"""The overrides that add one component to `nano`. The deeper variant has two blocks of half the size."""
CACHE_FOLDER = "quality"


def train_cached(name: str, run: Run, *, rerun: Rerun) -> dict[str, Any]:
    seed = f".seed{run.seed}" if run.seed else ""
    key = f"{name}.{run.dataset}.{run.num_steps}{seed}"
    return load_or_measure(CACHE_FOLDER, key, run.describe(), partial(train, run), rerun=rerun)


def train_best(name: str, runs: Mapping[str, Run], *, num_seeds: int = 1, rerun: Rerun) -> dict[str, Any]:
    """Train all variants and return the result with the lowest loss, extended by its `variant`, `run` and `losses`.

    With several seeds, `loss` is their mean, and the other fields come from the first seed.
    """
    results = {variant: train_cached(f"{name}.{variant}", run, rerun=rerun) for variant, run in runs.items()}
    variant, first = min(results.items(), key=lambda entry: entry[1]["loss"])
    others = [
        train_cached(f"{name}.{variant}", replace(runs[variant], seed=seed), rerun=rerun)
        for seed in range(1, num_seeds)
    ]
    losses = [entry["loss"] for entry in (first, *others)]
    return first | {"variant": variant, "loss": statistics.mean(losses), "losses": losses, "run": runs[variant]}


def load_step_ratio(spiking: Mapping[str, Any], baseline: Mapping[str, Any], report: Report) -> dict[str, Any]:
    """Return the ratio of the step times of two results of `train_best`."""
    runs: list[Run] = [spiking["run"], baseline["run"]]
    key = f"paired.{spiking['run'].model.preset}.{runs[0].dataset}.{runs[0].num_steps}"
    inputs = {"runs": [run.describe() for run in runs]}
    return load_or_measure(CACHE_FOLDER, key, inputs, partial(compare_step_times, *runs), rerun=report.arguments.rerun)


def compare(dataset: str, num_steps: int, report: Report) -> dict[str, dict[str, Any]]:
    """Compare `nano` with the baselines on one dataset. Return each model's best result."""
    key, arguments = f"{dataset}.{num_steps}", report.arguments
    is_tuned = num_steps == SHORT_STEPS and dataset in MAIN_DATASETS
    rates = arguments.rates if is_tuned else BEST_RATES if num_steps == SHORT_STEPS else LONG_RATES
    models: dict[str, dict[str, ModelSpec]] = {
        "transformer": {f"{rate:g}": TransformerSpec(learning_rate=rate) for rate in rates},
        "nano": {f"{SpikingSpec().learning_rate:g}": SpikingSpec()},
    }
    if num_steps == SHORT_STEPS:
        models["lstm"] = {f"{rate:g}": LSTMSpec(learning_rate=rate) for rate in LSTM_RATES}
        if arguments.shapes and is_tuned:
            models["transformer"] |= {
                f"{name}.{rate:g}": TransformerSpec(shape=shape, learning_rate=rate)
                for name, shape in OTHER_SHAPES.items()
                for rate in BEST_RATES
            }
    results = {}
    for name, variants in models.items():
        runs = {variant: Run(model=model, dataset=dataset, num_steps=num_steps) for variant, model in variants.items()}
        results[name] = train_best(
            name, runs, num_seeds=arguments.seeds if dataset in MAIN_DATASETS else 1, rerun=arguments.rerun
        )
        losses = " and ".join(f"{loss:g}" for loss in results[name]["losses"])
        note = f"{losses}; learning rate {results[name]['variant']}, the best of {', '.join(runs)}"
        report.record(
            f"{key}.{name}", results[name]["loss"], NATS, note=f"{results[name]['num_parameters']} parameters, {note}"
        )
        report_position_losses(f"{key}.{name}", results[name], report)
    report_context_losses(f"{key}.nano", results["nano"], report)
    report_ratios(key, results["nano"], results["transformer"], report)
    report_operations(key, results["nano"]["rates"], report)
    return results


def compare_larger(preset: str, dataset: str, report: Report, *, rerun: Rerun) -> dict[str, Any]:
    """Compare a larger preset, at the learning rate of `nano`, with its transformer. Return the preset's result."""
    key, baseline_name = f"{preset}.{dataset}.{SHORT_STEPS}", f"{preset}.transformer"
    models: dict[str, Sequence[SpikingSpec | TransformerSpec]] = {preset: [LARGER_MODELS[preset]]}
    if preset not in report.arguments.no_baseline:
        models[baseline_name] = LARGER_BASELINES[preset]
    results = {}
    for name, variants in models.items():
        runs = {f"{model.learning_rate:g}": Run(model=model, dataset=dataset) for model in variants}
        results[name] = train_best(name, runs, rerun=rerun)
        note = f"{results[name]['num_parameters']} parameters, the best of learning rates {', '.join(runs)}"
        report.record(f"{key}.{name.rpartition('.')[2]}", results[name]["loss"], NATS, note=note)
    report_context_losses(f"{key}.{preset}", results[preset], report)
    if baseline_name in results:
        report_ratios(key, results[preset], results[baseline_name], report)
        if preset in EQUAL_TIME_STEPS and report.arguments.matched:
            compare_equal_time(LARGER_MODELS[preset], dataset, results[preset], results[baseline_name], report)
    return results[preset]


def report_context_losses(key: str, spiking: Mapping[str, Any], report: Report) -> None:
    """Report how the loss depends on the context length."""
    streaming, *reset_losses = (spiking["by_context"][context] for context in ("streaming", *map(str, CONTEXT_LENGTHS)))
    reset_summary = " and ".join(
        f"{loss} in sequences of {length}" for loss, length in zip(reset_losses, CONTEXT_LENGTHS, strict=True)
    )
    report.record(f"{key}.streaming", streaming, NATS, note=f"the same bytes with the state reset: {reset_summary}")
    note = f"gain from sequences of {CONTEXT_LENGTHS[1]} instead of {CONTEXT_LENGTHS[0]}"
    report.at_least(
        f"{key}.context",
        reset_losses[0] - reset_losses[1],
        NATS,
        target=MIN_GAIN_NATS if "nano" in key else None,
        note=note,
    )


def report_position_losses(key: str, run: Mapping[str, Any], report: Report) -> None:
    """Report the loss by position in a sequence of 256 bytes. Later positions have more context."""
    ranges = [f"{first} to {end}" for first, end in pairwise((0, *POSITION_RANGE_ENDS))]
    *before, last = zip(ranges, run["by_position"], strict=True)
    earlier_summary = ", ".join(f"{loss} at bytes {positions}" for positions, loss in before)
    report.record(f"{key}.late_positions", last[1], NATS, note=f"bytes {last[0]} of a sequence; {earlier_summary}")


def report_ratios(key: str, spiking: Mapping[str, Any], baseline: Mapping[str, Any], report: Report) -> None:
    loss = spiking["loss"] / baseline["loss"]
    report.at_most(f"{key}.loss", loss, "times", target=TARGETS.get(key), note="relative to the transformer")
    pairs = load_step_ratio(spiking, baseline, report)
    note = f"relative to a transformer step on one core; {pairs['num_pairs']} pairs, quartiles {pairs['quartiles']}"
    target = None if key.startswith("base") else 1.0  # Only `nano` and `small` have a target.
    report.at_most(f"{key}.time", pairs["ratio"], "times", target=target, note=note)


def report_operations(key: str, rates: Mapping[str, float], report: Report) -> None:
    """Report the operations per byte of the trained `nano`, counted from its spike rates."""
    operations = count_operations(resolve_configs(SpikingSpec(), 1)[0].graph, rates)
    total_ops, baseline_ops = sum(operations), Transformer(Shape(), seed=0).count_multiplications(SEQ_LEN)
    event_driven = 1 - operations.updates / total_ops
    mean_rate = statistics.mean(rates.values())
    rate_list = ", ".join(f"{name} {rate:.2f}" for name, rate in rates.items())
    report.at_most(
        f"{key}.spikes", mean_rate, "spikes per neuron and byte", target=0.3, note=f"the mean of {rate_list}"
    )
    report.at_least(
        f"{key}.event_driven", event_driven, "of all operations", target=0.95, note="triggered by spikes or input bytes"
    )
    synaptic = operations.synaptic_events / total_ops
    report.record(
        f"{key}.synaptic", synaptic, "of all operations", note="excluding input bytes, fast weights and the copy head"
    )
    report.at_most(
        f"{key}.operations",
        total_ops / baseline_ops,
        "times",
        target=0.25,
        note=f"the transformer: {baseline_ops} per byte",
    )


def compare_matched(dataset: str, spiking: Mapping[str, Any], baseline: Mapping[str, Any], report: Report) -> None:
    """Compare `nano` with a transformer at equal training time, and at equal operations per byte."""
    compare_equal_time(SpikingSpec(), dataset, spiking, baseline, report)
    runs = {
        f"{rate:g}": Run(model=TransformerSpec(shape=EQUAL_OPS_SHAPE, learning_rate=rate), dataset=dataset)
        for rate in EQUAL_OPS_RATES
    }
    small_baseline = train_best("equal_ops_transformer", runs, rerun=report.arguments.rerun)
    baseline_ops = Transformer(EQUAL_OPS_SHAPE, seed=0).count_multiplications(SEQ_LEN)
    note = f"a transformer with {baseline_ops} multiplications per byte: {small_baseline['loss']}, "
    note += f"the best of {', '.join(runs)}"
    report.at_most(
        f"{dataset}.equal_ops.loss", spiking["loss"] / small_baseline["loss"], "times", target=1.0, note=note
    )


def compare_equal_time(
    model: SpikingSpec, dataset: str, spiking: Mapping[str, Any], baseline: Mapping[str, Any], report: Report
) -> None:
    """Compare losses after the time that the transformer needs for 1,500 steps, assuming a constant step time."""
    key = f"{model.preset}.{dataset}.equal_time"
    run = Run(model=model, dataset=dataset, num_steps=EQUAL_TIME_STEPS[model.preset])
    result = train_best(model.preset, {f"{model.learning_rate:g}": run}, rerun=report.arguments.rerun)
    time_ratio = run.num_steps / SHORT_STEPS * load_step_ratio(spiking, baseline, report)["ratio"]
    report.at_most(
        f"{key}.time",
        time_ratio,
        "times",
        target=1.0,
        note=f"{run.num_steps} steps against the transformer's {SHORT_STEPS}",
    )
    note = f"{result['loss']} against the transformer's {baseline['loss']:.4f}"
    report.at_most(f"{key}.loss", result["loss"] / baseline["loss"], "times", target=1.0, note=note)


def measure_single_pass(dataset: str, corpus: Corpus, xz_nats: float, report: Report) -> None:
    """Compare the streaming loss after one epoch with `xz`, with and without the training data as a datastore."""
    run = Run(model=STREAMING, dataset=dataset, num_steps=len(corpus.train_text) // (BATCH_SIZE * SEQ_LEN))
    result = load_or_measure(
        CACHE_FOLDER,
        f"nano.single_pass.{dataset}",
        run.describe(),
        partial(train, run, extra_metrics=evaluate_datastore),
        rerun=report.arguments.rerun,
    )
    note = f"xz -9e primed with the training data: {xz_nats / math.log(2):.4f}"
    without_datastore, with_datastore = (
        loss / math.log(2) for loss in (result["without_datastore"], result["with_datastore"])
    )
    report.at_most(
        f"{dataset}.single_pass.nano.without_datastore",
        without_datastore,
        BITS,
        target=xz_nats / math.log(2),
        note=f"{run.num_steps} steps; {note}",
    )
    report.at_most(
        f"{dataset}.single_pass.nano.with_datastore",
        with_datastore,
        BITS,
        target=xz_nats / math.log(2),
        note=f"the training data as datastore; {note}",
    )


def measure_quantization(dataset: str, report: Report) -> None:
    """Report how much loss quantized weights add when `nano` runs on the event engine."""
    run = Run(model=SpikingSpec(), dataset=dataset)
    measure = partial(train, run, extra_metrics=evaluate_quantized)
    result = load_or_measure(
        CACHE_FOLDER, f"nano.quantized.{dataset}", run.describe(), measure, rerun=report.arguments.rerun
    )
    for kind in ("int8", "int4"):
        note = f"increase over {result['float']} in float32"
        report.record(f"{dataset}.{SHORT_STEPS}.nano.{kind}", result[kind] - result["float"], NATS, note=note)


def measure_ablations(dataset: str, num_steps: int, report: Report) -> None:
    """Report the loss of `nano` with one component removed or added at a time."""
    for part in report.arguments.ablations:
        name = f"nano.no_{part}" if part in REMOVALS else f"nano.with_{part}"
        model = SpikingSpec(overrides=(REMOVALS | ADDITIONS)[part])
        run = Run(model=model, dataset=dataset, num_steps=num_steps)
        result = train_best(name, {f"{model.learning_rate:g}": run}, rerun=report.arguments.rerun)
        report.record(
            f"{dataset}.{num_steps}.{name}", result["loss"], NATS, note=f"{result['num_parameters']} parameters"
        )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dataset", nargs="+", choices=DATASETS, default=["prose", "code"])
    parser.add_argument("--steps", nargs="+", type=int, choices=[SHORT_STEPS, 4000], default=[SHORT_STEPS])
    parser.add_argument(
        "--rates", nargs="+", type=float, default=RATES, help="learning rates to try for the transformer"
    )
    parser.add_argument("--shapes", action="store_true", help="also try a wider and a deeper transformer")
    parser.add_argument("--seeds", type=int, default=1, help="seeds for each best run on prose and code")
    parser.add_argument(
        "--matched", action="store_true", help="also compare at equal training time and equal operations per byte"
    )
    parser.add_argument("--single-pass", action="store_true", help="also compare with xz after one epoch on prose")
    parser.add_argument("--quantized", action="store_true", help="also evaluate with 8-bit and 4-bit weights")
    parser.add_argument(
        "--ablations", nargs="+", choices=[*REMOVALS, *ADDITIONS], default=[], help="components to remove or add"
    )
    parser.add_argument(
        "--larger", nargs="+", choices=[*LARGER_BASELINES], default=[], help="larger presets to add (base: prose only)"
    )
    parser.add_argument(
        "--no-baseline", nargs="+", choices=[*LARGER_BASELINES], default=[], help="skip these presets' transformers"
    )
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    arguments, panels = report.arguments, {}
    for dataset in arguments.dataset:
        corpus = Corpus.load(DATASETS[dataset])
        train_bytes, held_out = (bytes(np.asarray(part)) for part in (corpus.train_text, corpus.held_out_text))
        sizes, losses = {"train": len(train_bytes), "held_out": len(held_out)}, {}
        for compressor in COMPRESSORS:
            measure = partial(measure_compressor, compressor, train_bytes, held_out)
            bits = load_or_measure(CACHE_FOLDER, f"{compressor}.{dataset}", sizes, measure, rerun=arguments.rerun)[
                "bits_per_byte"
            ]
            losses[compressor] = bits * math.log(2)
            report.record(f"{dataset}.{compressor}", losses[compressor], NATS, note=f"{bits} bits per byte")
        is_main = dataset in MAIN_DATASETS
        for steps in arguments.steps if is_main else [SHORT_STEPS]:
            runs = compare(dataset, steps, report)
            panels[f"{dataset}, {steps:,} steps"] = Panel(
                runs, losses, load_step_ratio(runs["nano"], runs["transformer"], report)["ratio"]
            )
            if steps == SHORT_STEPS and is_main:
                measure_ablations(dataset, steps, report)
                if arguments.quantized:
                    measure_quantization(dataset, report)
                if arguments.matched:
                    compare_matched(dataset, runs["nano"], runs["transformer"], report)
        if is_main and len(arguments.steps) > 1:
            first, last = (
                panels[f"{dataset}, {steps:,} steps"].runs["nano"]["loss"] for steps in sorted(arguments.steps)
            )
            report.at_least(
                f"{dataset}.longer.gain",
                first - last,
                NATS,
                target=MIN_GAIN_NATS,
                note=f"compared with {SHORT_STEPS} steps",
            )
        if arguments.single_pass and dataset == "prose":
            measure_single_pass(dataset, corpus, losses["xz -9e"], report)
        presets = [preset for preset in arguments.larger if is_main and (preset != "base" or dataset == "prose")]
        larger = {preset: compare_larger(preset, dataset, report, rerun=arguments.rerun) for preset in presets}
        if larger.keys() == {"small", "base"}:
            gain = larger["small"]["loss"] - larger["base"]["loss"]
            report.at_least(
                f"base.{dataset}.{SHORT_STEPS}.gain", gain, NATS, target=MIN_GAIN_NATS, note="compared with `small`"
            )
    if arguments.commit:
        plot_loss_curves(panels, RESULTS / "quality.svg")
    return report.finish()
