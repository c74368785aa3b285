"""Connect the built-in trainer to a node: load the dataset, build the trainer, and run its loop in a thread.

`run/join.py` drives three stages, so that each problem is found as early as possible:

1. `prepare_training` samples the node's own dataset if it has one, before any peer is contacted.
2. `TrainingRequest.accept_run` receives the genesis. It takes the run's dataset otherwise, and chooses the device,
   before any weights are downloaded.
3. `TrainingSetup.make_worker` builds the trainer, once the node has caught up with its peers.

Importing this module does not import torch.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from spikemesh.diloco.hook import StepHook, run_now
from spikemesh.diloco.job_thread import JobThread
from spikemesh.diloco.policy import LoneRounds, RoundPolicy
from spikemesh.diloco.rounds.harm import HarmCheck
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.errors import GpuLost, InsufficientMemory, require_extras
from spikemesh.lm.dataset import DATASET_ERRORS, has_legacy_reader
from spikemesh.lm.registry import find_family, has_family, read_family
from spikemesh.run.config.node_config import NodeConfig, decode_dataset
from spikemesh.run.config.parsing import check_separate_folders
from spikemesh.run.costs.usage import TrainingUsage
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import DatasetStatistics
from spikemesh.run.session import NodeSession
from spikemesh.swarm.clock import make_low_priority_thread
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Settings
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.system.power import is_on_battery, keep_awake
from spikemesh.utils.system.supervisor import read_supervision
from spikemesh.utils.units import quote_path

if TYPE_CHECKING:
    from spikemesh.diloco.ranks import Ranks
    from spikemesh.diloco.rounds.held_out_loss import LossMonitor
    from spikemesh.lm.data.stream import Position
    from spikemesh.lm.limits import TrainingLimits
    from spikemesh.lm.train import Trainer
    from spikemesh.lm.worker_data import OpenDataset, WorkerDataset
    from spikemesh.lm.worker_trainer import Placement

REPORT_PERIOD_S = 1.0


def _make_thread() -> Executor:
    return ThreadPoolExecutor(1, thread_name_prefix="training")


@dataclass(frozen=True, kw_only=True)
class TrainingRequest:
    """What the user wants of training, before the run is known.

    Attributes:
        own_dataset: What `load_own_dataset` has returned without a chat template, if the node has its own dataset.
        load_own_dataset: Samples that dataset again, given the run's `chat_template` and `legacy`.
        ranks: The processes of `torchrun` that share each batch with this one.
        thread: The only thread that may use a GPU.
        make_trainer: Replaces the constructor of `Trainer`, so that `spikemesh doctor` can time the loop.
    """

    config: NodeConfig
    own_dataset: WorkerDataset | None = None
    load_own_dataset: Callable[..., WorkerDataset] | None = None
    is_new_node: bool = False
    pause_on_battery: bool = False
    ranks: Ranks | None = None
    thread: Executor = field(default_factory=_make_thread)
    make_trainer: Callable[..., Trainer] | None = None

    def accept_run(self, genesis: Genesis, settings: Settings = UNCHANGED) -> TrainingSetup | None:
        """Choose a dataset and a device. Return None if only the run's own script can train it, with `attach`."""
        if not has_family(genesis):
            return None
        find_family(genesis.architecture)  # Missing code is a more basic problem than a missing dataset.
        dataset = self._choose_dataset(genesis, settings)
        return TrainingSetup(request=self, dataset=dataset, placement=try_placement(self, genesis))

    def _choose_dataset(self, genesis: Genesis, settings: Settings) -> WorkerDataset:
        from spikemesh.lm.worker_data import get_run_dataset

        if (own := self.own_dataset) is not None:
            template = read_family(genesis).chat_template if own.has_conversations else None
            legacy = self.is_new_node and has_legacy_reader(genesis)
            if self.load_own_dataset and (template or legacy):
                return self.load_own_dataset(chat_template=template, legacy=legacy)
            return own
        try:
            dataset = get_run_dataset(genesis, self.config, settings)
        except DATASET_ERRORS:
            if self.is_new_node:
                raise
            # The admin may have corrected it since. If not, the worker pauses before its first step.
            dataset = get_run_dataset(genesis, self.config)
        if self.is_new_node:  # Later, a refusal could also come from a hotel's login page.
            dataset.check_allowed()
        return dataset


@dataclass(frozen=True, kw_only=True)
class TrainingSetup:
    """How a node trains the run that it has accepted.

    Attributes:
        placement: None if the GPU was unusable. Each attempt to make a worker then looks for one.
    """

    request: TrainingRequest
    dataset: WorkerDataset
    placement: Placement | None

    @property
    def state_bytes(self) -> int:
        return 0 if self.placement is None else self.placement.state_bytes

    def estimate_usage(self, genesis: Genesis, settings: Settings) -> TrainingUsage | None:
        """Estimate what the worker uses under these settings."""
        if self.placement is None:
            return None
        from spikemesh.lm.plan.usage import estimate_run_usage

        config = self.request.config
        own_dataset = self.dataset.estimate if config.data else None
        return estimate_run_usage(genesis, settings, self.placement.plan, own_dataset, num_threads=config.threads)

    async def make_worker(self, session: NodeSession) -> Worker:
        return await make_worker(session, self)


def connect_ranks() -> Ranks | None:
    """Return the group of processes, if `torchrun` has started several."""
    if "TORCHELASTIC_RUN_ID" not in os.environ or os.environ.get("WORLD_SIZE", "1") == "1":
        return None
    keep_freed_memory()
    from spikemesh.lm.train.data_parallel import init_ranks

    return init_ranks()


