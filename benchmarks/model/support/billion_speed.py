"""The `speed` part of the `billion` benchmark: blocks against random masks of the same density, on one core.

The variants take turns in one process, and each ratio is the median over turns, in CPU time.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np
import torch

from benchmarks.common.report import Report, Spread
from spikemesh.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.inference import EventEngine
from spikemesh.models import ModelConfig, ModelWeights, model_from_flat_tensors, write_initial_weights
from spikemesh.models.random_init import InMemorySink
from spikemesh.run.config.presets import load_preset
from spikemesh.snn import BlockSparseLinear, SparseLinear, make_balanced_mask
from spikemesh.snn.memory_format import to_feature_major
from spikemesh.system import keep_freed_memory, usable_cores
from spikemesh.train import AdamW, Corpus, DevicePlan, TBPTTRunner, Text, TrainConfig, sample_batch
from spikemesh.train.accumulation import GradientAccumulator
from spikemesh.train.device import select_precision

BATCH_SIZE, SEQ_LEN, GENERATED_BYTES, PROFILE_ROWS = 4, 256, 200, 8
Tensors = Mapping[str, np.ndarray]


def time_in_turns(functions: Mapping[str, Callable[[], object]], num_turns: int) -> dict[str, list[float]]:
    """Return the CPU seconds of each function's calls, after one untimed call."""
    seconds: dict[str, list[float]] = {name: [] for name in functions}
    for _ in range(1 + num_turns):
        for name, function in functions.items():
            start_s = time.process_time()
            function()
            seconds[name].append(time.process_time() - start_s)
    return {name: values[1:] for name, values in seconds.items()}


def report_times(
    report: Report, name: str, seconds: Mapping[str, list[float]], targets: Mapping[str, float], note: str
) -> None:
    """Report each variant's time, and its speedup over the variant "masks"."""
    for variant, values in seconds.items():
        report.record(f"{name}.{variant}", Spread.from_values([1000 * s for s in values]), "ms", note=note)
        if variant != "masks":
            ratio = Spread.from_ratios(seconds["masks"], values)
            report.at_least(
                f"{name}.{variant}.ratio",
                ratio,
                "times faster",
                target=targets.get(variant),
                note="against random masks",
            )


def measure_projection(report: Report, config: ModelConfig, precisions: list[str]) -> None:
    projection = config.graph.projections["blocks.0.w_in.weight"]
    outputs, inputs = config.graph.shape(projection)
    blocks = BlockSparseLinear(inputs, outputs, projection.num_groups)
    masks = SparseLinear(make_balanced_mask(outputs, inputs, projection.fan_in))
    torch.nn.init.normal_(masks.weight)
    # Binary spikes let the masked layer use its fastest kernel, which reads spikes as bits.
    spikes = to_feature_major((torch.rand(SEQ_LEN, BATCH_SIZE, inputs) < 0.2).float()).requires_grad_()
    grad = to_feature_major(torch.randn(SEQ_LEN, BATCH_SIZE, outputs))

    def forward_and_backward(layer: torch.nn.Module, precision: str) -> None:
        with DevicePlan(precision=precision, micro_batch=BATCH_SIZE).autocast():
            y = layer(spikes).float()
        torch.autograd.grad(y, (spikes, layer.weight), grad)

    functions = {"masks": partial(forward_and_backward, masks, "fp32")}
    functions |= {precision: partial(forward_and_backward, blocks, precision) for precision in precisions}
    note = f"{inputs} to {outputs}, forward and backward, {BATCH_SIZE * SEQ_LEN} tokens, shuffle included"
    report_times(report, "projection", time_in_turns(functions, 7), {"fp32": 1.5}, note)


def make_step(
    config: ModelConfig, tensors: Tensors, text: Text, train_config: TrainConfig, precision: str
) -> Callable[[], object]:
    model = model_from_flat_tensors(config, tensors, sparse=True)
    accumulator = GradientAccumulator(DevicePlan(precision=precision, micro_batch=BATCH_SIZE))
    runner, optimizer, steps = (
        TBPTTRunner(text, train_config, seed=0, accumulator=accumulator),
        AdamW(model, train_config),
        itertools.count(),
    )
    return lambda: runner.train_step(model, optimizer, next(steps), 1e-4)


def report_profile(report: Report, step: Callable[[], object], precision: str) -> None:
    """Report the operations that take the most time, using each one's fastest of three steps to exclude page faults."""
    profiles = []
    for _ in range(3):
        with torch.profiler.profile() as profile:
            step()
        profiles.append({event.key: event.self_cpu_time_total for event in profile.key_averages()})
    times = Counter({name: min(profile.get(name, 0) for profile in profiles) for name in profiles[0]})
    for name, microseconds in times.most_common(PROFILE_ROWS):
        report.record(f"profile.{name}", microseconds / times.total(), "of a step", note=f"blocks in {precision}")


def measure_generation(report: Report, models: Mapping[str, tuple[ModelConfig, Tensors]], text: Text) -> None:
    prompt, functions, rates = bytes(np.asarray(text[:GENERATED_BYTES])), {}, {}
    for name, kind, weight_format in (
        ("masks", "masks", "int8"),
        ("int8", "blocks", "int8"),
        ("int4", "blocks", "int4"),
        ("fp32", "blocks", "float"),
    ):
        config, tensors = models[kind]
        weights = ModelWeights.from_flat(config, tensors[INITIAL_WEIGHTS_KEY])
        session = EventEngine(*weights, weight_format=weight_format).new_session()
        functions[name], rates[name] = partial(session.feed, prompt), session.rates
    seconds = time_in_turns(functions, 5)
    blocks, masks = (np.mean([*rates[name]().values()]) for name in ("int8", "masks"))
    note = f"{GENERATED_BYTES} bytes; masks in int8; spike rate {blocks:.2f} with blocks and {masks:.2f} with masks"
    report_times(report, "generation", seconds, {"int8": 2.5}, note)


def measure_speed(report: Report, preset: str) -> None:
    keep_freed_memory()
    torch.set_num_threads(1)
    config, train_config, _ = load_preset(preset, {"train.batch_size": BATCH_SIZE, "train.seq_len": SEQ_LEN})
    precisions = [*dict.fromkeys(("fp32", select_precision("auto", "cpu", config.graph)))]
    measure_projection(report, config, precisions)

    text, models = Corpus.load(None).train_text, {}
    sample = sample_batch(text, seed=0, step=0, batch_size=4, seq_len=128)[:, :-1]
    for kind, variant in (("blocks", config), ("masks", config.replace(block_sparse=False))):
        sink = InMemorySink(variant.graph)
        write_initial_weights(variant, sample, seed=0, sink=sink, num_threads=usable_cores())
        models[kind] = variant, sink.tensors
    measure_generation(report, models, text)

    steps = {"masks": make_step(*models["masks"], text, train_config, "fp32")}
    steps |= {precision: make_step(*models["blocks"], text, train_config, precision) for precision in precisions}
    report_times(report, "step", time_in_turns(steps, 3), {}, f"{BATCH_SIZE} x {SEQ_LEN} bytes, with AdamW")
    report_profile(report, steps[precisions[-1]], precisions[-1])
