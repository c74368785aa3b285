"""The `speed` part of the `billion` benchmark. The variants take turns on one core, and all times are CPU times."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np
import torch

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report, Spread
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan, TrainConfig, stream_batches
from spikemesh.lm.train.device import select_precision
from spikemesh.lm.train.step import DTYPES, DeviceModel, TrainingStep
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.inference import Runtime
from spikemesh.models.spiking.layers import BlockSparseLinear
from spikemesh.models.spiking.layers.memory_format import to_feature_major
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, SpikingLM, initialize
from spikemesh.utils.system.memory import keep_freed_memory

BATCH_SIZE = 4
SEQ_LEN = 256
GENERATED_TOKENS = 200
PROFILE_ROWS = 8


def time_in_turns(functions: Mapping[str, Callable[[], object]], num_turns: int) -> dict[str, list[float]]:
    """Return the CPU seconds of each function's calls, after one untimed call."""
    seconds: dict[str, list[float]] = {name: [] for name in functions}
    for _ in range(1 + num_turns):
        for name, function in functions.items():
            start_s = time.process_time()
            function()
            seconds[name].append(time.process_time() - start_s)
    return {name: values[1:] for name, values in seconds.items()}


def report_times(report: Report, name: str, seconds: Mapping[str, list[float]], note: str) -> None:
    for variant, values in seconds.items():
        report.record(f"{name}.{variant}", Spread.from_values([1000 * s for s in values]), "ms", note=note)


def measure_matrix(report: Report, config: ModelConfig, precisions: list[str]) -> None:
    matrix = config.layout.matrices["blocks.0.w_in.weight"]
    inputs = matrix.num_inputs
    outputs = matrix.num_outputs
    layer = BlockSparseLinear(inputs, outputs, matrix.num_groups)
    spikes = to_feature_major((torch.rand(SEQ_LEN, BATCH_SIZE, inputs) < 0.2).float()).requires_grad_()
    grad = to_feature_major(torch.randn(SEQ_LEN, BATCH_SIZE, outputs))

    def forward_and_backward(precision: str) -> None:
        with torch.autocast("cpu", DTYPES[precision], enabled=precision != "fp32"):
            y = layer(spikes).float()
        torch.autograd.grad(y, (spikes, layer.weight), grad)

    functions = {precision: partial(forward_and_backward, precision) for precision in precisions}
    note = f"{inputs} to {outputs}, forward and backward, {BATCH_SIZE * SEQ_LEN} tokens, shuffle included"
    report_times(report, "matrix", time_in_turns(functions, 7), note)


def make_step(
    weights: ModelWeights, text: TokenizedText, train_config: TrainConfig, precision: str
) -> Callable[[], object]:
    plan = DevicePlan(precision=precision, micro_batch=BATCH_SIZE)
    model = DeviceModel(SpikingFamily(weights.config), SpikingLM.from_weights(weights), plan)
    batches = stream_batches(text.text, text.tokenizer, train_config, seed=0)
    return partial(TrainingStep(model, train_config).run_next, batches, 1e-4)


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


def measure_generation(report: Report, weights: ModelWeights, text: TokenizedText) -> None:
    (prompt,) = text.read([0], GENERATED_TOKENS)
    sessions = {
        name: Runtime(weights, weight_format=weight_format).new_session()
        for name, weight_format in (("int8", "int8"), ("int4", "int4"), ("fp32", "float"))
    }
    seconds = time_in_turns({name: partial(session.feed, prompt) for name, session in sessions.items()}, 5)
    rate = np.mean([*sessions["int8"].rates().values()])
    num_bytes = text.tokenizer.count_bytes(prompt)
    report_times(
        report, "generation", seconds, f"{GENERATED_TOKENS} tokens of {num_bytes} bytes; spike rate {rate:.2f}"
    )


def measure_speed(report: Report, preset: str) -> None:
    keep_freed_memory()
    torch.set_num_threads(1)
    # Muon's time does not shrink with the batch, so it would be far more of this small step than of a real one.
    overrides = {"train.batch_size": BATCH_SIZE, "train.seq_len": SEQ_LEN, "train.optimizer": "adamw"}
    family, train_config, _ = load_preset(preset, overrides)
    precisions = [*dict.fromkeys(("fp32", select_precision("auto", "cpu", family)))]
    measure_matrix(report, family.config, precisions)

    source = InMemoryDataset.standard_library().train_text
    config = add_tokenizer(family, source).config
    text = TokenizedText(source, config.tokenizer)
    sample = sample_batch(text, seed=0, step=0, batch_size=4, seq_len=128)[:, :-1]
    weights = initialize(config, sample, seed=0).to_weights()
    measure_generation(report, weights, text)

    steps = {precision: make_step(weights, text, train_config, precision) for precision in precisions}
    note = f"{BATCH_SIZE} x {SEQ_LEN} tokens of {text.bytes_per_token:.2f} bytes, with AdamW"
    report_times(report, "step", time_in_turns(steps, 3), note)
    report_profile(report, steps[precisions[-1]], precisions[-1])