def prepare_training(
    folder: RunFolder,
    config: NodeConfig,
    *,
    is_data_explicit: bool = False,
    pause_on_battery: bool = False,
    ranks: Ranks | None = None,
    progress: Progress = SILENT,
) -> TrainingRequest:
    """Check the node's device, and sample its own dataset if it has one. Only checking a GPU needs torch.

    Args:
        is_data_explicit: Whether the user has passed the dataset at this start (see `load_own_dataset`).
        pause_on_battery: The default of the option with this name.
    """
    require_extras("train")
    if config.data:
        check_separate_folders(folder.path, Path(decode_dataset(config.data)))
    thread = _make_thread()
    if config.device not in ("auto", "cpu") and not _is_restart():
        from spikemesh.lm.train.device import require_device

        thread.submit(require_device, config.device).result()
    load_dataset = None
    if config.data:
        from spikemesh.lm.worker_data import load_own_dataset

        load_dataset = partial(load_own_dataset, folder, config, is_explicit=is_data_explicit)
    return TrainingRequest(
        config=config,
        own_dataset=None if load_dataset is None else load_dataset(progress=progress),
        load_own_dataset=load_dataset,
        is_new_node=not folder.has_genesis,
        pause_on_battery=pause_on_battery if config.pause_on_battery is None else config.pause_on_battery,
        ranks=ranks,
        thread=thread,
    )


def _is_restart() -> bool:
    supervision = read_supervision()
    return supervision is not None and supervision.num_faults > 0


def _place_model(request: TrainingRequest, genesis: Genesis) -> Placement:
    """This imports torch, so the node's event loop must not call it."""
    from spikemesh.lm.worker_trainer import place_model

    return place_model(request.config, genesis, request.thread)


def try_placement(request: TrainingRequest, genesis: Genesis) -> Placement | None:
    """Return None if the GPU may be unusable for a while. The errors of `make_worker` do not end the node."""
    if _is_restart():
        return None
    try:
        return _place_model(request, genesis)
    except (InsufficientMemory, GpuLost) as error:
        # The model of an existing node has fit before, so the cause may be a game.
        is_too_large = isinstance(error, InsufficientMemory) and request.is_new_node
        if is_too_large or read_supervision() is None:
            raise
        return None


async def make_worker(session: NodeSession, training: TrainingSetup) -> Worker:
    """Build the trainer in a thread of its own, and return the worker that runs its loop in that thread."""
    from spikemesh.lm.steering import SettingsFollower
    from spikemesh.lm.worker_data import OpenDataset

    request = training.request
    config = request.config
    dataset = training.dataset
    genesis = session.node.ledger.genesis
    placement = training.placement
    if placement is None:
        placement = await asyncio.to_thread(_place_model, request, genesis)
    opened = OpenDataset(dataset, genesis, session.folder, placement.family.chat_template)
    thread = placement.thread

    def build() -> tuple[Trainer, TrainingLimits]:
        from spikemesh.lm.limits import TrainingLimits
        from spikemesh.lm.train.gpu.faults import explain_lost_gpu
        from spikemesh.lm.worker_trainer import build_trainer

        with explain_lost_gpu(placement.plan.device):
            trainer = build_trainer(session, placement, opened, request.ranks, request.make_trainer)
            has_ranks = request.ranks is not None
            limits = TrainingLimits(session, trainer, pause_on_battery=request.pause_on_battery, has_ranks=has_ranks)
            return trainer, limits

    building = asyncio.wrap_future(thread.submit(build))
    try:
        await _report_while(building, session, opened)
        trainer, limits = building.result()
    except BaseException:
        building.cancel()
        opened.close()
        raise
    follower = SettingsFollower(session, trainer, opened)

    # The statistics of earlier sessions continue if the dataset is at the same place.
    statistics = DatasetStatistics(name=dataset.name, num_bytes=dataset.num_bytes)
    if session.last_dataset is not None and session.last_dataset.name == dataset.name:
        statistics = msgspec.structs.replace(session.last_dataset, num_bytes=dataset.num_bytes)

    policy: RoundPolicy | None = None
    restart_hint = ""
    if session.is_alone:
        policy = LoneRounds(session.node)
        trainer.learner.checks_loss = False  # That protects other workers, and takes two passes per round.
        restart_hint = f"Run `spikemesh train {quote_path(session.folder.path)}` to continue."
    elif genesis.is_public:
        from spikemesh.lm.public import make_policy  # A private run does without `spikemesh.public`.

        policy = make_policy(session.node)

    has_similar_data = not config.data or session.node.admin is not None
    # A trial has no admin to wait for, and its loss may still recover. It finishes, and reports its final loss.
    may_pause = config.pause_on_harm and not session.is_alone
    harm = HarmCheck(session.node.ledger, has_similar_data=has_similar_data) if may_pause else None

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
        restart_hint=restart_hint,
        loss_unit=session.model.loss_unit,
        check_metrics=trainer.step.model.family.hooks.check_metrics,
        harm=harm,
        check_loss=lambda monitor: asyncio.wrap_future(thread.submit(check_loss, monitor)),
    )


async def _report_while(building: asyncio.Future[Any], session: NodeSession, opened: OpenDataset) -> None:
    """Wait for a trainer, which may need a sample from a host that is down. Say so, and keep the status fresh."""
    reported = set()
    while not (await asyncio.wait({building}, timeout=REPORT_PERIOD_S))[0]:
        session.write_status(None)
        for notice in opened.get_status(wait_s=0.0).notices:
            if notice.code not in reported:
                reported.add(notice.code)
                session.node.events.emit(notice)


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
