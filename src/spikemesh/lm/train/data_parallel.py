"""Data parallelism for the built-in trainer, so that the processes of `torchrun` form one worker.

Rank 0 runs the node, and owns the dataset and the optimizers. In each step it broadcasts the weights and the batch,
every rank computes the gradient of its share of the rows, and rank 0 receives their sum. That is as much traffic as
DDP's all-reduce. Unlike with the DDP wrapper, each rank can repeat its backward pass after running out of memory or
overflowing fp16. The other ranks also need no code for merging, resuming or rolling back.

The other ranks wait in `follow` for rank 0's messages: `_Setup` builds the model, `_Step` computes a gradient,
`_Reset` forgets the recurrent state that is carried between steps, and `_Done` lets them return.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn

from spikemesh.diloco.ranks import Ranks
from spikemesh.errors import SpikemeshError
from spikemesh.lm.family import Family
from spikemesh.lm.reference import check_device, compute_reference_losses, losses_agree
from spikemesh.lm.registry import explain_other_code, find_family, remember_family_file
from spikemesh.lm.train.config import DevicePlan, TrainConfig
from spikemesh.lm.train.device import plan_training
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.shortcuts import BatchResult
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep


class _Setup(msgspec.Struct, tag=True):
    """What another rank needs to build the model."""

    family: str
    model: dict[str, Any]
    files: dict[str, bytes]
    reference_losses: list[float]
    train: dict[str, Any]
    plan: DevicePlan
    micro_batch: int


class _Step(msgspec.Struct, tag=True):
    num_batches: int


class _Reset(msgspec.Struct, tag=True):
    pass


class _Done(msgspec.Struct, tag=True):
    pass


_Message = _Setup | _Step | _Reset | _Done


def init_ranks() -> Ranks:
    """Connect to the other processes that `torchrun` has started. This does not use a GPU yet."""
    # Windows has no NCCL. gloo also accepts CUDA tensors, which it sends through the CPU.
    can_use_nccl = torch.cuda.is_available() and dist.is_nccl_available()
    if not dist.is_initialized():
        dist.init_process_group("cpu:gloo,cuda:nccl" if can_use_nccl else "gloo")
    return Ranks()


def send_setup(ranks: Ranks, family: Family, train_config: TrainConfig, plan: DevicePlan, micro_batch: int = 0) -> None:
    """On rank 0, wait until the other ranks have built the model. Raise `SpikemeshError` if one of them cannot.

    Each rank takes the device type and the precision from `plan`, and passes `micro_batch` to `plan_training`.
    """
    if train_config.batch_size < ranks.size:
        raise SpikemeshError(
            f"the run's batches have {train_config.batch_size} sequences, which is too few for {ranks.size} processes. "
            "Start fewer processes, or start several workers."
        )
    setup = _Setup(
        family=family.name,
        model=family.config.to_dict(),
        files=dict(family.files),
        reference_losses=compute_reference_losses(family).ravel().tolist(),
        train=train_config.to_dict(),
        plan=plan,
        micro_batch=micro_batch,
    )
    ranks.send(setup)
    _check_other_ranks(ranks)


@contextmanager
def _share_errors(ranks: Ranks) -> Iterator[None]:
    """Tell the other ranks whether the block has failed. They would otherwise see only a closed connection.

    `gather` is a collective, so each rank calls it exactly once: with its problem, or with "" after a success.
    """
    try:
        yield
    except SpikemeshError as error:
        ranks.gather(error.problem)
        raise
    _check_other_ranks(ranks)


def _check_other_ranks(ranks: Ranks) -> None:
    for rank, problem in enumerate(ranks.gather("")):
        if problem:
            raise SpikemeshError(f"rank {rank} cannot train: {problem}")


def follow(ranks: Ranks, model_file: Path | None = None) -> None:
    """On a rank other than 0, compute gradients until rank 0 calls `dismiss`, or its process ends.

    Raises:
        SpikemeshError: A rank cannot train, for example because it has no GPU of its own, or one that disagrees with
            the CPU.
    """
    while True:
        try:
            message: _Message = ranks.receive(_Message)  # type: ignore[arg-type]
        except RuntimeError:  # gloo has no particular exception for a closed connection.
            return
        if isinstance(message, _Done):
            return
        if isinstance(message, _Setup):
            with _share_errors(ranks):
                if model_file is not None:  # Rank 0 has accepted its own copy, perhaps on another machine.
                    remember_family_file(model_file)
                step = _build(ranks, message)
        elif isinstance(message, _Step):
            step.follow(message.num_batches)
        else:
            step.reset()


def dismiss(ranks: Ranks) -> None:
    """On rank 0, let the other ranks return from `follow`."""
    ranks.send(_Done())


def _build(ranks: Ranks, setup: _Setup) -> DataParallelStep:
    family_class = find_family(setup.family)
    family = family_class(family_class.Config.from_dict(setup.model), setup.files)
    if not losses_agree(compute_reference_losses(family), setup.reference_losses):  # It may run on another machine.
        raise explain_other_code(family.name, "it computes another reference loss")
    train_config = TrainConfig.from_dict(setup.train)
    if setup.plan.device == "cuda":
        _select_gpu()
    plan = plan_training(
        family,
        train_config,
        device=setup.plan.device,
        precision=setup.plan.precision,
        micro_batch=setup.micro_batch,
        is_worker=False,
    )
    check_device(family, train_config, plan)
    with explain_out_of_memory():
        module = family.build()
    return DataParallelStep(ranks, DeviceModel(family, module, plan), train_config)


def _select_gpu() -> None:
    """Give this rank a GPU of its own. Rank 0 needs no call, because every thread starts with the first GPU."""
    index = int(os.environ.get("LOCAL_RANK", "0"))
    num_gpus = torch.cuda.device_count()
    if index >= num_gpus:
        raise SpikemeshError(
            f"torchrun has started more processes on this machine than it has GPUs ({num_gpus}).",
            hint="Start one process per GPU, or train on the CPU (--device cpu).",
        )
    torch.cuda.set_device(index)


class DataParallelStep(TrainingStep):
    """A `TrainingStep` that splits each batch between the ranks. Each rank carries the state of its own rows."""

    def __init__(self, ranks: Ranks, model: DeviceModel, config: TrainConfig) -> None:
        super().__init__(model, config)
        self._ranks = ranks
        first_row = config.batch_size * ranks.rank // ranks.size
        end_row = config.batch_size * (ranks.rank + 1) // ranks.size
        self._rows = slice(first_row, end_row)

    def reset(self) -> None:
        if self._ranks.rank == 0:
            self._ranks.send(_Reset())
        super().reset()

    def follow(self, num_batches: int) -> None:
        """On a rank other than 0, receive the batches of a step and contribute to their gradient."""
        config = self.config
        tokens = torch.empty(config.batch_size, config.seq_len + 1, dtype=torch.int64)
        resets = None if config.tbptt_sequences == 1 else torch.empty(config.batch_size, dtype=torch.bool)
        self.backward(*[Batch(tokens, resets)] * num_batches)

    def backward(self, *batches: Batch) -> tuple[BatchResult, Tensor]:
        """Compute the gradient of rank 0's whole batches. Only the result on rank 0 is meaningful.

        The gradient has every rank's loss terms. The reported metrics are those of rank 0's rows.
        """
        if self._ranks.rank == 0:
            self._ranks.send(_Step(len(batches)))
        trained = [weights for weights in self.model.module.parameters() if weights.requires_grad]
        own = [self._share(batch) for batch in batches]
        for work in [dist.broadcast(weights.detach(), 0, async_op=True) for weights in self.model.module.parameters()]:
            work.wait()
        with _share_errors(self._ranks):
            result, _ = super().backward(*own)
        for weights in trained:
            weights.grad = torch.zeros_like(weights) if weights.grad is None else weights.grad.contiguous()
        gradients = self.model.gradients
        share = (self._rows.stop - self._rows.start) / self.config.batch_size
        for work in [dist.reduce(values.mul_(share), 0, async_op=True) for values in (result.loss, *gradients)]:
            work.wait()
        return result, nn.utils.get_total_norm(gradients)

    def _share(self, batch: Batch) -> Batch:
        """Return this rank's rows of rank 0's batch."""
        tokens = self._ranks.broadcast_(batch.tokens.clone(memory_format=torch.contiguous_format))
        resets = None if batch.resets is None else self._ranks.broadcast_(batch.resets.clone())
        return Batch(tokens, resets).select_rows(self._rows)
