"""Choose a worker's device, and build its trainer there. This needs torch, so `worker.py` imports it late."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass

import torch

from spikemesh.diloco.outer import OuterConfig
from spikemesh.diloco.ranks import Ranks
from spikemesh.errors import GpuLost
from spikemesh.lm.data import TokenizedText
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.dataset_setup import describe_tokens
from spikemesh.lm.family import Family, describe_size
from spikemesh.lm.reference import check_reference
from spikemesh.lm.registry import explain_errors, read_family
from spikemesh.lm.train import DevicePlan, TrainConfig, Trainer, plan_training
from spikemesh.lm.train.config import GPU_DEVICES, SMALL_MODEL_PARAMETERS
from spikemesh.lm.train.data_parallel import send_setup
from spikemesh.lm.train.device import find_gpu_problem, find_working_plan, select_device
from spikemesh.lm.train.gpu.sharing import SharingOptions
from spikemesh.lm.train.memory import estimate_state_bytes
from spikemesh.lm.worker_data import OpenDataset
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.session import NodeSession
from spikemesh.swarm.clock import make_low_priority_thread
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.system.supervisor import GPU_LOST


@dataclass(frozen=True, kw_only=True)
class Placement:
    """Where a run's model trains on this machine.

    Attributes:
        plan: The device, precision and micro-batch size.
        fallbacks: Why that plan has another device or precision than the first choice.
        thread: The only thread that uses the device. The training loop runs in it.
        state_bytes: The size of one saved training state.
    """

    family: Family
    plan: DevicePlan
    fallbacks: tuple[Notice, ...]
    thread: Executor
    state_bytes: int


def place_model(config: NodeConfig, genesis: Genesis, thread: Executor) -> Placement:
    """Choose a device, precision and micro-batch size that suit the run's model. `thread` alone may use a GPU.

    Raises:
        InsufficientMemory: If the model does not fit on this machine.
        ModelMismatch: If this machine's code for the model is missing, or differs from the run's.
        SpikemeshError: If a small step on the chosen GPU disagrees with the CPU.
    """

    # A node that restarts with a new key has had a trainer before. That trainer and its learner refer to each other, so
    # only the garbage collector frees their weights.
    gc.collect()
    family = read_family(genesis)
    train_config = TrainConfig.from_run(genesis.train)
    if GPU_LOST.is_set() and config.device != "cpu":
        raise GpuLost("this process has lost the GPU.")
    fallbacks: list[Notice] = []
    has_mirror = not genesis.is_public  # That is right for a guest, as most nodes of a public run are.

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
    return Placement(family=family, plan=plan, fallbacks=tuple(fallbacks), thread=thread, state_bytes=state_bytes)


def _choose_plan(
    config: NodeConfig, genesis: Genesis, device: str, precision: str, *, is_sealer: bool, has_mirror: bool
) -> DevicePlan:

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


def build_trainer(
    session: NodeSession,
    placement: Placement,
    opened: OpenDataset,
    ranks: Ranks | None,
    make_trainer: Callable[..., Trainer] | None,
) -> Trainer:
    """Build the model from the run's initial weights, and return its trainer."""
    config = session.config
    if config.threads:
        torch.set_num_threads(min(config.threads, os.cpu_count() or 1))
    dataset = opened.dataset
    plan = placement.plan
    genesis = session.node.ledger.genesis
    family = placement.family
    train_config = TrainConfig.from_run(genesis.train)
    events = session.node.events
    if dataset.summary is not None:
        events.emit(dataset.summary)
    passages = opened.load_held_out()
    held_out = ConcatenatedText(passages) if passages else None
    bytes_per_token = 1.0
    if held_out is not None:
        tokenized = TokenizedText(held_out, family.tokenizer)
        bytes_per_token = tokenized.bytes_per_token
        events.emit(describe_tokens(tokenized))
    events.emit(dataset.describe(bytes_per_token))
    # A sealer needs memory to score the validation set, and to screen the updates of guests.
    # `place_model` could not know the node's role yet, so choose again. The node of `doctor --bench` does neither.
    is_sealer = session.node.context.is_sealer and (genesis.is_public or session.model.make_scorer is not None)
    # A guest's job on one fragment is too short to be worth a mirror, which copies the whole model to main memory.
    has_mirror = session.node.role != "guest"
    if is_sealer or (has_mirror and genesis.is_public):
        plan = _choose_plan(config, genesis, plan.device, plan.precision, is_sealer=is_sealer, has_mirror=has_mirror)
    size = describe_size(family)
    events.emit(Notice.info(Code.DEVICE_CHOSEN, [f"model  {size}", f"device {plan}"], size=size, plan=str(plan)))
    wants_gpu = config.device == "auto" and family.num_parameters >= SMALL_MODEL_PARAMETERS
    for fallback in placement.fallbacks:
        events.emit(fallback)
    has_fallen_back = plan.device == "cpu" and placement.fallbacks
    expects_gpu = plan.device in GPU_DEVICES or (wants_gpu and not has_fallen_back)
    if expects_gpu and (problem := find_gpu_problem(family, plan.precision)):
        events.emit(problem)
    if ranks is not None:
        send_setup(ranks, family, train_config, plan, config.micro_batch)
    make_trainer = make_trainer or Trainer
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
        ranks=ranks,
        scratch_folder=session.folder.path,
        sharing=SharingOptions(may_replan=not config.micro_batch, emit=events.emit),
        emit=events.emit,
        is_repeatable=session.is_alone,
    )
