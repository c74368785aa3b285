"""Time the event engine on one byte at a time, against PyTorch and against a dense matrix product.

An untrained model of the preset reads Python's standard library on one core. There are two baselines:

    torch   the same model as a `SpikingLM`
    dense   one float32 matrix-vector product with as many weights as the model's matrices have parameters, which is
            a lower bound for the time of any dense float32 model of that size

The contenders take turns, and each turn measures the CPU time of a few bytes. The median over the turns is reported.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Mapping

import numpy as np
import torch

from benchmarks.common.report import Report, Spread
from spikemesh.kernels import instruction_set
from spikemesh.lm.data import Corpus, sample_batch
from spikemesh.lm.inference import EventEngine
from spikemesh.lm.model import ModelConfig, ModelState, SpikingLM, initialize
from spikemesh.lm.model.quantization import WeightFormat
from spikemesh.lm.presets import PRESET_NAMES, load_preset

FORMATS: tuple[WeightFormat, ...] = ("float", "int8", "int4")
TARGETS = {"torch": 5.0, "dense": 1.5}
"""The speedup that the engine must reach over each baseline with float32 weights."""
BYTES_PER_TURN = 64

Step = Callable[[int], object]
"""Processes one byte."""


def make_torch_step(model: SpikingLM) -> Step:
    state: ModelState | None = None

    @torch.no_grad()
    def step(token: int) -> None:
        nonlocal state
        _, state = model(torch.tensor([[token]]), state)

    return step


def make_dense_step(config: ModelConfig) -> Step:
    matrix = torch.rand(config.layout.num_synapses // config.d_model, config.d_model)
    x = torch.rand(config.d_model)
    return lambda _token: torch.mv(matrix, x)


def time_in_turns(steps: Mapping[str, Step], text: bytes) -> dict[str, list[float]]:
    """Return each contender's CPU seconds per byte in each turn, except for the first turn."""
    seconds: dict[str, list[float]] = {name: [] for name in steps}
    for start in range(0, len(text), BYTES_PER_TURN):
        for name, step in steps.items():
            start_s = time.process_time()
            for token in text[start : start + BYTES_PER_TURN]:
                step(token)
            seconds[name].append((time.process_time() - start_s) / BYTES_PER_TURN)
    return {name: values[1:] for name, values in seconds.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", choices=PRESET_NAMES, default="base")
    parser.add_argument("--turns", type=int, default=30, help="timed turns of each contender")
    report = Report(__file__, parser=parser)
    torch.set_num_threads(1)

    corpus = Corpus.standard_library()
    tokens = sample_batch(corpus.train_text, seed=0, step=0, batch_size=4, seq_len=128)[:, :-1]
    model = initialize(load_preset(report.arguments.preset).model, tokens, seed=0)
    weights = model.to_weights()
    sessions = {name: EventEngine(*weights, weight_format=name).new_session() for name in FORMATS}
    steps: dict[str, Step] = {name: session.step for name, session in sessions.items()}
    steps["torch"] = make_torch_step(model)
    steps["dense"] = make_dense_step(model.config)
    text = np.asarray(corpus.held_out_text[: (1 + report.arguments.turns) * BYTES_PER_TURN], np.uint8).tobytes()
    seconds = time_in_turns(steps, text)

    report.record("kernels", instruction_set, "instruction set", note="")
    rate = float(np.mean(list(sessions["float"].rates().values())))
    report.record("rate", rate, "events per neuron and byte", note="the mean over the populations")
    for name, values in seconds.items():
        report.record(f"{name}.speed", Spread.from_values([1 / value for value in values]), "bytes/s", note="")
    for name in FORMATS:
        for baseline, target in TARGETS.items():
            speedup = Spread.from_ratios(seconds[baseline], seconds[name])
            own_target = target if name == "float" else None
            report.at_least(f"{name}.over_{baseline}", speedup, "times as fast", target=own_target, note="")
    return report.finish()
