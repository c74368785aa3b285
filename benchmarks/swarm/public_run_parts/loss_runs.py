"""Train one emulated swarm of members or of guests for the benchmark `public_run`, or load its cached result."""

from __future__ import annotations

import inspect
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from types import ModuleType
from typing import Any

import numpy as np
import torch

from benchmarks.common.cache import Rerun, load_or_measure
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.swarm.public_run_parts import attacks
from benchmarks.swarm.public_run_parts.attacks import Attack, Submitters
from benchmarks.swarm.public_run_parts.pooled_swarm import Outcome, PooledSwarm, Timing
from benchmarks.swarm.support import emulation
from benchmarks.swarm.support.emulation import Task, Worker
from spikemesh.lm.data import TokenizedText
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.pooling import build_pooling_model
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.tokenizer.bpe import Tokens
from spikemesh.swarm.pooling import aggregator, clipping, copies, limits, reputations, screening
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.utils.units import nats_to_bits

SMALL_MODEL = {"model.num_layers": 1, "train.inner_steps": 11, "outer.topk_fraction": 1 / 64}
"""`nano` with one block and rounds of half the length, which is what a CPU can train with 64 workers."""

LARGE_PRESET = "10b"
LARGE_ROUND_S = 1012.0
"""The pools have the timing of this preset, whose round takes this long on a T4."""

SMALL_ROUND_S = 4.0
"""A round of `nano` on a slow CPU."""

LATENCY_STEPS = 1.0
"""The time for which an update or a pool travels. A sealer needs as long again to close a batch."""

PRIVATE_BYTES = 1 << 20
JUNK_BYTES = 1 << 18


@dataclass(frozen=True, kw_only=True)
class Run:
    """One training run.

    Attributes:
        workers: The number of honest workers.
        rounds: The budget, in rounds per honest worker.
        sealers: The number of sealers that pool the workers' updates. If it is 0, the workers are members.
        has_defaults: Whether the run has the default options and the timing of `nano`.
        seed: The seed of the batches. The thresholds of screening were chosen with the seed 0.
    """

    workers: int
    rounds: int = 20
    sealers: int = 0
    attack: Attack | None = None
    has_defaults: bool = False
    seed: int = 1

    @property
    def name(self) -> str:
        parts = ["guests" if self.sealers else "members", f"{self.workers}x{self.rounds}", self.attack]
        return ".".join(filter(None, [*parts, "defaults" if self.has_defaults else None]))

    @property
    def overrides(self) -> dict[str, float]:
        overrides = {} if self.has_defaults else SMALL_MODEL
        round_tokens = load_preset("nano", overrides).train.round_tokens
        return overrides | {"train.budget_tokens": self.workers * self.rounds * round_tokens}

    @property
    def timing(self) -> Timing:
        preset, round_s = ("nano", SMALL_ROUND_S) if self.has_defaults else (LARGE_PRESET, LARGE_ROUND_S)
        config, _, outer = load_preset(preset)
        interval_s = limits.compute_interval_s(config.layout.num_parameters, outer.topk_fraction, self.sealers)
        step_s = round_s / load_preset("nano", self.overrides).train.inner_steps
        return Timing(self.sealers, interval=interval_s / step_s, latency=2 * LATENCY_STEPS, step_s=step_s)

    def describe(self) -> dict[str, Any]:
        """Return everything that the result depends on, for use as a cache key."""
        config, train_config, outer_config = load_preset("nano", self.overrides)
        inputs = asdict(self) | {"config": config.to_dict(), "train": train_config.to_dict()}
        inputs |= {"outer": outer_config.to_dict(), "latency": LATENCY_STEPS}
        if self.sealers:
            inputs["timing"] = self.timing._asdict()
            inputs["pool_fraction"] = limits.compute_pool_fraction(outer_config.topk_fraction)
            inputs["sample_sequences"] = train_config.count_screening_sequences(on_cpu=True)
            inputs["pooling"] = _list_constants(aggregator, clipping, copies, reputations, screening)
        if self.attack:
            inputs["attacks"] = _list_constants(attacks)
        return inputs


