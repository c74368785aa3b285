"""Train one emulated swarm or one lone worker, or load its cached result."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import torch

from benchmarks.common.cache import Rerun, describe_training, load_or_measure
from benchmarks.common.corpora import Books
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.baselines import Shape
from benchmarks.model.support.transformer_family import TransformerConfig, TransformerFamily
from benchmarks.swarm.support.tasks import Floats, Task, initialize_on_text
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.emulation import swarm as emulation
from spikemesh.lm.emulation.swarm import Swarm
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.swarm.crdt.aggregates import DEFAULT_FRAGMENTS
from spikemesh.utils.units import nats_to_bits

PRIVATE_BYTES = 1 << 20
"""The aggregators screen on the end of the training text, which no worker then trains on."""

SIMULATED_DELAY = 0.14
"""The delay of 50 guests of `sparse-1b` in rounds of five minutes (`public_run --part delay`), rounded up."""

Overrides = Mapping[str, float | str]
Result = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Setup:
    """A model, a text and a length of training.

    Attributes:
        overrides: The differences from the preset `nano`. A transformer ignores `[model]`.
        rounds: The budget of a swarm, in rounds per worker.
        shape: The transformer to train, or None for the spiking model.
        seed: The seed of the batches.
    """

    name: str
    text: Literal["dictionary", "books"]
    overrides: Overrides
    rounds: int
    shape: Shape | None = None
    seed: int = 1

    def load_preset(self, overrides: Overrides | None = None) -> Preset:
        return load_preset("nano", {**self.overrides, **(overrides or {})})

    @property
    def worker_tokens(self) -> int:
        """The tokens that one worker of a swarm trains on."""
        return self.rounds * self.load_preset().train.round_tokens

    def read_text(self, folder: Path | None) -> InMemoryDataset:
        if self.text == "dictionary":
            return InMemoryDataset.dictionary()
        assert folder is not None
        corpus = Books(folder)
        return InMemoryDataset(corpus.read("train"), corpus.read("test"))

    def make_task(self, preset: Preset, folder: Path | None) -> tuple[Task, ConcatenatedText]:
        """Return the task, and the aggregators' private text."""
        whole = self.read_text(folder)
        text = bytes(whole.train_text)
        corpus = InMemoryDataset([text[:-PRIVATE_BYTES]], whole.held_out)
        if self.shape is not None:
            transformer = TransformerFamily(TransformerConfig.from_shape(self.shape))
            preset = Preset(transformer, preset.train, preset.outer)
        family, theta0 = initialize_on_text(preset, corpus.train_text)
        task = Task(family, theta0, corpus, preset.train, preset.outer, self.seed)
        return task, ConcatenatedText([text[-PRIVATE_BYTES:]])


@dataclass(frozen=True, kw_only=True)
class SwarmRun:
    """A swarm that spends a budget of `setup.rounds` for each of its workers.

    Attributes:
        aggregators: The number of aggregators. If it is 0, the workers are members.
        fragments: The number of parts in which guests send the model. The default is that of a large model.
        delay: The mean time from sending an update until it is merged, in rounds. The default is the simulated one.
        overrides: Further differences from the preset.
        label: Tells runs apart that have the same number and kind of workers.
    """

    setup: Setup
    workers: int
    aggregators: int = 1
    fragments: int = DEFAULT_FRAGMENTS
    delay: float = SIMULATED_DELAY
    overrides: Overrides = field(default_factory=dict)
    label: str = ""

    @property
    def name(self) -> str:
        kind = "guests" if self.aggregators else "members"
        return f"{kind}{self.workers}" + (f"_{self.label}" if self.label else "")

    @property
    def preset(self) -> Preset:
        budget_tokens = self.workers * self.setup.worker_tokens
        return self.setup.load_preset({**self.overrides, "train.budget_tokens": budget_tokens})

    def describe(self) -> dict[str, Any]:
        """Return the settings that the result depends on, for use as a cache key."""
        return asdict(self) | {"model": self.preset.model.to_dict(), "train": describe_training(self.preset.train)}


