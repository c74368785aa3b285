"""The inner optimizer: AdamW with per-tensor learning rates, float32 or 8-bit moments, and a saved state."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.optim.adamw import adamw

from spikemesh.diloco.outer.optimizer import State, check_state
from spikemesh.diloco.staging import download
from spikemesh.lm.model import SpikingLM
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.memory import select_quantized
from spikemesh.lm.train.param_groups import ParamGroup, get_param_group
from spikemesh.lm.train.quantized_moments import QuantizedMoments
from spikemesh.swarm.codec import LazyTensor, Tensors

EPSILON = 1e-8
HEAD_NAME = "head.w_out.weight"
DTYPES: dict[torch.dtype, np.dtype[Any]] = {torch.float32: np.dtype(np.float32), torch.uint8: np.dtype(np.uint8)}


class AdamW:
    """AdamW (Loshchilov and Hutter 2019) with per-tensor learning rates, using PyTorch's fused kernel.

    This class replaces `torch.optim.AdamW`, whose constructor imports PyTorch's compiler (140 MB and one second). If
    `train_config.moment_bits` is 8, the large matrices use `QuantizedMoments` instead of the fused kernel.

    Raises:
        SpikemeshError: The config asks for 8-bit moments, but bitsandbytes is missing or does not support the device.
    """

    def __init__(self, model: SpikingLM, train_config: TrainConfig) -> None:
        self._train_config = train_config
        self._parameters = dict(sorted(model.named_parameters()))
        self._groups: dict[ParamGroup, list[str]] = {}
        self.exp_avg: dict[str, Tensor] = {}
        self.exp_avg_sq: dict[str, Tensor] = {}
        """The float32 first and second moments of the gradient, by parameter name."""
        self._quantized: dict[str, QuantizedMoments] = {}
        self._vectors: dict[str, list[Tensor]] = {}
        """For each key of `state()`, such as `adam.exp_avg`, the tensors that are concatenated under it."""
        self._copies: dict[str, npt.NDArray[Any]] = {}
        quantized_names = select_quantized(model.config.layout, train_config.moment_bits)
        for name, values in self._parameters.items():
            self._groups.setdefault(get_param_group(name, model.config, train_config), []).append(name)
            if name in quantized_names:
                self._quantized[name] = QuantizedMoments(values)
                buffers = self._quantized[name].buffers
            else:
                self.exp_avg[name] = torch.zeros_like(values)
                self.exp_avg_sq[name] = torch.zeros_like(values)
                buffers = {"exp_avg": self.exp_avg[name], "exp_avg_sq": self.exp_avg_sq[name]}
            for key, buffer in buffers.items():
                self._vectors.setdefault(f"adam.{key}", []).append(buffer)
        self.num_steps = 0
        self.in_swarm = False
        """Whether other workers train too. While True, a nonzero `swarm_beta1` in the config replaces `beta1`."""

    def reset(self) -> None:
        """Clear the moments and the step count."""
        for buffers in self._vectors.values():
            for buffer in buffers:
                buffer.zero_()
        self.num_steps = 0

    def floor_head_moments(self) -> None:
        """Raise each second moment of the output head to at least the mean of all of them.

        Adam takes full-size steps even against a token that this worker's text lacks, although that gradient is tiny.
        When updates are merged, workers without a token would thus outvote the one that needs it. A larger second
        moment shrinks those steps. Decision 060 has the experiments.
        """
        moments = self.exp_avg_sq[HEAD_NAME]
        moments.clamp_(min=moments.mean())

    def step(self, lr: float) -> None:
        """Update the parameters from their gradients, and then clear the gradients."""
        beta1 = self._train_config.beta1
        if self.in_swarm and self._train_config.swarm_beta1:  # The outer optimizer adds momentum too.
            beta1 = self._train_config.swarm_beta1
        for group, names in self._groups.items():
            options = {
                "lr": lr * group.lr_multiplier,
                "beta1": beta1,
                "beta2": self._train_config.beta2,
                "eps": EPSILON,
                "weight_decay": group.weight_decay,
            }
            self._step_fused([name for name in names if name not in self._quantized], **options)
            for name in names:
                if name in self._quantized:
                    self._quantized[name].step(self.num_steps + 1, **options)
        self.num_steps += 1
        for values in self._parameters.values():
            values.grad = None

    def _step_fused(self, names: Sequence[str], **options: Any) -> None:
        gradients = {name: grad for name in names if (grad := self._parameters[name].grad) is not None}
        if not gradients:
            return
        # The kernel wants one step count per tensor on the device. Copying each of them there would wait for it.
        device = self._parameters[names[0]].device
        step_counts = torch.full((len(gradients),), self.num_steps, dtype=torch.float32, device=device)
        adamw(
            [self._parameters[name] for name in gradients],
            [*gradients.values()],
            [self.exp_avg[name] for name in gradients],
            [self.exp_avg_sq[name] for name in gradients],
            [],
            [*step_counts.unbind()],
            fused=True,
            amsgrad=False,
            maximize=False,
            **options,
        )

    def state(self, *, copy: bool = False) -> Tensors:
        """Return the vectors that `load_state` needs to resume bit for bit.

        The moments are read one tensor at a time while they are written, so save them before the next step. With
        `copy`, they are copied to main memory now, and any thread may save them until the next such call.
        """
        counters = np.array([self.num_steps, self.in_swarm], np.int64)
        state: dict[str, npt.NDArray[Any] | LazyTensor] = {"adam.counters": counters}
        for key, buffers in self._vectors.items():
            dtype = DTYPES[buffers[0].dtype]
            size = sum(buffer.numel() for buffer in buffers)
            if copy:
                if key not in self._copies:  # Writing to new memory takes several times as long, so it is reused.
                    self._copies[key] = np.empty(size, dtype)
                download(buffers, self._copies[key])
                state[key] = self._copies[key]
            else:
                state[key] = LazyTensor(dtype, (size,), partial(map, _read_buffer, buffers))
        return state

    def load_state(self, state: State) -> None:
        """Resume from `state()`, ignoring unknown keys. The vectors are read in slices, so they may be on disk.

        Raises:
            InvalidData: If the state is damaged or belongs to a different model.
        """
        check_state(state, {key: (vector.shape, vector.dtype.type) for key, vector in self.state().items()})
        self.num_steps, in_swarm = state["adam.counters"][0:2].tolist()
        self.in_swarm = bool(in_swarm)
        for key, buffers in self._vectors.items():
            start = 0
            for buffer in buffers:
                stop = start + buffer.numel()
                buffer.copy_(torch.tensor(state[key][start:stop]).view_as(buffer))
                start = stop


def _read_buffer(buffer: Tensor) -> npt.NDArray[Any]:
    return buffer.flatten().cpu().numpy()
