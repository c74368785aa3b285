"""What the tests of CUDA graphs share: a stand-in for a graph on the CPU, and a history that disturbs a trainer."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.train import DevicePlan, TrainConfig
from spikemesh.lm.train.gpu.parking import Parking
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from spikemesh.lm.train.trainer import DeviceWeights
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, initialize
from spikemesh.notices import Notice

CONFIG = ModelConfig(d_model=32, d_ff=64, d_memory=16, num_layers=1, density=1.0)
TRAIN = TrainConfig(batch_size=4, seq_len=6, tbptt_sequences=4, optimizer="muon")


class _Recording(TorchDispatchMode):
    """Like a graph, this repeats operators on the same memory, runs no Python between them, and cannot wait."""

    def __init__(self) -> None:
        super().__init__()
        self._calls: list[Any] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._local_scalar_dense.default:
            raise RuntimeError("called a synchronizing CUDA operation")
        result = func(*args, **(kwargs or {}))
        if not func.is_view and torch.Tag.inplace_view not in func.tags:
            self._calls.append((func, *tree_map_only(Tensor, Tensor.detach, (args, kwargs or {}, result))))
        return result

    @torch.no_grad()
    def replay(self) -> None:
        for func, args, kwargs, result in self._calls:
            for old, new in zip(tree_leaves(result), tree_leaves(func(*args, **kwargs)), strict=True):
                if isinstance(old, Tensor) and old.data_ptr() != new.data_ptr():
                    old.data.copy_(new)


def capture_on_cpu(function: Callable[[], Any]) -> tuple[Callable[[], None], Any]:
    """Stand in for `gpu.replay.capture`. The model must use only torch's operators."""
    with _Recording() as recording:
        result = function()
    return recording.replay, result


def make_steps(plan: DevicePlan, notices: list[Notice]) -> tuple[TrainingStep, TrainingStep]:
    """Return an eager step and one that is replayed, with equal models."""
    module = initialize(CONFIG, draw_batch(0).tokens.numpy(), seed=0)
    eager = DeviceModel(SpikingFamily(CONFIG), deepcopy(module), plan)
    replayed = DeviceModel(SpikingFamily(CONFIG), module, replace(plan, replayed=True), notices.append)
    return TrainingStep(eager, TRAIN), TrainingStep(replayed, TRAIN)


def draw_batch(index: int) -> Batch:
    rng = np.random.default_rng(index)
    tokens = rng.integers(8, size=(TRAIN.batch_size, TRAIN.seq_len + 1))
    return Batch(torch.from_numpy(tokens), torch.from_numpy(rng.random(TRAIN.batch_size) < 0.3))


def _rebase(step: TrainingStep) -> None:
    weights = DeviceWeights(step.model.module, copy=step.model.copy_weights)
    size = step.model.family.num_parameters
    weights.stash()
    weights.write(np.full(size, 0.01, np.float32))
    step.model.compute_nats(draw_batch(0).tokens.numpy())
    weights.unstash()
    weights.add(np.linspace(-0.05, 0.05, size, dtype=np.float32))


def _pause(step: TrainingStep) -> None:
    parking = Parking(step)
    parking.park()
    parking.unpark()


def _change_scale(step: TrainingStep) -> None:
    step.model.loss_scale.value = 256.0


def _change_plan(step: TrainingStep) -> None:
    step.model.plan = replace(step.model.plan, micro_batch=1, checkpointing=True)


def assert_same_history(eager: TrainingStep, replayed: TrainingStep, *, tolerance: float) -> None:
    """Compare the steps before and after they carry states, and after each thing that a node does between two."""
    disturbances = [None] * (INTERLEAVE_STEPS + 1) + [_rebase, _change_scale, _pause, _change_plan, TrainingStep.reset]
    for index, disturb in enumerate(disturbances):
        outcomes = []
        for step in (eager, replayed):
            if disturb is not None:
                disturb(step)
            result, _ = step.backward(draw_batch(index))
            outcomes.append([*result, [values.clone() for values in step.model.gradients]])
        torch.testing.assert_close(
            outcomes[1], outcomes[0], rtol=tolerance, atol=tolerance, msg=f"{index}: {{}}".format
        )

        # Rounding would soon make other neurons fire, so both continue with the same weights.
        eager.optimizer.step(0.01)
        for values, expected in zip(*(step.model.module.parameters() for step in (replayed, eager)), strict=True):
            values.detach().copy_(expected)