def _list_constants(*modules: ModuleType) -> dict[str, float]:
    """Return the numeric constants that the modules define themselves."""
    constants = {}
    for module in modules:
        for name in re.findall(r"^([A-Z_]+) = -?\d", inspect.getsource(module), re.MULTILINE):
            constants[name] = getattr(module, name)
    return constants


def measure(run: Run, rerun: Rerun = None) -> Mapping[str, Any]:
    """Return the run's held-out `loss` in bits per byte. For guests, also count what has become of their updates."""
    return load_or_measure("public_run", run.name, run.describe(), partial(train, run), rerun=rerun)


def train(run: Run) -> dict[str, Any]:
    torch.set_num_threads(1)
    start_s = time.process_time()
    # The sealers' private text is neither trained on, nor a part of the held-out text that scores the run.
    dictionary = InMemoryDataset.dictionary()
    (text,) = dictionary.train
    corpus = InMemoryDataset([text[:-PRIVATE_BYTES]], dictionary.held_out)
    config, train_config, outer_config = load_preset("nano", run.overrides)
    model = emulation.initialize_on_text(config, corpus.train_text, train_config.seq_len)
    task = Task(model, corpus, train_config, outer_config, run.seed)
    workers = task.make_workers(run.workers)

    counts = {}
    if run.sealers:
        preset = Preset(model.config, train_config, outer_config)
        private_text = TokenizedText(ConcatenatedText([text[-PRIVATE_BYTES:]]), model.config.tokenizer)
        draw_sequences = partial(_draw_sequences, private_text, np.random.default_rng(run.seed))
        swarm = _train_guests(run, task, workers, build_pooling_model(preset, draw_sequences))
        theta = swarm.theta
        honest = [outcome for outcome in swarm.outcomes if outcome.guest < run.workers]
        counts = {
            "honest": _count(honest),
            "honest_last_quarter": _count(outcome for outcome in honest if outcome.progress >= 0.75),
            "attacking": _count(outcome for outcome in swarm.outcomes if outcome.guest >= run.workers),
        }
    else:
        volunteers = emulation.stagger(workers, train_config.inner_steps)
        *_, last = emulation.run_swarm(volunteers, train_config, LATENCY_STEPS)
        theta = last.theta
    loss = nats_to_bits(task.compute_loss(theta))
    return {"loss": round(loss, 4), **counts, "cpu_seconds": round(time.process_time() - start_s)}


def _draw_sequences(text: TokenizedText, rng: np.random.Generator, num_sequences: int, num_tokens: int) -> Tokens:
    return text.read(rng.integers(text.num_bytes, size=num_sequences).tolist(), num_tokens)


def _train_guests(run: Run, task: Task, workers: list[Worker], model: PoolingModel) -> PooledSwarm:
    outer = workers[0].learner.outer
    if run.attack in attacks.TRAINING_ATTACKS:
        workers = workers + [_make_attacker(run, task, index) for index in range(run.workers)]
    swarm = PooledSwarm(outer.merged[:], task.train_config, model, run.timing)
    submitters = Submitters(swarm, run.attack, run.workers, outer)
    submitters.guests = swarm.add_guests(workers, submitters.on_update)
    swarm.run()
    return swarm


def _make_attacker(run: Run, task: Task, index: int) -> Worker:
    text = task.corpus.get_shard(index, run.workers)
    if run.attack is Attack.JUNK:
        values = np.frombuffer(bytes(text[:JUNK_BYTES]), np.uint8)
        text = ConcatenatedText([np.random.default_rng(index).permutation(values).tobytes()])
    return task.make_worker(text, run.workers + index, task.train_config)


def _count(outcomes: Iterable[Outcome]) -> dict[str, int]:
    return dict(Counter(outcome.rejection or "used" for outcome in outcomes))
