"""Measure the held-out loss and the time that 8-bit Adam moments cost on the preset `small`.

Each seed trains twice on prose, with `train.moment_bits` at 32 and at 8. Both runs have the same initial weights and
the same batches of 2,048 bytes, and take their steps in turn. One seed of 200 steps takes about 4 minutes on one core.
"""

from __future__ import annotations

import argparse
import statistics

from benchmarks.common.report import Report, Spread
from benchmarks.model.support.training import DATASETS, SEQ_LEN, Run, SpikingSpec, start_run
from spikemesh.run.config.presets import load_preset
from spikemesh.train import Corpus, evaluate_loss, take_eval_sequences
from spikemesh.train.memory import estimate_moment_bytes
from spikemesh.units import nats_to_bits

PRESET, DATASET, HELD_OUT_BYTES = "small", "prose", 200_000


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=200, help="training steps per run")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1], help="seeds of the weights and the batches")
    report, corpus = Report(__file__, parser=parser), Corpus.load(DATASETS[DATASET])
    held_out = take_eval_sequences(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=SEQ_LEN)
    num_steps, gaps, time_ratios = report.arguments.steps, [], []
    for seed in report.arguments.seeds:
        models, steps, losses = {}, {}, {}
        for bits in (32, 8):
            spec = SpikingSpec(preset=PRESET, overrides=(("train.moment_bits", bits),))
            run = Run(model=spec, dataset=DATASET, num_steps=num_steps, seed=seed)
            models[bits], steps[bits] = start_run(run, corpus.train_text)
        time_ratios += [compact.seconds / full.seconds for compact, full in zip(steps[8], steps[32], strict=True)]
        for bits, model in models.items():
            losses[bits] = nats_to_bits(evaluate_loss(model, held_out))
            report.record(f"loss.{bits}.seed{seed}", losses[bits], "bits per byte", note=f"{num_steps} steps")
        gaps.append(losses[8] - losses[32])
    report.record("gap", statistics.fmean(gaps), "bits per byte", note="8 bits minus 32 bits, mean over the seeds")
    report.record("step_time", Spread.from_values(time_ratios), "x", note="CPU time, 8 bits over 32 bits")
    graph = load_preset(PRESET)[0].graph
    size = estimate_moment_bytes(graph, 8) / graph.num_parameters
    report.record("size", size, "bytes per parameter", note="with float32 moments for embeddings; 32 bits: 8")
    return report.finish()
