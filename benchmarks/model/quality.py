"""How well models predict text: ours, a dense transformer and an LSTM of as many weights, and compressors.

All models see the same windows in the same order. Every run is kept under benchmarks/results/quality as soon
as it is done, with all that it depends on, so the same command goes on where it was ended and computes what is missing;
`--again` computes all of it, or what has one of the names behind it. A run of 1,500 steps takes two to ten minutes on
one core, `base` and its transformer hours; one of 4,000 steps five to thirty: these are of `nano` and the transformer
only. The dictionary is there to see whether what holds for prose and code holds for a third text.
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
from benchmarks.model.support.compressors import COMPRESSORS, compress
from benchmarks.model.support.loss_curves import Panel, draw
from benchmarks.model.support.training import (
    BATCH,
    CONTEXTS,
    PLACES,
    TEXTS,
    TOKENS,
    Dense,
    Described,
    Recurrent,
    Run,
    Spiking,
    described,
    in_turn,
    recalling,
    rounded,
    train,
)
from spikemesh.run.size import count_operations
from spikemesh.train import Corpus

RATES = (2e-3, 4e-3, 6e-3, 8e-3, 12e-3)
"""Learning rates that the transformer is tried with, unless told otherwise; the best counts."""
OTHER_SHAPES = {"80x3": Shape(width=80, hidden=169, num_layers=3), "48x7": Shape(width=48, hidden=149, num_layers=7)}
"""Of as many weights as the transformer of width 64 with 4 layers, wider and deeper: `--shapes`."""
BEST_RATES = (4e-3, 6e-3)
"""The best two of `RATES`: for other shapes and the dictionary."""
LONG_RATES = (*BEST_RATES, 8e-3)
TARGETS = {"prose.1500": 1.015, "prose.4000": 1.04, "code.1500": 0.93, "code.4000": 1.0}
TARGETS |= {"small.prose.1500": 1.015, "small.code.1500": 1.0}
"""Our loss over the transformer's, where something is asked for."""
TWINS = {
    "small": [
        Dense(shape=Shape(width=128, hidden=320, num_layers=5), learning_rate=rate) for rate in (2e-3, 3e-3, 4e-3, 6e-3)
    ],
    "base": [Dense(shape=Shape(width=320, hidden=853, num_layers=8, num_heads=10), learning_rate=2e-3)],
}
"""What larger presets are held against; the largest with a learning rate carried over, lower for its width."""
AS_LONG = {"nano": 2100, "small": 1500}
"""Steps of ours that take no longer than the transformer's 1,500."""
AS_MUCH_WORK = Shape(width=24, hidden=64, num_layers=3)
"""A transformer that multiplies no less often for each byte than `nano`, which has seven times as many weights."""
LESS = 0.02
"""What `base` should gain over `small`, and `nano` by a longer context or a longer training, in nats per byte."""
STREAMING = Spiking(settings=(("train.tbptt_sequences", 8),), learning_rate=0.025)
"""For a long run that is judged on text read in one go: state is carried from window to window."""
SLIGHT_RATES = (6e-3, 12e-3)
LSTM_RATES = (4e-3, 8e-3, 16e-3, 32e-3, 64e-3, 128e-3)
MAIN = ("prose", "code")
NATS, BITS = "nats per byte", "bits per byte"
SHORT = 1500
FULL = (("model.density", 1.0), ("model.embedding_density", 1.0), ("model.d_model", 96), ("model.d_ff", 380))
WITHOUT = {
    "bursts": (("model.bursts", False),),
    "ngrams": (("model.ngram_order", 1), ("model.word_embedding", False)),
    "words": (("model.word_embedding", False),),
    "lines": (("model.column_embedding", False),),
    "memory": (("model.fast_weight_heads", 0), ("model.density", 0.44)),
    "recall": (("model.copy_length", 0),),
    "leak": (("model.leaky_readout", False),),
    "zeros": FULL,
}
"""What `nano` owes its quality to, with the settings that take it away. As many numbers are trained without a memory,
which has more synapses elsewhere then, and without zeros among its weights, where neurons are fewer."""
WITH = {
    "delays": (("model.num_axon_delays", 4),),
    "passages": (("train.tbptt_sequences", 8),),
    "depth": (("model.num_layers", 2), ("model.d_ff", 256), ("model.fast_weight_heads", 1)),
}
"""What `nano` does without. Two blocks are each half as large as its one."""
FOLDER = "quality"


def compute(name: str, run: Run, *, rerun: Rerun) -> dict[str, Any]:
    seed = f".seed{run.seed}" if run.seed else ""
    key = f"{name}.{run.text}.{run.num_steps}{seed}"
    return load_or_measure(FOLDER, key, run.describe(), partial(train, run), rerun=rerun)


