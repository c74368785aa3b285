"""Connect the built-in trainer to a node: load the dataset, build the trainer, and run its loop in a thread.

`run/join.py` drives three stages, so that each problem is found as early as possible:

1. `prepare_training` samples the node's own dataset if it has one, before any peer is contacted.
2. `TrainingSetup.accept_run` receives the genesis. It takes the run's dataset otherwise, and chooses the device, before
   any weights are downloaded.
3. `TrainingSetup.make_worker` builds the trainer, once the node has caught up with its peers.

Importing this module does not import torch.
"""

from __future__ import annotations

import asyncio
import gc
import os
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from spikemesh.diloco.hook import StepHook, run_now
from spikemesh.diloco.job_thread import JobThread
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.errors import GpuLost, InsufficientMemory, require_extras
from spikemesh.lm.dataset import DATASET_ERRORS
from spikemesh.lm.family import describe_size
from spikemesh.lm.reference import check_reference
from spikemesh.lm.registry import explain_errors, find_family, has_family, read_family
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.lm.train.memory import estimate_state_bytes
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig, decode_dataset
from spikemesh.run.config.parsing import check_separate_folders
from spikemesh.run.costs.usage import TrainingUsage
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import DatasetStatistics
from spikemesh.run.session import NodeSession
from spikemesh.swarm.clock import make_low_priority_thread
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Settings
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.system.power import is_on_battery, keep_awake
from spikemesh.utils.system.supervisor import GPU_LOST, read_supervision

if TYPE_CHECKING:
    from spikemesh.diloco.ranks import Ranks
    from spikemesh.diloco.rounds.held_out_loss import LossMonitor
    from spikemesh.lm.data.stream import Position
    from spikemesh.lm.limits import TrainingLimits
    from spikemesh.lm.train import DevicePlan, Trainer
    from spikemesh.lm.worker_data import OpenDataset, WorkerDataset


@dataclass(frozen=True, kw_only=True)
class TrainingSetup:
    """The dataset and the options that a worker trains with."""

    config: NodeConfig
    dataset: WorkerDataset | None = None
    """The node's own dataset. If it has none, `accept_run` puts the run's here."""
    load_dataset: Callable[..., WorkerDataset] | None = None
    """Samples the node's own dataset again, given the run's `chat_template`."""
    is_new_node: bool = False
    pause_on_battery: bool = False
    is_deferred: bool = False
    """Whether `make_worker` must call `plan_device`, because `accept_run` has not."""
    plan: DevicePlan | None = None
    """The device, precision and micro-batch size, once `plan_device` has chosen them."""
    fallbacks: tuple[Notice, ...] = ()
    """Why that plan has another device or precision than the first choice."""
    chat_template: ChatTemplate | None = None
    """The model's template, once `plan_device` has read it."""
    state_bytes: int = 0
    """The size of one saved training state, once `plan_device` has estimated it."""
    ranks: Ranks | None = None
    """The processes of `torchrun` that share each batch with this one."""
    thread: Executor | None = None
    """The only thread that uses the device, once something has needed it. The training loop runs in it."""
    make_trainer: Callable[..., Trainer] | None = None
    """Replaces the constructor of `Trainer`, so that `spikemesh doctor` can time the loop."""

    def get_or_make_thread(self) -> Executor:
        return self.thread or ThreadPoolExecutor(1, thread_name_prefix="training")

    def accept_run(self, genesis: Genesis, settings: Settings = UNCHANGED) -> TrainingSetup | None:
        """Choose a device for the run's model. Return None if only its own script can train it, with `attach`."""
        if not has_family(genesis):
            return None
        find_family(genesis.architecture)  # Missing code is a more basic problem than a missing dataset.
        if self.dataset is not None:
            dataset = self.dataset
            if dataset.has_conversations and self.load_dataset and (template := read_family(genesis).chat_template):
                dataset = self.load_dataset(chat_template=template)
            return _plan_unless_deferred(replace(self, dataset=dataset), genesis)
        from spikemesh.lm.worker_data import get_run_dataset

        try:
            dataset = get_run_dataset(genesis, self.config, settings)
        except DATASET_ERRORS:
            if self.is_new_node:
                raise
            # The admin may have corrected it since. If not, the worker pauses before its first step.
            dataset = get_run_dataset(genesis, self.config)
        if self.is_new_node:  # Later, a refusal could also come from a hotel's login page.
            dataset.check_allowed()
        return _plan_unless_deferred(replace(self, dataset=dataset), genesis)

    def estimate_usage(self, genesis: Genesis, settings: Settings) -> TrainingUsage | None:
        """Estimate what the worker uses under these settings. Call `accept_run` first."""
        from spikemesh.lm.plan.usage import estimate_run_usage

        if self.plan is None or self.dataset is None:
            return None
        own_dataset = self.dataset.estimate if self.config.data else None
        return estimate_run_usage(genesis, settings, self.plan, own_dataset, num_threads=self.config.threads)

    async def make_worker(self, session: NodeSession) -> Worker:
        return await make_worker(session, self)


