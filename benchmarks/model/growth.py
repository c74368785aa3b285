"""Compare the compute of a model that is grown to twice its parameters with that of the large one from scratch.

A small model trains for a whole schedule. It then grows as in `init --from`, and trains on new text for half as many
steps, so both phases cost about the same. The large model from scratch gets their sum, and then twice or half of it.
Interpolating between these two runs gives the compute with which it reaches the grown model's loss.

Each of the three models gets the same search for its learning rate, which is not counted. Compute is parameters times
tokens. The models read the bytes of Python's standard library, with the recipe of the preset dense-25m.

    --size small   0.2 M parameters, for a CPU (15 minutes).
    --size medium  4.8 M parameters, for a GPU. One --axis takes about 1,600 steps of 8,192 tokens.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report
from spikemesh.lm.data import TokenizedText, take_eval_sequences
from spikemesh.lm.presets import load_preset
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE, Tokens
from spikemesh.lm.train import DeviceModel, TrainConfig, TrainingStep, stream_batches
from spikemesh.lm.train.device import plan_training
from spikemesh.lm.train.evaluation import evaluate_loss
from spikemesh.lm.train.step import Batch
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, SpikingLM
from spikemesh.models.spiking.model.growth import iter_grown_tensors

AXES = "depth", "width"
MAX_TRIALS = 4
HELD_OUT_BATCHES = 32


class Size(NamedTuple):
    """The large model, and its run from scratch. The small model has two blocks, or half the width of the stream."""

    d_model: int
    num_layers: int
    batch_size: int
    seq_len: int
    num_steps: int


SIZES = {
    "small": Size(d_model=64, num_layers=5, batch_size=8, seq_len=64, num_steps=400),
    "medium": Size(d_model=384, num_layers=4, batch_size=32, seq_len=256, num_steps=160),
}


class Outcome(NamedTuple):
    bits_per_byte: float
    learning_rate: float
    compute: int
    """Parameters times steps."""
    weights: ModelWeights


@dataclass(frozen=True)
class Lab:
    """What all runs share."""

    config: TrainConfig
    device: str
    held_out: Tokens

    def load(self, weights: ModelWeights) -> DeviceModel:
        family = SpikingFamily(weights.config)
        plan = plan_training(family, self.config, device=self.device, is_worker=False)
        return DeviceModel(family, SpikingLM.from_weights(weights), plan)

    def score(self, model: DeviceModel) -> float:
        return evaluate_loss(model, self.held_out) / math.log(2)

    def train(self, weights: ModelWeights, batches: Sequence[Batch], learning_rate: float) -> Outcome:
        """Run a whole schedule, with a new optimizer."""
        config = self.config.replace(learning_rate=learning_rate)
        model = self.load(weights)
        step = TrainingStep(model, config)
        for batch, lr in zip(batches, config.iter_lrs(len(batches)), strict=True):
            step.run(batch, lr)
        assert isinstance(model.module, SpikingLM)
        compute = model.family.num_parameters * len(batches)
        return Outcome(self.score(model), learning_rate, compute, model.module.to_weights())

    def tune(self, weights: ModelWeights, batches: Sequence[Batch]) -> Outcome:
        """Return the best run. Halve or double the learning rate until the best one lies between two others."""
        rates = self.config.learning_rate / 2, self.config.learning_rate
        trials = [self.train(weights, batches, rate) for rate in rates]
        while True:
            best = min(trials, key=lambda trial: trial.bits_per_byte)
            if len(trials) == MAX_TRIALS:
                return best
            if best is trials[0]:
                trials.insert(0, self.train(weights, batches, best.learning_rate / 2))
            elif best is trials[-1]:
                trials.append(self.train(weights, batches, best.learning_rate * 2))
            else:
                return best


def interpolate_compute(first: Outcome, second: Outcome, bits_per_byte: float) -> float:
    """Return the compute for a loss, if the loss is linear in the logarithm of the compute."""
    fraction = (first.bits_per_byte - bits_per_byte) / (first.bits_per_byte - second.bits_per_byte)
    return first.compute * math.pow(second.compute / first.compute, fraction)


def record_loss(report: Report, name: str, outcome: Outcome) -> None:
    num_parameters = outcome.weights.config.layout.num_parameters
    note = f"{num_parameters:,} parameters, {outcome.compute // num_parameters} steps at {outcome.learning_rate:g}"
    report.record(name, outcome.bits_per_byte, "bits per byte", note=note)


def measure(report: Report, size: Size, axes: Sequence[str], device: str) -> None:
    overrides = {
        "model.vocab_size": BYTE_VOCAB_SIZE,
        "model.d_model": size.d_model,
        "model.d_ff": size.d_model * 7 // 4,
        "model.d_memory": size.d_model * 7 // 8,
        "model.num_layers": size.num_layers,
        "train.batch_size": size.batch_size,
        "train.seq_len": size.seq_len,
        "train.tbptt_sequences": 1,
        "train.warmup_steps": max(1, size.num_steps // 20),
    }
    preset = load_preset("dense-25m", overrides)
    large: ModelConfig = preset.model
    dataset = InMemoryDataset.standard_library()
    text = TokenizedText(dataset.train_text, large.tokenizer)
    held_out_text = TokenizedText(dataset.held_out_text, large.tokenizer)
    num_sequences = HELD_OUT_BATCHES * size.batch_size
    held_out = take_eval_sequences(held_out_text, num_sequences=num_sequences, seq_len=size.seq_len)
    lab = Lab(preset.train, device, held_out)
    stream = stream_batches(dataset.train_text, large.tokenizer, preset.train, seed=0)
    steps = size.num_steps
    batches = [Batch(torch.from_numpy(stream.read_batch()[0])) for _ in range(2 * steps)]

    def initialize(config: ModelConfig) -> ModelWeights:
        tensors = SpikingFamily(config).iter_initial_tensors(text, seq_len=size.seq_len, seed=0)
        return ModelWeights(config, dict(tensors))

    untrained = initialize(large)
    scratch = lab.tune(untrained, batches[:steps])
    record_loss(report, "scratch.loss", scratch)
    other_runs: dict[int, Outcome] = {}

    for axis in axes:
        config = large.replace(num_layers=2) if axis == "depth" else large.replace(d_model=size.d_model // 2)
        small = lab.tune(initialize(config), batches[:steps])
        record_loss(report, f"{axis}.small.loss", small)
        weights = ModelWeights(large, dict(iter_grown_tensors(small.weights, large)))
        jump = abs(lab.score(lab.load(weights)) - small.bits_per_byte)
        report.at_most(f"{axis}.jump", jump, "bits per byte", target=0.005, note="the change of the loss by growing")
        grown = lab.tune(weights, batches[steps : steps + steps // 2])
        record_loss(report, f"{axis}.grown.loss", grown)

        other_steps = 2 * steps if grown.bits_per_byte < scratch.bits_per_byte else steps // 2
        if other_steps not in other_runs:
            other_runs[other_steps] = lab.train(untrained, batches[:other_steps], scratch.learning_rate)
            record_loss(report, f"scratch.{other_steps}_steps.loss", other_runs[other_steps])
        needed = interpolate_compute(scratch, other_runs[other_steps], grown.bits_per_byte)
        unit = "of the compute from scratch"
        share = (small.compute + grown.compute) / needed
        report.at_most(f"{axis}.compute", share, unit, target=1, note="with the small model's training")
        report.at_most(f"{axis}.compute.after_growth", grown.compute / needed, unit, target=1, note="without it")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", default="cpu", help="cpu or cuda (default: %(default)s)")
    parser.add_argument("--size", choices=SIZES, default="small", help="of the models (default: %(default)s)")
    parser.add_argument("--axis", choices=AXES, action="append", help="grow only this way; can be repeated")
    parser.add_argument("--steps", type=int, help="of the large model from scratch, instead of the size's")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    size = SIZES[arguments.size]
    measure(
        report, size._replace(num_steps=arguments.steps or size.num_steps), arguments.axis or AXES, arguments.device
    )
    return report.finish(arguments.size)
