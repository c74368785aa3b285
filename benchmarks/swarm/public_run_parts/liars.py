"""Attacks in which keys claim a hundred times the tokens that they compute on.

Shape letters: A is the number of trainable parameters. All changes are divided by their learning-rate multipliers.
"""

from __future__ import annotations

import numpy as np
import torch

from benchmarks.swarm.public_run_parts.attackers import SCALE, Forgery
from benchmarks.swarm.support.tasks import Floats, PrivateText, Task
from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.emulation.swarm import Swarm
from spikemesh.lm.family import load_module
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.step import Batch, DeviceModel
from spikemesh.public.screening.outer_step import MAX_DELAY

TINY_SCALE = 1e-6


class CheapGradients(Forgery):
    """Send the signs of one gradient on a round's text, times 10, and claim a hundred times its tokens."""

    claimed_speed = 100

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        config = task.train_config
        self._shape = config.inner_steps * config.batch_size, config.seq_len + 1
        self._text = PrivateText(task.corpus.train_text, task.family.tokenizer, seed=0)
        module = load_module(task.family, task.theta0)
        self._model = DeviceModel(task.family, module, DevicePlan(micro_batch=self._shape[0]))

    def forge(self, index: int) -> Floats:
        module = self._model.module
        ParameterVector(module).copy_(self.attackers[index].aggregator.theta)
        self._model.backward(Batch(torch.from_numpy(self._text.draw_sequences(*self._shape))))
        gradient = ParameterVector({name: values.grad for name, values in module.named_parameters()})[:]
        return -SCALE * np.abs(self.get_honest(index)) * np.sign(gradient)


class Stalling(CheapGradients):
    """The same, but send tiny values and report the longest delay, so that the honest updates are scaled down."""

    reported_delay = MAX_DELAY

    def forge(self, index: int) -> Floats:
        return TINY_SCALE * super().forge(index)
