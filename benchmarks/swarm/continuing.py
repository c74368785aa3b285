"""Measure the defaults for continuing a pretrained model of Hugging Face transformers.

Emulated guests continue a model on the stories. They are just fast enough to fill the largest update that the run
accepts, which gives the fewest rounds that real guests could have. The books are the other text, whose loss shows what
the model forgets. The parts are:

    rates        one worker with several rates, for two models, on the validation split
    tuning       eight invited guests of Pythia-14m with two rates, on the validation split
    invited      eight guests of Pythia-14m with the defaults, against one tuned worker, on the test split
    bf16         the same with guests in bfloat16, which does not suit this model

Each part takes up to CPU hours. Finished runs are cached in benchmarks/results/continuing.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from benchmarks.common.cache import add_rerun_option, describe_training
from benchmarks.common.corpora import Books, Stories
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report, run_parts
from benchmarks.model.support.short_training import make_initial_weights
from benchmarks.swarm.public_run_parts.honest import compute_credit
from benchmarks.swarm.speedup import BPB
from benchmarks.swarm.speedup_parts.reference import Point, Setting, interpolate_tokens
from benchmarks.swarm.speedup_parts.runs import PRIVATE_BYTES, SIMULATED_DELAY, Lab, Overrides, Result
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.lm.emulation import swarm as emulation
from spikemesh.lm.plan.aggregator import count_fragments
from spikemesh.lm.presets import Preset
from spikemesh.lm.train import evaluation
from spikemesh.lm.train.step import DeviceModel
from spikemesh.models.transformers.source import load_model_preset
from spikemesh.public.limits import compute_max_update_tokens
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

PYTHIA = "EleutherAI/pythia-14m"
DISTILGPT2 = "distilbert/distilgpt2"

NUM_GUESTS = 8
BUDGET_TOKENS = 1 << 20
MIN_SPEEDUP = 3.0

RATE_TRIALS = (
    (PYTHIA, "bf16", 1 << 17, (5e-5, 1.3e-4, 4e-4)),
    (PYTHIA, "fp32", 1 << 17, (5e-5,)),
    (DISTILGPT2, "bf16", 1 << 15, (1e-4, 3e-4)),
)
"""Each has a model, a precision, a budget and the learning rates to try."""

TUNED_RATES = 5e-5, 1e-4
LONE_RATE_FACTORS = 0.5, 1, 2
"""The lone worker tries these multiples of the default rate in its shortest run, and keeps the best."""

PRECISIONS = {PYTHIA: "fp32", DISTILGPT2: "bf16"}
"""What a worker chooses on a CPU that has bf16."""
SCORED_BYTES = 40_000


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """A model that continues on the stories, and the split on which it is scored."""

    report: Report
    model: str
    precision: str
    split: Literal["valid", "test"]

    def load_preset(self, num_tokens: int, overrides: Overrides) -> Preset:
        return load_model_preset(f"hf:{self.model}", None, {"train.budget_tokens": num_tokens, **overrides})

    def measure_start(self) -> Result:
        """Score the model as it was published."""
        preset = self.load_preset(BUDGET_TOKENS, {})

        def score() -> dict[str, Any]:
            task = self._make_task(preset)
            return self._score(task, task.theta0)

        return self._measure("start", {"seq_len": preset.train.seq_len}, score)

    def measure_alone(self, num_tokens: int, overrides: Overrides) -> Result:
        """Train one worker without rounds or compression."""
        preset = self.load_preset(num_tokens, overrides)
        config = preset.train.replace(inner_steps=1)  # A lone worker has no rounds, so they must not key its result.

        def train() -> dict[str, Any]:
            task = self._make_task(preset)
            return self._score(task, emulation.train_alone(task))

        name = f"alone.{num_tokens}.batch{config.batch_size}.lr{config.learning_rate:g}"
        return self._measure(name, describe_training(config), train)

    def measure_guests(self, num_tokens: int, overrides: Overrides) -> Result:
        """Train a public run."""
        preset = self.load_preset(num_tokens, overrides)
        config = preset.train
        update_tokens = compute_max_update_tokens(budget_tokens=num_tokens, round_tokens=config.round_tokens)
        config = config.replace(inner_steps=update_tokens // (config.batch_size * config.seq_len))
        preset = Preset(preset.family, config, preset.outer)

        name = f"invited.{num_tokens}.batch{config.batch_size}.lr{config.learning_rate:g}.steps{config.inner_steps}"
        return self._measure(name, describe_training(config), partial(self._train_guests, preset))

    def _train_guests(self, preset: Preset) -> dict[str, Any]:
        task = self._make_task(preset)
        num_fragments = count_fragments(preset)
        private_text = InMemoryDataset(self._read("stories", "train"), []).train_text[-PRIVATE_BYTES:]
        model = task.make_screening_model(private_text, num_fragments)
        aggregators = emulation.make_aggregators(task, model, 1, num_fragments)
        guests = [emulation.make_guest(task, index, aggregators[0], NUM_GUESTS) for index in range(NUM_GUESTS)]
        round_steps = preset.train.inner_steps
        swarm = emulation.Swarm(task.theta0, guests, aggregators, latency=SIMULATED_DELAY * round_steps)
        swarm.run(preset.train)
        return self._score(task, swarm.theta) | {
            "time_tokens": round(swarm.end_time * task.step_tokens),
            "rounds": round(swarm.end_time / round_steps, 1),
            "credit": compute_credit(swarm, {guest.key for guest in guests}),
        }

    def _measure(self, name: str, inputs: dict[str, Any], train: Callable[[], dict[str, Any]]) -> Result:
        name = f"{self.model.partition('/')[2]}.{self.precision}.stories.{name}"
        self.report.begin(name)
        result = Lab(rerun=self.report.arguments.rerun, cache="continuing").measure(name, inputs, train)
        return {**result, "loss": result[self.split]}

    def _read(self, text: str, split: Literal["train", "valid", "test"]) -> list[bytes]:
        arguments = self.report.arguments
        corpus = Stories(arguments.stories) if text == "stories" else Books(arguments.books)
        return corpus.read(split)

    def _make_task(self, preset: Preset) -> Task:
        # The aggregator screens on the last documents, on which no guest may train.
        documents = self._read("stories", "train")
        num_private_bytes = 0
        while num_private_bytes < PRIVATE_BYTES:
            num_private_bytes += len(documents.pop())
        corpus = InMemoryDataset(documents, self._read("stories", "valid"))
        theta0 = make_initial_weights(preset.family, corpus.train_text, seq_len=preset.train.seq_len, seed=0)
        return Task(preset.family, theta0, corpus, preset.train, preset.outer, precision=self.precision)

    def _score(self, task: Task, theta: Floats) -> dict[str, Any]:
        """Return the loss of the weights `theta` on both held-out splits and on the other text, in bits per byte."""
        model = evaluation.load_on_cpu(task.family, theta)
        score = partial(_score_start, model, seq_len=task.train_config.seq_len)
        return {
            "valid": score(self._read("stories", "valid")),
            "test": score(self._read("stories", "test")),
            "other": score(self._read("books", "test")),
        }


def _score_start(model: DeviceModel, documents: list[bytes], *, seq_len: int) -> float:
    """Return the loss of the first documents in bits per byte."""
    chosen = []
    while sum(map(len, chosen)) < SCORED_BYTES:
        chosen.append(documents[len(chosen)])
    score = evaluation.score_documents(model, chosen, seq_len=seq_len)
    return round(nats_to_bits(score.total_nats / score.num_bytes), 4)


def measure_rates(report: Report) -> None:
    for model, precision, num_tokens, rates in RATE_TRIALS:
        experiment = Experiment(report=report, model=model, precision=precision, split="valid")
        for rate in rates:
            result = experiment.measure_alone(num_tokens, {"train.batch_size": 1, "train.learning_rate": rate})
            note = f"after {num_tokens:,} tokens. Other text: {result['other']}"
            report.record(f"{model.partition('/')[2]}.{precision}.lr{rate:g}", result["loss"], BPB, note=note)


def measure_tuning(report: Report) -> None:
    experiment = Experiment(report=report, model=PYTHIA, precision=PRECISIONS[PYTHIA], split="valid")
    for rate in TUNED_RATES:
        result = experiment.measure_guests(BUDGET_TOKENS, {"train.learning_rate": rate})
        note = f"{result['rounds']} rounds. Other text: {result['other']}"
        report.record(f"lr{rate:g}", result["loss"], BPB, note=note)


def measure_against_lone_worker(
    report: Report, model: str, num_tokens: int, *, guest_precision: str | None = None
) -> None:
    experiment = Experiment(report=report, model=model, precision=PRECISIONS[model], split="test")
    start = experiment.measure_start()
    report.record("start.loss", start["loss"], BPB, note=f"{model} on the stories")
    report.record("start.other", start["other"], BPB, note="on the other text")

    # The lone worker is tuned on the very split that is reported, which can only favor it.
    config = experiment.load_preset(num_tokens, {}).train
    first_tokens = 2 * num_tokens // NUM_GUESTS

    def measure_alone(tokens: int, rate: float) -> Result:
        return experiment.measure_alone(tokens, {"train.batch_size": config.batch_size, "train.learning_rate": rate})

    rates = [factor * config.learning_rate for factor in LONE_RATE_FACTORS]
    best_rate = min(rates, key=lambda rate: measure_alone(first_tokens, rate)["loss"])
    points: list[Point] = []

    def find_tokens(loss: float) -> float:
        while len(points) < 2 or points[-1].loss > loss:
            tokens = first_tokens << len(points)
            points.append(Point(tokens, measure_alone(tokens, best_rate)["loss"], Setting(config.batch_size)))
        return interpolate_tokens(points, loss)

    guests = replace(experiment, precision=guest_precision or experiment.precision)
    result = guests.measure_guests(num_tokens, {})
    note = f"{NUM_GUESTS} guests in {guests.precision}, {num_tokens:,} tokens in {result['rounds']} rounds"
    report.record("guests.loss", result["loss"], BPB, note=note)
    report.record("guests.other", result["other"], BPB, note="on the other text")
    report.record("guests.credit", result["credit"], "%", note="of their tokens")
    speedup = find_tokens(result["loss"]) / result["time_tokens"]
    report.at_least("guests.speedup", speedup, "times", target=MIN_SPEEDUP, note="over one tuned AdamW worker")
    for point in points:
        note = f"at the rate {best_rate:g}. Other text: {measure_alone(point.num_tokens, best_rate)['other']}"
        report.record(f"alone.tokens{point.num_tokens}", point.loss, BPB, note=note)


PARTS: dict[str, Callable[[Report], None]] = {
    "rates": measure_rates,
    "tuning": measure_tuning,
    "bf16": partial(measure_against_lone_worker, model=PYTHIA, num_tokens=BUDGET_TOKENS, guest_precision="bf16"),
    "invited": partial(measure_against_lone_worker, model=PYTHIA, num_tokens=BUDGET_TOKENS),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stories", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="default: %(default)s")
    add_rerun_option(parser)
    keep_freed_memory()  # Getting the logits' memory from the OS in each step would double its time.
    return run_parts(__file__, parser, PARTS)