def prepare_training(
    folder: RunFolder,
    config: NodeConfig,
    *,
    is_data_explicit: bool = False,
    pause_on_battery: bool = False,
    ranks: Ranks | None = None,
    progress: Progress = SILENT,
) -> TrainingSetup:
    """Check the node's device, and sample its own dataset if it has one. Only checking a GPU needs torch.

    Args:
        is_data_explicit: Whether the user has passed the dataset at this start (see `load_own_dataset`).
        pause_on_battery: The default of the option with this name.
    """
    require_extras("train")
    if config.pause_on_battery is not None:
        pause_on_battery = config.pause_on_battery
    training = TrainingSetup(
        config=config, ranks=ranks, is_new_node=not folder.has_genesis, pause_on_battery=pause_on_battery
    )
    if config.data:
        check_separate_folders(folder.path, Path(decode_dataset(config.data)))
    if config.device not in ("auto", "cpu") and not _is_restart():
        from spikemesh.lm.train.device import require_device

        thread = training.get_or_make_thread()
        thread.submit(require_device, config.device).result()
        training = replace(training, thread=thread)
    if not config.data:
        return training
    from spikemesh.lm.worker_data import load_own_dataset

    load_dataset = partial(load_own_dataset, folder, config, is_explicit=is_data_explicit)
    return replace(training, dataset=load_dataset(progress=progress), load_dataset=load_dataset)


def _is_restart() -> bool:
    supervision = read_supervision()
    return supervision is not None and supervision.num_faults > 0


def _plan_unless_deferred(training: TrainingSetup, genesis: Genesis) -> TrainingSetup:
    """Leave the planning to `make_worker` if the GPU may be unusable for a while. Its errors do not end the node."""
    if not _is_restart():
        try:
            return plan_device(training, genesis)
        except (InsufficientMemory, GpuLost) as error:
            # The model of an existing node has fit before, so the cause may be a game.
            is_too_large = isinstance(error, InsufficientMemory) and training.is_new_node
            if is_too_large or read_supervision() is None:
                raise
    return replace(training, is_deferred=True)


def plan_device(training: TrainingSetup, genesis: Genesis) -> TrainingSetup:
    """Return a copy of `training` with a device, precision and micro-batch size that suit the run's model.

    Raises:
        InsufficientMemory: If the model does not fit on this machine.
        ModelMismatch: If this machine's code for the model is missing, or differs from the run's.
        SpikemeshError: If a small step on the chosen GPU disagrees with the CPU.
    """
    from spikemesh.lm.train import TrainConfig
    from spikemesh.lm.train.device import find_working_plan, select_device

    # A node that restarts with a new key has had a trainer before. That trainer and its learner refer to each other, so
    # only the garbage collector frees their weights.
    gc.collect()
    family = read_family(genesis)
    train_config = TrainConfig.from_run(genesis.train)
    thread = training.get_or_make_thread()
    config = training.config
    if GPU_LOST.is_set() and config.device != "cpu":
        raise GpuLost("this process has lost the GPU.")
    fallbacks: list[Notice] = []
    has_mirror = genesis.num_fragments == 1  # That is right for a guest, as most nodes of a public run are.

    def make_plan(device: str, precision: str) -> DevicePlan:
        with explain_errors(family.name):  # The estimate of the memory is the first to run the module.
            return _choose_plan(config, genesis, device, precision, is_sealer=False, has_mirror=has_mirror)

    def find_plan() -> DevicePlan:
        check_reference(family, genesis)
        options = {"device": config.device, "precision": config.precision}
        return find_working_plan(family, train_config, make_plan, **options, warn=fallbacks.append)

    # A GPU would stand idle whenever the thread that launches its kernels had to yield to another program. On a CPU,
    # the thread must be new, because the threads that torch has started from the old one keep their priority.
    device = thread.submit(select_device, config.device, family, train_config).result()
    if device == "cpu":
        thread = make_low_priority_thread(config.nice)
    plan = thread.submit(find_plan).result()
    if plan.device != device:  # The GPU has failed its trial.
        thread = make_low_priority_thread(config.nice)
    state_bytes = estimate_state_bytes(family, train_config, adafactor=plan.adafactor)
    return replace(
        training,
        plan=plan,
        fallbacks=tuple(fallbacks),
        thread=thread,
        state_bytes=state_bytes,
        chat_template=family.chat_template,
    )


