"""Measure what guests would be worth to a run, for `spikemesh train --guests`.

An emulated swarm spends the run's budget from its initial weights. Its *speedup* is the time that one worker needs for
the swarm's loss, over the swarm's time. `lone_worker` finds the former.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from spikemesh.diloco.outer.result import StepReport
from spikemesh.diloco.outer.step import Floats
from spikemesh.errors import DataError, SpikemeshError, UpdateWithheld
from spikemesh.lm.data.documents import Text
from spikemesh.lm.data.stream import Pieces
from spikemesh.lm.emulation.lone_worker import LoneWorker, tune_lone_worker
from spikemesh.lm.emulation.swarm import Stalled, Swarm, make_aggregators, make_guest, train_alone
from spikemesh.lm.evaluator import open_eval_text
from spikemesh.lm.family import Family
from spikemesh.lm.plan.aggregator import count_fragments
from spikemesh.lm.plan.speedups import MEASURED_DELAY, count_needed_rounds
from spikemesh.lm.presets import Preset, apply_settings, read_preset
from spikemesh.lm.public import build_screening_model
from spikemesh.lm.train import DevicePlan, TrainConfig, Trainer, plan_training
from spikemesh.lm.train.memory import estimate_training_bytes
from spikemesh.lm.validation import make_scorer
from spikemesh.lm.worker_data import OpenDataset, get_run_dataset, load_own_dataset
from spikemesh.public.protocol import Rejection
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors, read_records
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.units import format_count, format_tokens, nats_to_bits

WEIGHT_COPIES = 3
"""Beside its trainer, an emulated guest holds its merged weights and the aggregates that are on their way to it."""


@dataclass(frozen=True, kw_only=True)
class Rehearsal:
    """The result of an emulated swarm.

    Attributes:
        num_rounds: The rounds of each guest.
        bits_per_byte: The validation loss of its model.
        time_steps: The steps that one worker could have taken while the swarm ran.
        step_tokens: The tokens of each step.
        round_tokens: The tokens of all guests in one round.
        used_share: The share of the guests' updates that the aggregator has used.
    """

    num_guests: int
    num_rounds: int
    bits_per_byte: float
    time_steps: float
    step_tokens: int
    round_tokens: int
    used_share: float
    lone: LoneWorker

    @property
    def speedup(self) -> float:
        return self.lone.steps.num_steps / self.time_steps

    def describe(self) -> list[str]:
        """Return lines for the user, the most important last."""
        guests = format_count(self.num_guests, "guest")
        relation = self.lone.steps.relation
        lone_tokens = format_tokens(round(self.lone.steps.num_steps * self.step_tokens))
        tried_rates = ", ".join(f"{rate:g}" for rate in self.lone.tried_rates)
        lines = [
            f"{guests} reached {self.bits_per_byte:.4f} bpb in {format_count(self.num_rounds, 'round')}, "
            f"and {100 * self.used_share:.0f} % of their updates were used",
            f"one worker needs {relation} {lone_tokens} tokens for that, at the rate {self.lone.learning_rate:g}",
            f"it has tried the learning rates {tried_rates}, but no other batch size, optimizer or schedule",
        ]
        if self.num_rounds < (needed := count_needed_rounds(self.num_guests)):
            budget = format_tokens(needed * self.round_tokens)
            lines.append(f"guests are worth more in a run of at least {needed} rounds, which is {budget} tokens")
        return [*lines, f"{guests}: worth {relation} {self.speedup:.1f} workers"]


class _SharedPieces:
    """Lets all workers read one cache. It deletes nothing, because another worker may need that."""

    def __init__(self, pieces: Pieces) -> None:
        self.id = pieces.id
        self._pieces = pieces
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._pieces)

    def load(self, index: int) -> Text:
        with self._lock:
            return self._pieces.load(index)

    def release(self, needed: Collection[int]) -> None:
        pass

    def explain_emptiness(self) -> DataError:
        return self._pieces.explain_emptiness()


class _ReportingTrainer(Trainer):
    display: Progress = SILENT

    def train_step(self, progress: float) -> StepReport:
        report = super().train_step(progress)
        self.display.advance(report.num_tokens)
        return report


@dataclass(frozen=True, kw_only=True)
class _RunTask:
    """The `Task` of a run. Each worker reads its whole dataset in an order of its own, as a real one does."""

    preset: Preset
    initial_weights: Floats
    pieces: Pieces
    plan: DevicePlan
    seed: int
    progress: Progress

    @property
    def family(self) -> Family:
        return self.preset.family

    @property
    def train_config(self) -> TrainConfig:
        return self.preset.train

    @property
    def theta0(self) -> Floats:
        return self.initial_weights.copy()

    def make_guest_worker(self, index: int, num_guests: int) -> Trainer:
        return self._make_worker(self.seed + 1 + index)

    def make_lone_worker(self) -> Trainer:
        return self._make_worker(self.seed)

    def _make_worker(self, seed: int) -> Trainer:
        worker = _ReportingTrainer(*self.preset, self.theta0, self.pieces, seed=seed, plan=self.plan)
        worker.display = self.progress
        return worker


def rehearse(folder: RunFolder, num_guests: int, progress: Progress = SILENT) -> Rehearsal:
    """Emulate `num_guests` and one aggregator on the CPU, with the run in `folder`. This does not change the run.

    Raises:
        InsufficientMemory: If that many copies of the model do not fit.
        SpikemeshError: If the guests cannot train with the run's settings.
    """
    roster = read_records(folder.path).roster
    genesis = roster.genesis
    config = folder.read_config()
    preset = read_preset(genesis)
    preset = preset._replace(train=apply_settings(preset.train, roster.settings))
    family = preset.family
    train = preset.train
    if config.threads:
        torch.set_num_threads(min(config.threads, os.cpu_count() or 1))
    plan = plan_training(family, train, device="cpu", precision=config.precision, micro_batch=config.micro_batch)
    guest_bytes = estimate_training_bytes(family, train, plan) + WEIGHT_COPIES * 4 * family.num_parameters
    require_memory((num_guests + 1) * guest_bytes, f"a rehearsal with {format_count(num_guests, 'guest')}")

    if config.data:
        dataset = load_own_dataset(folder, config, is_explicit=False, chat_template=family.chat_template)
    else:
        dataset = get_run_dataset(genesis, config, roster.settings)
    initial_weights = read_initial_tensors(folder.path, genesis, [INITIAL_WEIGHTS_KEY])[INITIAL_WEIGHTS_KEY]
    score = make_scorer(genesis, folder)
    eval_text = open_eval_text(genesis, config, family.chat_template, roster.settings)
    with (
        TemporaryDirectory(prefix=".rehearsal-", dir=folder.path, ignore_cleanup_errors=True) as scratch,
        contextlib.closing(OpenDataset(dataset, genesis, RunFolder(Path(scratch)), family.chat_template)) as opened,
    ):
        task = _RunTask(
            preset=preset,
            initial_weights=initial_weights,
            pieces=_SharedPieces(opened.pieces),
            plan=plan,
            seed=config.seed or 0,
            progress=progress,
        )
        num_fragments = count_fragments(preset)
        draw_sequences = partial(eval_text.draw_sequences, family.tokenizer)
        model = build_screening_model(preset, draw_sequences, num_fragments=num_fragments)
        aggregators = make_aggregators(task, model, 1, num_fragments)
        round_tokens = num_guests * train.round_tokens
        swarm_tokens = round_tokens * math.ceil(train.budget_tokens / round_tokens)
        progress.begin(f"training with {format_count(num_guests, 'guest')}", swarm_tokens, "tokens")
        guests = [make_guest(task, index, aggregators[0], num_guests) for index in range(num_guests)]
        swarm = Swarm(task.theta0, guests, aggregators, latency=MEASURED_DELAY * train.inner_steps)
        try:
            swarm.run(train)
        except (Stalled, UpdateWithheld) as error:
            hint = "Try a lower learning rate, or fewer guests."
            raise SpikemeshError(f"the rehearsal has failed, because {error}.", hint=hint) from error
        swarm_loss = score(swarm.theta, SILENT)

        step_tokens = train.batch_size * train.seq_len

        def measure_alone(learning_rate: float, num_steps: int) -> float:
            num_tokens = num_steps * step_tokens
            progress.begin(f"training one worker at a learning rate of {learning_rate:g}", num_tokens, "tokens")
            try:
                alone = train.replace(learning_rate=learning_rate, budget_tokens=num_tokens, swarm_beta1=0.0)
            except ValueError:  # No run can have so high a rate.
                return math.nan
            return score(train_alone(replace(task, preset=preset._replace(train=alone))), SILENT)

        lone = tune_lone_worker(measure_alone, swarm_loss, train.learning_rate, train.num_steps)

    fates = [outcome.fate for outcome in swarm.outcomes if outcome.fate != Rejection.FINISHED]
    return Rehearsal(
        num_guests=num_guests,
        num_rounds=round(swarm.end_time / train.inner_steps),
        bits_per_byte=nats_to_bits(swarm_loss),
        time_steps=swarm.end_time,
        step_tokens=step_tokens,
        round_tokens=round_tokens,
        used_share=fates.count("used") / len(fates),
        lone=lone,
    )
