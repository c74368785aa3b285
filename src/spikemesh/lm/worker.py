"""Connect the built-in trainer to a node: load the dataset, build the trainer, and run its loop in a thread.

`run/join.py` drives three stages, so that each problem is found as early as possible:

1. `prepare_training` loads the dataset, before any peer is contacted.
2. `TrainingSetup.accept_run` receives the *genesis*, the run's immutable definition. It chooses the device, before
   any weights are downloaded.
3. `TrainingSetup.make_worker` builds the trainer, once the node has caught up with its peers.

Importing this module does not import torch.
"""

from __future__ import annotations

import asyncio
import gc
import os
from collections.abc import Iterator, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.diloco.hook import StepHook, run_now
from spikemesh.diloco.job_thread import JobThread
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.errors import DataError, join_sentences, require_extras
from spikemesh.lm.dataset import (
    STANDARD_LIBRARY,
    describe_dataset,
    describe_shard,
    describe_tokens,
    is_same_dataset,
    make_fingerprint,
)
from spikemesh.lm.loading import ARCHITECTURE, read_model_config
from spikemesh.lm.train.memory import estimate_state_bytes
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig, decode_path
from spikemesh.run.config.parsing import check_separate_folders, parse_data_shard
from spikemesh.run.folder import DatasetFingerprint, RunFolder
from spikemesh.run.idle import IdleDetector
from spikemesh.run.monitor.statistics import DatasetStatistics
from spikemesh.run.pause import PausePolicy
from spikemesh.run.session import NodeSession
from spikemesh.swarm.clock import SystemClock, make_low_priority_thread
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.progress import SILENT, Progress

if TYPE_CHECKING:
    from spikemesh.diloco.ranks import Ranks
    from spikemesh.lm.data import Corpus
    from spikemesh.lm.data.documents import Text
    from spikemesh.lm.train import DevicePlan, Trainer

MIN_SHARD_BYTES = 1000
"""The size of the smallest usable data shard, enough for a few training sequences."""

MIN_SPIKE_RATE = 0.01
"""Warn if a smaller fraction of the neurons fires, because silent neurons do not learn. New blocks start at 0.2."""

KEEPS_DATASET = "This node is set to train on that dataset and will not use another."
DATASET_HINT = "Restore the dataset, or pass a new one (--data)."


@dataclass(frozen=True, kw_only=True)
class TrainingSetup:
    """The dataset and the options that a worker trains with."""

    config: NodeConfig
    corpus: Corpus | None = None
    """The dataset, once `load_dataset` has loaded it."""
    shard: Text | None = None
    """The part of the dataset's training text that this node trains on."""
    fingerprint: DatasetFingerprint | None = None
    """Hashes that identify the dataset that this node last trained on. None if there was none, or it was replaced."""
    plan: DevicePlan | None = None
    """The device, precision and micro-batch size, once `plan_device` has chosen them."""
    state_bytes: int = 0
    """The size of one saved training state, once `plan_device` has estimated it."""
    ranks: Ranks | None = None
    """The processes of `torchrun` that share each batch with this one."""
    thread: Executor | None = None
    """The only thread that uses the device, once something has needed it. The training loop runs in it."""
    is_data_explicit: bool = True
    """True if the user passed the dataset's path at this start, and False if the path comes from the saved options.

    If False, the dataset must still match `fingerprint`. This keeps a restarted node from silently training on
    different files.
    """

    @property
    def data(self) -> Path | None:
        return decode_path(self.config.data) if self.config.data else None

    def get_or_make_thread(self) -> Executor:
        return self.thread or make_low_priority_thread(self.config.nice)

    evaluator = None
    """The node builds its own evaluator for a spiking model, so that it works without training too."""

    def accept_run(self, genesis: Genesis) -> TrainingSetup | None:
        """Choose a device for the run's model. Return None if it is not a spiking model, so the node does not train."""
        if genesis.architecture != ARCHITECTURE:
            return None
        if self.data is None and genesis.dataset != STANDARD_LIBRARY:
            raise DataError(
                f"the run {genesis.name!r} does not include a dataset, so each worker brings its own.",
                hint="Ask the run's admin which text suits it, and pass that (--data), or only store and forward "
                "the updates of others (--no-train).",
            )
        return plan_device(self, genesis)

    async def make_worker(self, session: NodeSession) -> Worker:
        return await make_worker(session, self)