def _choose_plan(
    config: NodeConfig, genesis: Genesis, device: str, precision: str, *, is_sealer: bool, has_mirror: bool
) -> DevicePlan:
    from spikemesh.lm.train import TrainConfig, plan_training

    return plan_training(
        read_family(genesis),
        TrainConfig.from_run(genesis.train),
        device=device,
        precision=precision,
        micro_batch=config.micro_batch,
        has_mirror=has_mirror,
        scores_model=is_sealer,
        screens_guests=is_sealer and genesis.is_public,
    )


async def make_worker(session: NodeSession, training: TrainingSetup) -> Worker:
    """Build the trainer in a thread of its own, and return the worker that runs its loop in that thread."""
    from spikemesh.lm.steering import SettingsFollower
    from spikemesh.lm.worker_data import OpenDataset

    if training.is_deferred:
        training = await asyncio.to_thread(plan_device, training, session.node.ledger.genesis)
    config = training.config
    dataset = training.dataset
    assert dataset is not None, "call accept_run first"
    opened = OpenDataset(dataset, session.node.ledger.genesis, session.folder, training.chat_template)
    thread = training.get_or_make_thread()

    def build() -> tuple[Trainer, TrainingLimits]:
        from spikemesh.lm.limits import TrainingLimits
        from spikemesh.lm.train.gpu.faults import explain_lost_gpu

        with explain_lost_gpu("cpu" if training.plan is None else training.plan.device):
            trainer = build_trainer(session, training, opened)
            has_ranks = training.ranks is not None
            limits = TrainingLimits(session, trainer, pause_on_battery=training.pause_on_battery, has_ranks=has_ranks)
            return trainer, limits

    try:
        trainer, limits = await asyncio.wrap_future(thread.submit(build))
    except BaseException:
        opened.close()
        raise
    follower = SettingsFollower(session, trainer, opened)

    # The statistics of earlier sessions continue if the dataset is at the same place.
    statistics = DatasetStatistics(name=dataset.name, num_bytes=dataset.num_bytes)
    if session.last_dataset is not None and session.last_dataset.name == dataset.name:
        statistics = msgspec.structs.replace(session.last_dataset, num_bytes=dataset.num_bytes)

    policy = None
    if session.node.ledger.genesis.is_public:
        from spikemesh.lm.public import make_policy  # A private run does without `spikemesh.public`.

        policy = make_policy(session.node)

    def check_loss(monitor: LossMonitor) -> None:
        with trainer.sharing.visiting():
            monitor.check(trainer.learner.measure_loss)

    return Worker(
        node=session.node,
        loop=partial(
            run_loop,
            trainer,
            thread,
            niceness=config.nice,
            save_position=follower.save_position,
            prepare_step=follower.prepare_step,
        ),
        folder=session.folder.path,
        dataset=statistics,
        has_own_data=bool(config.data),
        get_reader_status=follower.get_status,
        close=follower.close,
        get_pause_reason=limits.get_pause_reason,
        policy=policy,
        loss_unit=session.model.loss_unit,
        check_metrics=trainer.step.model.family.hooks.check_metrics,
        check_loss=lambda monitor: asyncio.wrap_future(thread.submit(check_loss, monitor)),
    )