@dataclass(frozen=True)
class Lab:
    """Measures runs. Each result has the held-out `loss` in bits per byte.

    Attributes:
        folder: Where the books are, if a run needs them.
        cache: The folder in benchmarks/results that keeps finished runs.
        device: Where the workers train. A GPU multiplies in bfloat16.
    """

    folder: Path | None = None
    rerun: Rerun = None
    cache: str = "speedup"
    device: str = "cpu"

    def make_task(self, setup: Setup, preset: Preset) -> tuple[Task, ConcatenatedText]:
        task, private_text = setup.make_task(preset, self.folder)
        return replace(task, device=self.device, precision="fp32" if self.device == "cpu" else "bf16"), private_text

    def measure_swarm(self, run: SwarmRun) -> Result:
        """The result also has `time_tokens`, which one worker with the speed 1 could have trained during the run."""
        return self.measure(f"{run.setup.name}.{run.name}", run.describe(), lambda: self.train_swarm(run))

    def measure_alone(self, setup: Setup, num_tokens: int, overrides: Overrides) -> Result:
        """Train without rounds or compression. With a large batch, that is synchronous data-parallel training."""
        preset = setup.load_preset({**overrides, "train.budget_tokens": num_tokens, "train.swarm_beta1": 0.0})
        config = preset.train
        name = f"{setup.name}.{config.optimizer}.{num_tokens}.batch{config.batch_size}.lr{config.learning_rate:g}"

        def train() -> dict[str, Any]:
            task, _ = self.make_task(setup, preset)
            return {"loss": _compute_bpb(task, emulation.train_alone(task))}

        inputs = asdict(replace(setup, overrides={}))
        if setup.shape is None:
            inputs["model"] = preset.model.to_dict()
        inputs["train"] = describe_training(config)
        return self.measure(name, inputs, train)

    def measure(self, name: str, inputs: dict[str, Any], train: Callable[[], dict[str, Any]]) -> Result:
        def train_and_time() -> dict[str, Any]:
            torch.set_num_threads(1)
            start_s = time.process_time()
            return train() | {"cpu_seconds": round(time.process_time() - start_s)}

        return load_or_measure(self.cache, name, inputs, train_and_time, rerun=self.rerun)

    def train_swarm(self, run: SwarmRun, *, num_adafactor_workers: int = 0) -> dict[str, Any]:
        """Train `run` without the cache."""
        task, private_text = self.make_task(run.setup, run.preset)
        task = replace(task, num_adafactor_workers=num_adafactor_workers)
        swarm = make_swarm(run, task, private_text)
        swarm.run(task.train_config)
        return describe_swarm(task, swarm) | {"honest": dict(Counter(str(outcome.fate) for outcome in swarm.outcomes))}


def make_swarm(run: SwarmRun, task: Task, private_text: ConcatenatedText) -> Swarm:
    inner_steps = task.train_config.inner_steps
    model = task.make_screening_model(private_text, run.fragments)
    aggregators = emulation.make_aggregators(task, model, run.aggregators, run.fragments)
    if aggregators:
        volunteers = [
            emulation.make_guest(task, index, aggregators[index % len(aggregators)], run.workers)
            for index in range(run.workers)
        ]
    else:
        volunteers = emulation.make_members(task.make_workers(run.workers), inner_steps)
    return Swarm(task.theta0, volunteers, aggregators, latency=run.delay * inner_steps)


def describe_swarm(task: Task, swarm: Swarm) -> dict[str, Any]:
    """Return the result of a swarm that has spent its budget."""
    config = task.train_config
    return {
        "loss": _compute_bpb(task, swarm.theta),
        "time_tokens": round(swarm.end_time * config.batch_size * config.seq_len),
        "num_parameters": len(swarm.theta),
    }


def _compute_bpb(task: Task, theta: Floats) -> float:
    return round(nats_to_bits(task.compute_loss(theta)), 4)