def best(name: str, runs: Mapping[str, Run], *, num_seeds: int = 1, rerun: Rerun) -> dict[str, Any]:
    """Of these runs, `name` with what they are tried with, the one with the least loss: its "run" and "tried" too.

    With more seeds the loss is their mean, and all else the first one's.
    """
    found = {tried: compute(f"{name}.{tried}", run, rerun=rerun) for tried, run in runs.items()}
    tried, first = min(found.items(), key=lambda one: one[1]["loss"])
    others = [compute(f"{name}.{tried}", replace(runs[tried], seed=seed), rerun=rerun) for seed in range(1, num_seeds)]
    losses = [one["loss"] for one in (first, *others)]
    return first | {"tried": tried, "loss": statistics.mean(losses), "losses": losses, "run": runs[tried]}


def paired(ours: Mapping[str, Any], theirs: Mapping[str, Any], report: Report) -> dict[str, Any]:
    """`in_turn` of two runs that were `best`."""
    runs: list[Run] = [ours["run"], theirs["run"]]
    key = f"paired.{ours['run'].model.preset}.{runs[0].text}.{runs[0].num_steps}"
    wanted = {"runs": [run.describe() for run in runs]}
    return load_or_measure(FOLDER, key, wanted, partial(in_turn, *runs), rerun=report.arguments.rerun)


def compare(text: str, num_steps: int, report: Report) -> dict[str, dict[str, Any]]:
    """Ours and the dense ones on one text, for as many steps: the runs that count, by the name of the model."""
    key, given = f"{text}.{num_steps}", report.arguments
    is_searched = num_steps == SHORT and text in MAIN
    rates = given.rates if is_searched else BEST_RATES if num_steps == SHORT else LONG_RATES
    models: dict[str, dict[str, Described]] = {
        "transformer": {f"{rate:g}": Dense(learning_rate=rate) for rate in rates},
        "nano": {f"{Spiking().learning_rate:g}": Spiking()},
    }
    if num_steps == SHORT:
        models["lstm"] = {f"{rate:g}": Recurrent(learning_rate=rate) for rate in LSTM_RATES}
        if given.shapes and is_searched:
            models["transformer"] |= {
                f"{name}.{rate:g}": Dense(shape=shape, learning_rate=rate)
                for name, shape in OTHER_SHAPES.items()
                for rate in BEST_RATES
            }
    found = {}
    for name, tried in models.items():
        runs = {each: Run(model=model, text=text, num_steps=num_steps) for each, model in tried.items()}
        found[name] = best(name, runs, num_seeds=given.seeds if text in MAIN else 1, rerun=given.rerun)
        losses = " and ".join(f"{loss:g}" for loss in found[name]["losses"])
        note = f"{losses}; learning rate {found[name]['tried']}, the best of {', '.join(runs)}"
        report.record(f"{key}.{name}", found[name]["loss"], NATS, note=f"{found[name]['num_weights']} weights, {note}")
        tell_places(f"{key}.{name}", found[name], report)
    tell_loss(f"{key}.nano", found["nano"], report)
    tell_ratios(key, found["nano"], found["transformer"], report)
    tell_work(key, found["nano"]["rates"], report)
    return found


def compare_larger(preset: str, text: str, report: Report, *, rerun: Rerun) -> dict[str, Any]:
    """The same with more weights; ours at the learning rate of `nano`."""
    key, twins = f"{preset}.{text}.{SHORT}", f"{preset}.transformer"
    models: dict[str, Sequence[Spiking | Dense]] = {preset: [Spiking(preset=preset)]}
    if preset not in report.arguments.alone:
        models[twins] = TWINS[preset]
    found = {}
    for name, tried in models.items():
        runs = {f"{model.learning_rate:g}": Run(model=model, text=text) for model in tried}
        found[name] = best(name, runs, rerun=rerun)
        note = f"{found[name]['num_weights']} weights, the best of learning rates {', '.join(runs)}"
        report.record(f"{key}.{name.rpartition('.')[2]}", found[name]["loss"], NATS, note=note)
    tell_loss(f"{key}.{preset}", found[preset], report)
    if twins in found:
        tell_ratios(key, found[preset], found[twins], report)
        if preset in AS_LONG and report.arguments.equally:
            as_long(Spiking(preset=preset), text, found[preset], found[twins], report)
    return found[preset]


def tell_loss(key: str, ours: Mapping[str, Any], report: Report) -> None:
    """By how much was read before."""
    streaming, *windows = (ours["by_context"][context] for context in ("streaming", *map(str, CONTEXTS)))
    rested = " and ".join(f"{loss} in windows of {length}" for loss, length in zip(windows, CONTEXTS, strict=True))
    report.record(f"{key}.streaming", streaming, NATS, note=f"the same bytes from rest: {rested}")
    note = f"windows of {CONTEXTS[1]} instead of {CONTEXTS[0]}"
    report.at_least(f"{key}.context", windows[0] - windows[1], NATS, target=LESS if "nano" in key else None, note=note)