def prepare_training(
    folder: RunFolder,
    config: NodeConfig,
    *,
    is_data_explicit: bool = False,
    ranks: Ranks | None = None,
    progress: Progress = SILENT,
) -> TrainingSetup:
    """Load the dataset of the node in `folder`. `TrainingSetup` describes the other arguments."""
    require_extras("train")
    if config.data:
        check_separate_folders(folder.path, decode_path(config.data))
    fingerprint = folder.read_fingerprint()
    setup = TrainingSetup(config=config, ranks=ranks, fingerprint=fingerprint, is_data_explicit=is_data_explicit)
    return load_dataset(setup, progress)


def load_dataset(training: TrainingSetup, progress: Progress = SILENT) -> TrainingSetup:
    """Return a copy of `training` with its dataset loaded and validated.

    If the options name a GPU, this also checks that the machine has it. Only that check needs torch.

    Raises:
        DataError: If the data shard is too small, or if the saved path now holds a different dataset than before.
    """
    if training.config.device not in ("auto", "cpu"):
        from spikemesh.lm.train.device import select_device

        thread = training.get_or_make_thread()
        thread.submit(select_device, training.config.device).result()
        training = replace(training, thread=thread)
    from spikemesh.lm.data import Corpus

    config = training.config
    fingerprint = training.fingerprint
    try:
        corpus = Corpus.load(training.data, column=config.column, progress=progress)
    except DataError as error:
        if training.is_data_explicit or training.data is None:
            raise
        problem = join_sentences(error.problem, KEEPS_DATASET)
        raise DataError(problem, hint=join_sentences(error.hint, DATASET_HINT)) from error
    index, num_shards = parse_data_shard(config.data_shard)
    shard = corpus.get_shard(index, num_shards)
    if len(shard) < MIN_SHARD_BYTES:
        hint = "Pass more (--data)."
        if num_shards > 1:
            hint = "Pass more (--data), or use fewer data shards (--data-shard)."
        raise DataError(f"expected at least {MIN_SHARD_BYTES} bytes of text to train on, got {len(shard)}.", hint=hint)
    training = replace(training, corpus=corpus, shard=shard)
    if fingerprint is None or training.data is None or fingerprint.data != config.data:
        return replace(training, fingerprint=None)
    if is_same_dataset(fingerprint, corpus):
        return training
    if not training.is_data_explicit:
        raise DataError(
            f"{training.data} now holds a different dataset than before. {KEEPS_DATASET}", hint=DATASET_HINT
        )
    return replace(training, fingerprint=None)


def plan_device(training: TrainingSetup, genesis: Genesis) -> TrainingSetup:
    """Return a copy of `training` with a device, precision and micro-batch size that suit the run's model.

    Raises:
        InsufficientMemory: If the model does not fit on this machine.
        SpikemeshError: If a small step on the chosen GPU disagrees with the CPU.
    """
    from spikemesh.lm.train import TrainConfig
    from spikemesh.lm.train.agreement import check_device

    # A node that restarts with a new key has had a trainer before. That trainer and its learner refer to each other, so
    # only the garbage collector frees their weights.
    gc.collect()
    model_config = read_model_config(genesis)
    train_config = TrainConfig.from_dict(genesis.train)
    thread = training.get_or_make_thread()
    plan = thread.submit(_choose_plan, training.config, genesis, judges_guests=False).result()
    thread.submit(check_device, model_config, train_config, plan).result()
    state_bytes = estimate_state_bytes(model_config.layout, train_config)
    return replace(training, plan=plan, thread=thread, state_bytes=state_bytes)


def _choose_plan(config: NodeConfig, genesis: Genesis, *, judges_guests: bool) -> DevicePlan:
    from spikemesh.lm.train import TrainConfig, plan_training

    return plan_training(
        read_model_config(genesis),
        TrainConfig.from_dict(genesis.train),
        device=config.device,
        precision=config.precision,
        micro_batch=config.micro_batch,
        judges_guests=judges_guests,
    )