async def run_loop(
    trainer: Trainer,
    thread: Executor,
    worker: Worker,
    *,
    niceness: int = 0,
    save_position: Callable[[Position], None] | None = None,
    prepare_step: Callable[[float], bool] | None = None,
) -> None:
    """Run the trainer's loop in `thread`, which has built it. Return once the loop and its last job have ended."""
    learner = trainer.learner
    jobs = JobThread(make_low_priority_thread(niceness))
    hook = StepHook(
        learner, worker, run_now if learner.mirror is None else jobs.start, while_waiting=trainer.sharing.note_waiting
    )

    def run() -> None:
        with trainer.sharing.visiting():
            trainer.run(hook, save_position, prepare_step)

    try:
        with keep_awake(lambda: worker.is_training and not is_on_battery()):
            await asyncio.wrap_future(thread.submit(run))
    except BaseException:
        # A background job may be waiting for a loss from the loop, or for the end of a pause. End those waits,
        # because `jobs.close` waits for the job.
        learner.loss_requests.close()
        worker.rounds.stop()
        raise
    finally:
        await jobs.close()


def build_trainer(session: NodeSession, training: TrainingSetup, opened: OpenDataset) -> Trainer:
    """Build the model from the run's initial weights, and return its trainer."""
    import torch

    from spikemesh.diloco.outer import OuterConfig
    from spikemesh.lm.data import TokenizedText
    from spikemesh.lm.data.documents import ConcatenatedText
    from spikemesh.lm.dataset_setup import describe_tokens
    from spikemesh.lm.train import TrainConfig, Trainer
    from spikemesh.lm.train.config import GPU_DEVICES, SMALL_MODEL_PARAMETERS
    from spikemesh.lm.train.data_parallel import send_setup
    from spikemesh.lm.train.device import find_gpu_problem
    from spikemesh.lm.train.gpu.sharing import SharingOptions

    config = training.config
    if config.threads:
        torch.set_num_threads(min(config.threads, os.cpu_count() or 1))
    dataset = training.dataset
    plan = training.plan
    assert dataset is not None and plan is not None, "call accept_run first"
    genesis = session.node.ledger.genesis
    family = read_family(genesis)
    train_config = TrainConfig.from_run(genesis.train)
    events = session.node.events
    if dataset.summary is not None:
        events.emit(dataset.summary)
    held_out = ConcatenatedText(dataset.held_out) if dataset.held_out else None
    bytes_per_token = 1.0
    if held_out is not None:
        tokenized = TokenizedText(held_out, family.tokenizer)
        bytes_per_token = tokenized.bytes_per_token
        events.emit(describe_tokens(tokenized))
    events.emit(dataset.describe(bytes_per_token))
    # A sealer needs memory to score the validation set, and to screen the updates of guests.
    # `plan_device` could not know the node's role yet, so choose again. The node of `doctor --bench` does neither.
    is_sealer = session.node.context.is_sealer and (genesis.is_public or session.model.make_scorer is not None)
    # A guest's job on one fragment is too short to be worth a mirror, which copies the whole model to main memory.
    has_mirror = genesis.num_fragments == 1 or session.node.role != "guest"
    if is_sealer or (has_mirror and genesis.num_fragments > 1):
        plan = _choose_plan(config, genesis, plan.device, plan.precision, is_sealer=is_sealer, has_mirror=has_mirror)
    size = describe_size(family)
    events.emit(Notice.info(Code.DEVICE_CHOSEN, [f"model  {size}", f"device {plan}"], size=size, plan=str(plan)))
    wants_gpu = config.device == "auto" and family.num_parameters >= SMALL_MODEL_PARAMETERS
    for fallback in training.fallbacks:
        events.emit(fallback)
    has_fallen_back = plan.device == "cpu" and training.fallbacks
    expects_gpu = plan.device in GPU_DEVICES or (wants_gpu and not has_fallen_back)
    if expects_gpu and (problem := find_gpu_problem(family, plan.precision)):
        events.emit(problem)
    if training.ranks is not None:
        send_setup(training.ranks, family, train_config, plan, config.micro_batch)
    make_trainer = training.make_trainer or Trainer
    return make_trainer(
        family,
        train_config,
        OuterConfig.from_run(genesis.outer),
        session.initial_weights[INITIAL_WEIGHTS_KEY],
        opened.pieces,
        position=opened.read_position(),
        seed=session.derive_data_seed() if config.seed is None else config.seed,
        held_out=held_out,
        fixed_point_exponent=genesis.fixed_point_exponent,
        plan=plan,
        ranks=training.ranks,
        scratch_folder=session.folder.path,
        sharing=SharingOptions(may_replan=not config.micro_batch, emit=events.emit),
        emit=events.emit,
    )