def tell_places(key: str, run: Mapping[str, Any], report: Report) -> None:
    """Where in a window of 256: the further, the more of it is known."""
    stretches = [f"{first} to {end}" for first, end in pairwise((0, *PLACES))]
    *before, last = zip(stretches, run["by_place"], strict=True)
    told = ", ".join(f"{loss} at bytes {places}" for places, loss in before)
    report.record(f"{key}.far", last[1], NATS, note=f"bytes {last[0]} of a window; {told}")


def tell_ratios(key: str, ours: Mapping[str, Any], theirs: Mapping[str, Any], report: Report) -> None:
    loss = ours["loss"] / theirs["loss"]
    report.at_most(f"{key}.loss", loss, "times", target=TARGETS.get(key), note="the transformer's")
    pairs = paired(ours, theirs, report)
    note = f"a training step of the transformer on one core; {pairs['num_pairs']} pairs, quartiles {pairs['quartiles']}"
    target = None if key.startswith("base") else 1.0  # what is asked of `nano` and `small`
    report.at_most(f"{key}.time", pairs["ratio"], "times", target=target, note=note)


def tell_work(key: str, rates: Mapping[str, float], report: Report) -> None:
    """What a byte takes `nano` to read, as it fires once it is trained: counted, not timed."""
    operations = count_operations(described(Spiking(), 1)[0].graph, rates)
    all_of_them, twin = sum(operations), Transformer(Shape(), seed=0).multiplications(TOKENS)
    by_spikes = 1 - operations.updates / all_of_them
    fired = statistics.mean(rates.values())
    each = ", ".join(f"{name} {rate:.2f}" for name, rate in rates.items())
    report.at_most(f"{key}.spikes", fired, "spikes per neuron and byte", target=0.3, note=f"the mean of {each}")
    report.at_least(f"{key}.by_spikes", by_spikes, "of all operations", target=0.95, note="set off by spikes and bytes")
    strictly = operations.synaptic_events / all_of_them
    report.record(f"{key}.by_synapses", strictly, "of all operations", note="without bytes, fast weights and recall")
    report.at_most(
        f"{key}.operations", all_of_them / twin, "times", target=0.25, note=f"the transformer's {twin} a byte"
    )


def compare_equally(text: str, ours: Mapping[str, Any], theirs: Mapping[str, Any], report: Report) -> None:
    """`nano` and a transformer that take as long to train, and two that take as much work to run."""
    as_long(Spiking(), text, ours, theirs, report)
    runs = {f"{rate:g}": Run(model=Dense(shape=AS_MUCH_WORK, learning_rate=rate), text=text) for rate in SLIGHT_RATES}
    slight = best("slight_transformer", runs, rerun=report.arguments.rerun)
    work = Transformer(AS_MUCH_WORK, seed=0).multiplications(TOKENS)
    note = f"{slight['loss']} of a transformer with {work} multiplications a byte, the best of {', '.join(runs)}"
    report.at_most(f"{text}.equal_work.loss", ours["loss"] / slight["loss"], "times", target=1.0, note=note)


def as_long(model: Spiking, text: str, ours: Mapping[str, Any], theirs: Mapping[str, Any], report: Report) -> None:
    """Ours after the time in which the transformer takes its 1,500 steps. A step takes as long, however many follow."""
    key, run = f"{model.preset}.{text}.equal_time", Run(model=model, text=text, num_steps=AS_LONG[model.preset])
    done = best(model.preset, {f"{model.learning_rate:g}": run}, rerun=report.arguments.rerun)
    seconds = run.num_steps / SHORT * paired(ours, theirs, report)["ratio"]
    report.at_most(
        f"{key}.time", seconds, "times", target=1.0, note=f"{run.num_steps} steps, the transformer's {SHORT}"
    )
    note = f"{done['loss']} and the transformer's {theirs['loss']:.4f}"
    report.at_most(f"{key}.loss", done["loss"] / theirs["loss"], "times", target=1.0, note=note)