async def make_worker(session: NodeSession, training: TrainingSetup) -> Worker:
    """Build the trainer in a thread of its own, and return the worker that runs its loop in that thread."""
    config = training.config
    thread = training.get_or_make_thread()
    trainer = await asyncio.wrap_future(thread.submit(build_trainer, session, training))
    idle = IdleDetector(SystemClock()) if config.only_idle else None
    pauses = PausePolicy(session.folder.path, config.hours, idle)
    train_config = trainer.train_config

    # The statistics of earlier sessions continue if the dataset's path and shard are unchanged.
    assert training.shard is not None
    previous = session.last_dataset
    if previous is not None and (previous.path, previous.data_shard) == (config.data, config.data_shard):
        dataset = previous.resize(len(training.shard))
    else:
        dataset = DatasetStatistics(path=config.data, data_shard=config.data_shard, num_bytes=len(training.shard))

    return Worker(
        node=session.node,
        loop=partial(run_loop, trainer, thread, niceness=config.nice),
        num_rounds=train_config.num_rounds,
        inner_steps=train_config.inner_steps,
        folder=session.folder.path,
        dataset=dataset,
        get_pause_reason=pauses.get_reason,
        loss_unit=session.model.loss_unit,
        check_metrics=check_spike_rate,
        check_loss=lambda detector: asyncio.wrap_future(thread.submit(detector.check, trainer.learner.measure_loss)),
    )


async def run_loop(trainer: Trainer, thread: Executor, worker: Worker, *, niceness: int = 0) -> None:
    """Run the trainer's loop in `thread`, which has built it. Return once the loop and its last job have ended."""
    learner = trainer.learner
    jobs = JobThread(make_low_priority_thread(niceness))
    hook = StepHook(learner, worker, run_now if learner.mirror is None else jobs.start)
    try:
        await asyncio.wrap_future(thread.submit(trainer.run, hook))
    except BaseException:
        # A background job may be waiting for a loss from the loop, for the end of a pause, or for a sealer's verdict
        # on a guest's update. End those waits, because `jobs.close` waits for the job.
        learner.loss_requests.close()
        worker.rounds.stop()
        raise
    finally:
        await jobs.close()


def build_trainer(session: NodeSession, training: TrainingSetup) -> Trainer:
    """Build the model from the run's initial weights, and return its trainer."""
    import torch

    from spikemesh.diloco.outer import OuterConfig
    from spikemesh.lm.data import TokenizedText
    from spikemesh.lm.train import TrainConfig, Trainer
    from spikemesh.lm.train.data_parallel import send_setup

    config = training.config
    if config.threads:
        torch.set_num_threads(min(config.threads, os.cpu_count() or 1))
    corpus = training.corpus
    text = training.shard
    plan = training.plan
    assert corpus is not None and text is not None and plan is not None, "call load_dataset and plan_device first"
    events = session.node.events
    events.emit(describe_dataset(corpus))
    events.emit(describe_shard(config, len(text), corpus, training.fingerprint))
    session.folder.write_fingerprint(make_fingerprint(config.data, corpus))
    genesis = session.node.ledger.genesis
    model_config = read_model_config(genesis)
    train_config = TrainConfig.from_dict(genesis.train)
    events.emit(describe_tokens(TokenizedText(text, model_config.tokenizer)))
    # In a public run, a sealer needs memory to test the updates of uninvited workers (guests). `plan_device` could not
    # know the node's role yet, so choose again.
    if genesis.is_public and session.node.role == "sealer":
        plan = _choose_plan(config, genesis, judges_guests=True)
    size = model_config.layout.describe_size()
    events.emit(Notice.info(Code.DEVICE_CHOSEN, [f"model  {size}", f"device {plan}"], size=size, plan=str(plan)))
    if training.ranks is not None:
        send_setup(training.ranks, model_config, train_config, plan, config.micro_batch)
    return Trainer(
        model_config,
        train_config,
        OuterConfig.from_dict(genesis.outer),
        session.initial_weights[INITIAL_WEIGHTS_KEY],
        text,
        seed=session.derive_data_seed() if config.seed is None else config.seed,
        held_out=corpus.held_out_text,
        fixed_point_exponent=genesis.fixed_point_exponent,
        plan=plan,
        ranks=training.ranks,
        scratch_folder=session.folder.path,
        on_shrink=lambda plan: events.emit(
            Notice.warning(
                Code.RAN_OUT_OF_MEMORY, f"ran out of memory; repeating the step with: {plan}", plan=str(plan)
            )
        ),
    )


def check_spike_rate(metrics: Mapping[str, float]) -> Iterator[Notice]:
    """Yield a warning if almost no neuron has fired in the step that has reported `metrics`."""
    rate = metrics.get("spike_rate")
    if rate is not None and rate < MIN_SPIKE_RATE:
        yield Notice.warning(
            Code.NEURONS_SILENT,
            f"the neurons have almost stopped firing (rate {rate:.4f}), so they cannot learn",
            hint="Continue at a lower train.learning_rate in a new run with `spikemesh init NEW_FOLDER --from FOLDER`.",
            spike_rate=rate,
        )
