"""Measure the held-out loss and the time that 8-bit Adam moments cost on the preset `small`.

Each seed trains twice for 400 steps of 2,048 bytes on prose, with `train.moment_bits` at 32 and at 8. Both runs have
the same initial weights and the same batches. The four runs take about 12 minutes on one core.
"""

from __future__ import annotations

import statistics

from benchmarks.common.report import Report
from benchmarks.model.support.training import Run, SpikingSpec, train
from spikemesh.run.config.presets import load_preset
from spikemesh.train.memory import estimate_moment_bytes
from spikemesh.units import nats_to_bits

PRESET, NUM_STEPS, SEEDS, MOMENT_BITS = "small", 400, (0, 1), (32, 8)


def main() -> int:
    report, graph = Report(__file__, __doc__), load_preset(PRESET)[0].graph
    losses: dict[int, list[float]] = {bits: [] for bits in MOMENT_BITS}
    step_seconds = dict.fromkeys(MOMENT_BITS, 0.0)
    for seed in SEEDS:
        for bits in MOMENT_BITS:
            model = SpikingSpec(preset=PRESET, overrides=(("train.moment_bits", bits),))
            result = train(Run(model=model, dataset="prose", num_steps=NUM_STEPS, seed=seed))
            losses[bits].append(nats_to_bits(result["loss"]))
            step_seconds[bits] += result["step_seconds"]
            report.record(f"loss.{bits}.seed{seed}", losses[bits][-1], "bits per byte", note=f"{NUM_STEPS} steps")
    gap = statistics.fmean(losses[8]) - statistics.fmean(losses[32])
    report.record("gap.bits", gap, "bits per byte", note=f"8 bits minus 32 bits, mean of {len(SEEDS)} seeds")
    noise = max(losses[32]) - min(losses[32])
    report.record("gap.seeds", noise, "bits per byte", note="the worst seed minus the best seed, with 32 bits")
    report.record("step_time", step_seconds[8] / step_seconds[32], "x", note="median CPU time, 8 bits over 32 bits")
    size = estimate_moment_bytes(graph, 8) / graph.num_parameters
    report.record("size", size, "bytes per parameter", note="with float32 moments for embeddings; 32 bits: 8")
    return report.finish()