def read_once(text: str, corpus: Corpus, xz: float, report: Report) -> None:
    """Ours after one pass over the text, streaming; alone, and with that text as its datastore, as `xz` has it too."""
    run = Run(model=STREAMING, text=text, num_steps=len(corpus.train_text) // (BATCH * TOKENS))
    done = load_or_measure(
        FOLDER, f"nano.once.{text}", run.describe(), partial(train, run, also=recalling), rerun=report.arguments.rerun
    )
    note = f"xz -9e with the training text before it, {xz / math.log(2):.4f}"
    alone, with_text = (loss / math.log(2) for loss in (done["alone"], done["recalling"]))
    report.at_most(
        f"{text}.once.nano.alone", alone, BITS, target=xz / math.log(2), note=f"{run.num_steps} steps; {note}"
    )
    report.at_most(f"{text}.once.nano", with_text, BITS, target=xz / math.log(2), note=f"recalling from it; {note}")


def round_weights(text: str, report: Report) -> None:
    """What fewer bits for each synapse cost when `nano` is run event by event."""
    run = Run(model=Spiking(), text=text)
    measure = partial(train, run, also=rounded)
    done = load_or_measure(FOLDER, f"nano.rounded.{text}", run.describe(), measure, rerun=report.arguments.rerun)
    for kind in ("int8", "int4"):
        note = f"{done['float']} in float32"
        report.record(f"{text}.{SHORT}.nano.{kind}", done[kind] - done["float"], NATS, note=note)


def switch_parts(text: str, num_steps: int, report: Report) -> None:
    """What each part of ours is worth: the loss without it, or with it where `nano` has none."""
    for part in report.arguments.parts:
        name = f"nano.no_{part}" if part in WITHOUT else f"nano.with_{part}"
        model = Spiking(settings=(WITHOUT | WITH)[part])
        run = Run(model=model, text=text, num_steps=num_steps)
        done = best(name, {f"{model.learning_rate:g}": run}, rerun=report.arguments.rerun)
        report.record(f"{text}.{num_steps}.{name}", done["loss"], NATS, note=f"{done['num_weights']} weights")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", nargs="+", choices=TEXTS, default=["prose", "code"])
    parser.add_argument("--steps", nargs="+", type=int, choices=[SHORT, 4000], default=[SHORT])
    parser.add_argument("--rates", nargs="+", type=float, default=RATES, help="of the transformer")
    parser.add_argument("--shapes", action="store_true", help="the transformer also with other shapes")
    parser.add_argument("--seeds", type=int, default=1, help="runs of what is best, on prose and code")
    parser.add_argument("--equally", action="store_true", help="also for as long a training, and as much work a byte")
    parser.add_argument("--once", action="store_true", help="also after one pass over the prose, against `xz`")
    parser.add_argument("--rounded", action="store_true", help="also with 8 and 4 bits for each weight")
    parser.add_argument("--parts", nargs="+", choices=[*WITHOUT, *WITH], default=[], help="also with these switched")
    parser.add_argument("--larger", nargs="+", choices=[*TWINS], default=[], help="also these, `base` on prose only")
    parser.add_argument("--alone", nargs="+", choices=[*TWINS], default=[], help="of these without their transformers")
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    given, panels = report.arguments, {}
    for text in given.text:
        corpus = Corpus.load(TEXTS[text])
        past, held_out = (bytes(np.asarray(part)) for part in (corpus.train_text, corpus.held_out_text))
        sizes, losses = {"past": len(past), "held_out": len(held_out)}, {}
        for compressor in COMPRESSORS:
            measure = partial(compress, compressor, past, held_out)
            bits = load_or_measure(FOLDER, f"{compressor}.{text}", sizes, measure, rerun=given.rerun)["bits_per_byte"]
            losses[compressor] = bits * math.log(2)
            report.record(f"{text}.{compressor}", losses[compressor], NATS, note=f"{bits} bits per byte")
        is_main = text in MAIN
        for steps in given.steps if is_main else [SHORT]:
            runs = compare(text, steps, report)
            panels[f"{text}, {steps:,} steps"] = Panel(
                runs, losses, paired(runs["nano"], runs["transformer"], report)["ratio"]
            )
            if steps == SHORT and is_main:
                switch_parts(text, steps, report)
                if given.rounded:
                    round_weights(text, report)
                if given.equally:
                    compare_equally(text, runs["nano"], runs["transformer"], report)
        if is_main and len(given.steps) > 1:
            first, last = (panels[f"{text}, {steps:,} steps"].runs["nano"]["loss"] for steps in sorted(given.steps))
            report.at_least(f"{text}.longer.gained", first - last, NATS, target=LESS, note=f"{SHORT} steps")
        if given.once and text == "prose":
            read_once(text, corpus, losses["xz -9e"], report)
        presets = [preset for preset in given.larger if is_main and (preset != "base" or text == "prose")]
        larger = {preset: compare_larger(preset, text, report, rerun=given.rerun) for preset in presets}
        if larger.keys() == {"small", "base"}:
            gained = larger["small"]["loss"] - larger["base"]["loss"]
            report.at_least(f"base.{text}.{SHORT}.gained", gained, NATS, target=LESS, note="`small`")
    if given.commit:
        draw(panels, RESULTS / "quality.svg")
    return report.finish()
